//! Writes the seed for a lean boot, which skips systemd and cloud-init.
//!
//! This seed is a shell script that runs as the guest's init. It is written directly to the drive, without a file
//! system, so the kernel needs neither an initramfs nor FAT support. The script consists of shell functions, mostly
//! from `guest/boot/lean.sh`, followed by calls to them with this VM's values. Unlike a compiled init, a script needs
//! no build for each guest architecture.

use std::net::Ipv4Addr;
use std::path::Path;

use serde_json::json;

use super::{SeedSpec, VOLUME_BYTES, agent, identity};
use crate::base::error::Result;
use crate::base::padding::pad_to;
use crate::disk::seed::LEAN_HEAD;
use crate::guest;
use crate::model::address;
use crate::model::vz::REBOOT_MARK;
use crate::ssh::keys::KeyKind;
use crate::ssh::shell_word;
use crate::store::whole::write_atomic;

/// The address of an unlabelled VM's own name in `/etc/hosts`.
const OWN_NAME_LOOPBACK: Ipv4Addr = Ipv4Addr::new(127, 0, 1, 1);
const DEFAULT_MTU: u32 = 1500;

/// Writes the seed at `path`. With `has_devices`, the guest also starts udev, because the VM has or may later get
/// devices beyond the standard ones.
pub(crate) fn write(
    path: &Path,
    spec: &SeedSpec<'_>,
    machine_id: &str,
    has_devices: bool,
) -> Result<()> {
    // The first line is a comment with the host key in cloud-config form, so that `disk::seed` can read the key back
    // from either kind of seed.
    let key_kind = KeyKind::of(spec.host_key_public).name();
    let keys =
        json!({ "ssh_keys": { format!("{key_kind}_private"): spec.host_key_private_openssh } });

    let identity_functions = identity::functions_of_lean_boot(spec, machine_id);
    let agent_functions = agent::shell_functions(spec);
    let init_functions = guest::boot::LEAN.text;
    let calls = boot_calls(spec, machine_id, has_devices);
    let mut script =
        format!("{LEAN_HEAD}{keys}\n{identity_functions}{agent_functions}{init_functions}{calls}")
            .into_bytes();

    // The whole drive is the script, so it is padded with blank lines rather than zeros.
    let drive_bytes = script.len().next_multiple_of(VOLUME_BYTES);
    pad_to(&mut script, drive_bytes, b'\n');
    write_atomic(path, &script)
}

/// Returns the end of the script, which calls the shell functions in boot order.
fn boot_calls(spec: &SeedSpec<'_>, machine_id: &str, has_devices: bool) -> String {
    let mut calls = LeanInitCalls::default();
    calls.call(&["system_mounts"]);
    calls.set_identity(spec, machine_id);
    for mount in &spec.mounts {
        calls.call(&["fixture", &mount.serial, &mount.path]);
    }

    // This sets resource limits. It precedes the agent, so that the agent's commands inherit them.
    calls.call(&["systemd_defaults"]);
    if spec.has_agent {
        calls.call(&["start_agent_without_systemd"]);
    }
    calls.call(&["kernel_setup", guest::boot::LEAN_POWER.text]);

    // The `nic` function only collects ip(8) commands. `bring_up_network` runs them.
    calls.configure_nic(spec.mac, Some(spec.address), spec.mtu);
    for nic in &spec.nics {
        calls.configure_nic(&nic.mac, nic.address, nic.mtu);
    }
    let route4 = format!("route add 0.0.0.0/0 via {}", address::GATEWAY);
    let route6 = format!("route add ::/0 via {}", address::GATEWAY6);
    calls.call(&["nic", &spec.mac.to_ascii_lowercase(), &route4, &route6]);
    if has_devices {
        calls.call(&["devices"]);
    }
    calls.call(&["bring_up_network"]);

    if spec.has_agent {
        // The agent has been starting in the background. Waiting for it before sshd means that it is ready, or known to
        // have failed, by the first login.
        calls.call(&["await_agent"]);
    }
    // This starts sshd and stays running as init. Init prints the mark before a reboot, which Apple's
    // Virtualization.framework would otherwise report like a shutdown.
    calls.call(&["serve", REBOOT_MARK]);
    calls.text
}

/// Collects calls to the init script's functions, one per line.
#[derive(Default)]
struct LeanInitCalls {
    text: String,
}

impl LeanInitCalls {
    /// Appends a function name and its arguments, quoted for the shell.
    fn call(&mut self, words: &[&str]) {
        let quoted: Vec<_> = words.iter().map(|word| shell_word(word)).collect();
        self.text.push_str(&quoted.join(" "));
        self.text.push('\n');
    }

    fn set_identity(&mut self, spec: &SeedSpec<'_>, machine_id: &str) {
        let hostname = spec.hostname;
        let domain = address::DOMAIN;
        let own_address = if spec.is_labelled { spec.address } else { OWN_NAME_LOOPBACK };
        let hosts_line = format!("{own_address} {hostname}.{domain} {hostname} # this machine");
        let resolv_conf = format!("nameserver {}\nsearch {domain}", address::GATEWAY);
        self.call(&[
            "identity",
            &hosts_line,
            machine_id,
            &resolv_conf,
            hostname,
            KeyKind::of(spec.host_key_public).name(),
            spec.host_key_private_openssh.trim_end(),
            spec.host_key_public,
        ]);
    }

    fn configure_nic(&mut self, mac: &str, ipv4: Option<Ipv4Addr>, mtu: Option<u32>) {
        let mac = mac.to_ascii_lowercase();
        let link_up = format!("link set up mtu {}", mtu.unwrap_or(DEFAULT_MTU));
        self.call(&["nic", &mac, &link_up]);

        if let Some(ipv4) = ipv4 {
            let ipv6 = address::in_ipv6(ipv4);
            let add_ipv4 = format!("address add {ipv4}/{} brd +", address::PREFIX_LENGTH);
            let add_ipv6 = format!("address add {ipv6}/{} nodad", address::PREFIX_LENGTH6);
            self.call(&["nic", &mac, &add_ipv4, &add_ipv6]);
        }
    }
}
