//! Generates the boot script that gives a guest's disk this VM's identity: its name, machine ID, host key and
//! addresses.
//!
//! A *fork*, a VM created from a snapshot, starts with another VM's disk, and cloud-init must not configure it again.
//! The *snapshot helper*, a program that was saved running in the guest, changes the identity when the fork is
//! restored. That is not always enough: a power cut may lose its writes, a fork may be booted instead of restored, and
//! a NIC's permanent MAC address only changes in a reset.
//!
//! The disk therefore carries a *stamp*, one line of JSON that describes the identity in its files. Every boot compares
//! that stamp with the one in the *seed*, this VM's own configuration drive, and replaces the values that differ. The
//! guest's code is in `guest/identity/`.
//!
//! Giving the fork a new cloud-init instance ID would be simpler, but cloud-init would then configure it as a new
//! machine at its first reboot, and undo what a test has changed.

use std::net::Ipv4Addr;

use serde_json::{Value, json};

use super::{SeedSpec, agent};
use crate::guest::identity::{BOOT, DISK};
use crate::model::address;
use crate::ssh::shell_word;

/// A systemd unit in the guest finds the script on the seed drive by these two lines. Existing guests keep the unit
/// from their first boot, so the lines can never change.
const SCRIPT_BEGINS: &str = "# begin of the fleetbox boot script";
const SCRIPT_ENDS: &str = "# end of the fleetbox boot script";

/// The stamp for a boot with systemd and cloud-init, as opposed to a lean boot.
pub(super) fn stamp_of_full_boot(spec: &SeedSpec<'_>) -> Value {
    let mut nics = vec![nic_stamp(spec.mac, Some(spec.address))];
    nics.extend(spec.nics.iter().map(|nic| nic_stamp(&nic.mac, nic.address)));
    stamp(spec, spec.machine_id, &nics)
}

/// The script that `fleetbox-identity.service` runs before cloud-init. It also starts the guest agent.
pub(super) fn script_of_full_boot(spec: &SeedSpec<'_>) -> String {
    let identity_functions = shell_functions(spec, &stamp_of_full_boot(spec));
    let agent_functions = agent::shell_functions(spec);
    // The agent starts first, so that it is available for debugging if a later step fails.
    let start_agent = if spec.has_agent { "start_agent_with_systemd\n" } else { "" };
    format!(
        "\n{SCRIPT_BEGINS}\n{identity_functions}{agent_functions}{start_agent}before_cloud_init\n{SCRIPT_ENDS}\n"
    )
}

/// The shell functions with which a lean boot's init script updates the identity.
pub(super) fn functions_of_lean_boot(spec: &SeedSpec<'_>, machine_id: &str) -> String {
    // The stamp lists no NICs, because that script configures them from the seed and reads no network files.
    shell_functions(spec, &stamp(spec, Some(machine_id), &[]))
}

/// Builds a stamp. `machine_id` is `None` if the guest has chosen its own.
fn stamp(spec: &SeedSpec<'_>, machine_id: Option<&str>, nics: &[Value]) -> Value {
    // The address that `/etc/hosts` gives the VM's own name. An unlabelled VM uses a loopback address there instead.
    let named_address = spec.is_labelled.then_some(spec.address);
    // The guest compares stamps as text and writes its own with sorted keys, so these keys must be sorted too.
    json!({
        "fqdn": format!("{}.{}", spec.hostname, address::DOMAIN),
        "host_key": spec.host_key_public,
        "hostname": spec.hostname,
        "instance_id": spec.instance_id,
        "machine_id": machine_id,
        "named_address": named_address,
        "nics": nics,
    })
}

/// The part of a stamp that describes one NIC.
fn nic_stamp(mac: &str, ipv4: Option<Ipv4Addr>) -> Value {
    let addresses = match ipv4 {
        Some(ipv4) => json!([ipv4, address::in_ipv6(ipv4)]),
        None => json!([]),
    };
    // `macs` lists every MAC address by which the guest's files may refer to this NIC, with the current one last. A
    // restored fork appends its new address, and the next boot removes the others.
    json!({ "addresses": addresses, "macs": [mac.to_ascii_lowercase()] })
}

/// Returns `boot.sh`, preceded by the variables that it expects.
fn shell_functions(spec: &SeedSpec<'_>, stamp: &Value) -> String {
    let stamp = stamp.to_string();
    // `update_program` is the Python program that runs if the stamps differ. Its arguments are quoted with `json!`,
    // because a JSON string is also a valid Python string.
    let python_call = format!(
        "apply_at_boot(json.loads({}), {})",
        json!(stamp),
        json!(spec.host_key_private_openssh)
    );
    format!(
        "own_stamp={}\ninstance_id={}\nupdate_program={}\n{}",
        shell_word(&stamp),
        shell_word(spec.instance_id),
        shell_word(&format!("{}\n{python_call}\n", DISK.text)),
        BOOT.text
    )
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;
    use crate::engine::prepare::seed::{self, tests::spec};
    use crate::guest::identity::UNIT;

    /// Otherwise each boot of a fork would start Python for nothing.
    #[test]
    fn the_guest_writes_a_stamp_exactly_as_the_host_does() {
        let stamp = stamp_of_full_boot(&SeedSpec { is_labelled: true, ..spec() }).to_string();
        let program = format!(
            "{}\ndef write(_, text): print(text, end='')\nstore_stamp(json.loads({}))",
            DISK.text,
            json!(stamp)
        );
        let Ok(output) = Command::new("python3").args(["-I", "-c", &program]).output() else {
            return crate::base::skip::missing("python3");
        };
        assert_eq!(String::from_utf8_lossy(&output.stdout), stamp + "\n", "{output:?}");
    }

    #[test]
    fn the_script_is_in_one_piece_on_the_bare_drive() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("seed.img");
        seed::write(&path, &spec()).unwrap();
        let drive = std::fs::read(path).unwrap();
        assert!(memchr::memmem::find(&drive, script_of_full_boot(&spec()).as_bytes()).is_some());
        assert!(UNIT.text.contains(SCRIPT_BEGINS) && UNIT.text.contains(SCRIPT_ENDS));
    }
}
