//! Owns the commands that a guest runs at each boot, after its user and its SSH keys are made. Each asks the guest what it
//! has, never which distribution it is. The network may or may not be up by then.

use serde_json::{Value, json};

use super::{SeedSpec, network_config};
use crate::guest::{self, Script, boot, packages};
use crate::model::address;
use crate::model::vz::REBOOT_MARK;

/// The value of `bootcmd`.
pub(super) fn of(spec: &SeedSpec<'_>) -> Vec<Value> {
    let shell = |script: Script, arguments: &[&str]| {
        json!([&["sh", "-c", &script.code()], arguments].concat())
    };
    let mut commands = Vec::new();
    if !spec.mounts.is_empty() {
        let mut mount = vec![boot::MOUNT.text];
        mount.extend(spec.mounts.iter().flat_map(|m| [m.serial.as_str(), m.path.as_str()]));
        commands.push(shell(guest::PYTHON, &mount));
    }
    let (gateway6, network) = (address::GATEWAY6.to_string(), network_config(spec));
    let mut nics = vec![gateway6.as_str()];
    for (id, nic) in network["ethernets"].as_object().into_iter().flatten() {
        nics.extend([id, nic["match"]["macaddress"].as_str().unwrap_or_default()]);
        if !nic["mtu"].is_null() {
            commands.push(shell(boot::NIC_NAME_POLICY, &[id]));
        }
    }
    commands.extend([
        shell(boot::LOG_CRASHES, &[]),
        shell(boot::NIC_NAMES, &nics),
        shell(boot::ROUTE6, &[&gateway6]),
        shell(boot::NO_LLMNR, &[]),
        shell(boot::NO_TIME_WAIT, &[]),
        shell(boot::MARK_REBOOTS, &[REBOOT_MARK]),
    ]);
    if !spec.ca_certificates.is_empty() {
        let lines: Vec<_> = spec.ca_certificates.iter().flat_map(|text| text.lines()).collect();
        commands.push(shell(boot::CERTIFICATES, &lines));
    }
    if spec.is_labelled {
        let line = format!("{} {1}.{2} {1}", spec.address, spec.hostname, address::DOMAIN);
        commands.push(shell(boot::OWN_NAME, &[&line]));
    }
    commands.extend(spec.machine_id.map(|id| shell(boot::MACHINE_ID, &[id])));
    if !spec.user_data.packages.is_empty() && !spec.is_restored {
        commands.push(shell(packages::WRAP_APT, &["sh", packages::APT.text, "for-cloud-init"]));
    }
    commands.push(shell(boot::LATE_ASLR, &[]));
    // cloud-init writes the host key once and does not flush it. After a power cut soon after the first boot the key would
    // be an empty file, and no sshd would start again.
    commands.push(json!(["sync"]));
    commands
}
