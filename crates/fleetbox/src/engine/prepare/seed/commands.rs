//! The commands that cloud-init runs in a guest, after it has made the user and the SSH keys.
//!
//! Each command asks the guest what it has, never which distribution it is. The network may or may not be up by then.

use serde_json::{Value, json};

use super::{GuestOrigin, SeedSpec, identity, network_config};
use crate::guest::{self, Script, boot, packages};
use crate::model::address;
use crate::model::vz::REBOOT_MARK;

/// Exists once the first boot's commands have run. cloud-init has one such directory for each instance.
const CONFIGURED_MARK: &str = "/var/lib/cloud/instance/fleetbox-configured";

/// The value of `bootcmd`, which cloud-init turns into one shell script and runs at every boot.
pub(super) fn bootcmd(spec: &SeedSpec<'_>) -> Vec<Value> {
    let mut commands = at_every_boot(spec);
    commands.push(json!(format!("if [ ! -e {CONFIGURED_MARK} ]; then")));
    commands.extend(at_first_boot(spec));
    commands.push(json!(["touch", CONFIGURED_MARK]));
    // cloud-init writes the host key once and does not flush it. After a power cut soon after the first boot the key would
    // be an empty file, and no sshd would start again.
    commands.push(json!(["sync"]));
    commands.push(json!("fi"));
    commands
}

/// These provide what belongs to the VM or is lost in a reboot. None may repair the guest's configuration.
fn at_every_boot(spec: &SeedSpec<'_>) -> Vec<Value> {
    let mut commands = Vec::new();
    if !spec.mounts.is_empty() {
        let mut mount = vec![boot::MOUNT.text];
        mount.extend(spec.mounts.iter().flat_map(|m| [m.serial.as_str(), m.path.as_str()]));
        commands.push(shell(guest::PYTHON, &mount));
    }
    commands.extend([
        shell(boot::LOG_CRASHES, &[]),
        shell(boot::MARK_REBOOTS, &[REBOOT_MARK]),
        shell(boot::LATE_ASLR, &[]),
    ]);
    commands
}

/// These change the guest's configuration, which belongs to the test from then on.
fn at_first_boot(spec: &SeedSpec<'_>) -> Vec<Value> {
    let mut commands = Vec::new();
    let gateway6 = address::GATEWAY6.to_string();
    let network = network_config(spec);
    let mut nics = vec![gateway6.as_str()];
    for (id, nic) in network["ethernets"].as_object().into_iter().flatten() {
        nics.extend([id, nic["match"]["macaddress"].as_str().unwrap_or_default()]);
        if !nic["mtu"].is_null() {
            commands.push(shell(boot::NIC_NAME_POLICY, &[id]));
        }
    }
    commands.extend([
        shell(boot::NIC_NAMES, &nics),
        shell(boot::ROUTE6, &[&gateway6]),
        shell(boot::NO_LLMNR, &[]),
        shell(boot::NO_TIME_WAIT, &[]),
        shell(boot::HOST_KEYS, &[]),
    ]);
    if !spec.ca_certificates.is_empty() {
        let lines: Vec<_> = spec.ca_certificates.iter().flat_map(|text| text.lines()).collect();
        commands.push(shell(boot::CERTIFICATES, &lines));
    }
    if spec.is_labelled {
        let line = format!("{} {1}.{2} {1}", spec.address, spec.hostname, address::DOMAIN);
        commands.push(shell(boot::OWN_NAME, &[&line]));
    }
    if spec.origin == (GuestOrigin::ForkAsNewInstance { boots_from_disk: true }) {
        commands.extend(spec.machine_id.map(|id| shell(boot::MACHINE_ID, &[id])));
    }
    if !spec.user_data.packages.is_empty() && !spec.is_fork_as_new_instance() {
        commands.push(shell(packages::WRAP_APT, &["sh", packages::APT.text, "for-cloud-init"]));
    }
    let stamp = identity::stamp_of_full_boot(spec).to_string();
    commands.push(shell(guest::identity::INSTALL, &[&stamp, guest::identity::UNIT.text]));
    commands
}

fn shell(script: Script, arguments: &[&str]) -> Value {
    json!([&["sh", "-c", &script.code()], arguments].concat())
}
