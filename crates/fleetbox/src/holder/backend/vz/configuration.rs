//! Translates a boot plan into the configuration from which Virtualization.framework builds a VM.
//!
//! Snapshots store a hash of this configuration, so it must not change for a plan that a release supported. Nothing
//! here does I/O.

use std::os::fd::RawFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use crate::model::address::MTU;
use crate::model::agent;
use crate::model::plan::{Boot, BootPlan};
use crate::model::vz::{VzConfiguration, VzDrive, VzLoader, VzNic};

/// The descriptor number under which the VMM inherits the console's pipe.
pub(super) const CONSOLE_FD: RawFd = 10;
/// The descriptor number of the main NIC's port. The extra NICs follow, and then the control NIC, a hidden one for
/// fleetbox's agent in the guest.
pub(super) const NICS_FD: RawFd = 11;

/// Describes the plan's VM. `socket` is where fleetbox serves its root disk over NBD.
pub(super) fn from_plan(plan: &BootPlan, socket: &Path) -> VzConfiguration {
    let loader = match plan.boot.clone() {
        Boot::Kernel { kernel, initrd, cmdline } => VzLoader::Linux { kernel, initrd, cmdline },
        Boot::Firmware(files) => VzLoader::Efi { variables: files.variables.unwrap_or_default() },
        // This only occurs in plans without a guest. The framework would refuse the empty path.
        Boot::Bios | Boot::Nothing => VzLoader::Efi { variables: PathBuf::new() },
    };
    let drive = |image: &Path, serial: &str| VzDrive { image: image.into(), serial: serial.into() };
    let fixtures = plan.fixtures.iter().map(|fixture| drive(&fixture.image, &fixture.serial));
    VzConfiguration {
        cpus: plan.cpus,
        memory_bytes: u64::from(plan.memory_mib) << 20,
        nested: plan.nested_virt,
        // An empty machine identifier makes the framework generate one.
        identifier: Vec::new(),
        loader,
        disk_url: nbd_url(socket),
        drives: std::iter::once(drive(&plan.seed, "seed")).chain(fixtures).collect(),
        nics: nics(plan),
        console_fd: CONSOLE_FD,
    }
}

/// Lists the NICs in the order in which the guest sees them.
fn nics(plan: &BootPlan) -> Vec<VzNic> {
    let mut port_fds = NICS_FD..;
    let mut on_switch = |mac: &str, mtu: Option<u32>| VzNic {
        mac: mac.to_owned(),
        port_fd: port_fds.next(),
        // The framework refuses an MTU below the default. The guest sets a smaller one itself.
        mtu: mtu.unwrap_or(MTU).max(MTU),
    };

    let mut nics = vec![on_switch(&plan.mac, plan.mtu)];
    for nic in &plan.nics {
        nics.push(on_switch(&nic.mac, nic.mtu));
    }
    if let Some(mac) = &plan.host_mac {
        // A NIC without a port is on the framework's NAT, where the host can reach it.
        nics.push(VzNic { mac: mac.clone(), port_fd: None, mtu: MTU });
    }
    // The control NIC comes last, so that the guest numbers the others the same with and without it.
    if plan.control_nic {
        nics.push(on_switch(agent::MAC, None));
    }
    nics
}

/// The URL of an NBD server at a Unix socket, whose path is percent-encoded
/// (<https://github.com/NetworkBlockDevice/nbd/blob/master/doc/uri.md>).
fn nbd_url(socket: &Path) -> String {
    let encode = |byte: &u8| {
        let is_plain = byte.is_ascii_alphanumeric() || b"/-._".contains(byte);
        if is_plain { char::from(*byte).to_string() } else { format!("%{byte:02X}") }
    };
    let path: String = socket.as_os_str().as_bytes().iter().map(encode).collect();
    format!("nbd+unix:///disk?socket={path}")
}
