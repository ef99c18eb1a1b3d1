//! Lists the commands that cloud-init runs for fleetbox in a guest, after it has created the user and the SSH keys.
//!
//! The scripts are in `guest/boot/`, where each one explains its purpose. They detect features rather than
//! distributions, and cannot assume that the network is up.

use serde_json::{Value, json};

use super::{GuestOrigin, SeedSpec, identity, network_config};
use crate::guest::{self, Script, boot, packages};
use crate::model::address;
use crate::model::vz::REBOOT_MARK;

/// Exists once the first boot's commands have run. cloud-init keeps a separate directory for each instance ID, so a new
/// instance runs them again.
const CONFIGURED_MARK: &str = "/var/lib/cloud/instance/fleetbox-configured";

/// Returns the value of the `bootcmd` key.
pub(super) fn bootcmd(spec: &SeedSpec<'_>) -> Vec<Value> {
    let mut commands = at_every_boot(spec);

    // cloud-init joins all entries into one shell script and runs it at every boot. String entries are inserted
    // verbatim, so an `if` can span several entries.
    commands.push(json!(format!("if [ ! -e {CONFIGURED_MARK} ]; then")));
    commands.extend(at_first_boot(spec));
    commands.push(json!(["touch", CONFIGURED_MARK]));
    // cloud-init writes the host key only once, and does not flush it. A power cut soon after the first boot would
    // leave an empty key file, and sshd would never start again.
    commands.push(json!(["sync"]));
    commands.push(json!("fi"));
    commands
}

/// Commands for whatever belongs to the VM itself or is lost in a reboot. They must never repair the guest's
/// configuration, because a test may have changed it on purpose.
fn at_every_boot(spec: &SeedSpec<'_>) -> Vec<Value> {
    let mut commands = Vec::new();
    if !spec.mounts.is_empty() {
        // The `PYTHON` script finds an interpreter and runs its first argument. Each mount adds a serial and a path.
        let mut arguments = vec![boot::MOUNT.text];
        for mount in &spec.mounts {
            arguments.push(mount.serial.as_str());
            arguments.push(mount.path.as_str());
        }
        commands.push(shell(guest::PYTHON, &arguments));
    }
    commands.extend([
        shell(boot::LOG_CRASHES, &[]),
        shell(boot::MARK_REBOOTS, &[REBOOT_MARK]),
        shell(boot::LATE_ASLR, &[]),
    ]);
    commands
}

/// Commands that change the guest's configuration. They run only once, because it then belongs to the test.
fn at_first_boot(spec: &SeedSpec<'_>) -> Vec<Value> {
    let mut commands = network_commands(spec);
    commands.extend([
        shell(boot::NO_LLMNR, &[]),
        shell(boot::NO_TIME_WAIT, &[]),
        shell(boot::HOST_KEYS, &[]),
    ]);

    if !spec.ca_certificates.is_empty() {
        // Linux limits one argument to 128 KiB, so each line is passed separately.
        let lines: Vec<_> = spec.ca_certificates.iter().flat_map(|text| text.lines()).collect();
        commands.push(shell(boot::CERTIFICATES, &lines));
    }
    // The user has named this VM, so its name must resolve to its cluster address rather than to loopback. Other
    // members can then reach a service that listens on that name.
    if spec.is_labelled {
        let hostname = spec.hostname;
        let hosts_line = format!("{} {hostname}.{} {hostname}", spec.address, address::DOMAIN);
        commands.push(shell(boot::OWN_NAME, &[&hosts_line]));
    }
    // This guest boots a copy of a disk that an earlier release configured, so nothing else replaces the original's
    // machine ID. Any other copy gets its own when it is restored, or from the identity unit that is installed below.
    if spec.origin == (GuestOrigin::ForkAsNewInstance { boots_from_disk: true })
        && let Some(machine_id) = spec.machine_id
    {
        commands.push(shell(boot::MACHINE_ID, &[machine_id]));
    }
    // The wrapper lets `apt-get update` succeed if only some sources are gone, such as archived backports. A copied
    // disk already has its packages.
    if !spec.user_data.packages.is_empty() && !spec.is_fork_as_new_instance() {
        commands.push(shell(packages::WRAP_APT, &["sh", packages::APT.text, "for-cloud-init"]));
    }

    // The stamp records this VM's name, keys and addresses on its disk. The unit compares it with the seed at every
    // boot, so that a VM created from this disk gets its own.
    let stamp = identity::stamp_of_full_boot(spec).to_string();
    commands.push(shell(guest::identity::INSTALL, &[&stamp, guest::identity::UNIT.text]));
    commands
}

/// Commands that fix up the network configuration that cloud-init has written.
fn network_commands(spec: &SeedSpec<'_>) -> Vec<Value> {
    let gateway6 = address::GATEWAY6.to_string();
    let network = network_config(spec);

    let mut commands = Vec::new();
    // `nic_names.sh` takes the IPv6 gateway, followed by the ID and MAC address of each NIC.
    let mut nic_names_arguments = vec![gateway6.as_str()];
    for (id, nic) in network["ethernets"].as_object().into_iter().flatten() {
        nic_names_arguments.push(id.as_str());
        nic_names_arguments.push(nic["match"]["macaddress"].as_str().unwrap_or_default());
        // With netplan, setting an MTU would otherwise change the NIC's name at the second boot.
        if !nic["mtu"].is_null() {
            commands.push(shell(boot::NIC_NAME_POLICY, &[id]));
        }
    }
    commands.push(shell(boot::NIC_NAMES, &nic_names_arguments));
    commands.push(shell(boot::ROUTE6, &[&gateway6]));
    commands
}

/// Creates a `bootcmd` entry that runs `script`. As always with `sh -c`, the first argument becomes `$0`.
fn shell(script: Script, arguments: &[&str]) -> Value {
    json!([&["sh", "-c", &script.code()], arguments].concat())
}
