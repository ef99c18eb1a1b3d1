//! Owns the VM that the framework builds: a plan in, a configuration out. It must not do any I/O.

use std::os::fd::RawFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use crate::model::address::MTU;
use crate::model::agent;
use crate::model::plan::{Boot, BootPlan};
use crate::model::vz::{VzConfiguration, VzDrive, VzLoader, VzNic};

/// The VMM's descriptor of the console, and that of the first NIC's port; the other ports follow.
pub(super) const CONSOLE_FD: RawFd = 10;
pub(super) const NICS_FD: RawFd = 11;

/// The configuration of the plan's VM, whose disk is served at `socket`.
pub(super) fn from_plan(plan: &BootPlan, socket: &Path) -> VzConfiguration {
    let loader = match plan.boot.clone() {
        Boot::Kernel { kernel, initrd, cmdline } => VzLoader::Linux { kernel, initrd, cmdline },
        Boot::Firmware(files) => VzLoader::Efi { variables: files.variables.unwrap_or_default() },
        // Only plans without a guest have this. The framework refuses the empty path.
        Boot::Bios | Boot::Nothing => VzLoader::Efi { variables: PathBuf::new() },
    };
    let drive = |image: &Path, serial: &str| VzDrive { image: image.into(), serial: serial.into() };
    let fixtures = plan.fixtures.iter().map(|fixture| drive(&fixture.image, &fixture.serial));
    VzConfiguration {
        cpus: plan.cpus,
        memory_bytes: u64::from(plan.memory_mib) << 20,
        nested: plan.nested_virt,
        identifier: Vec::new(),
        loader,
        disk_url: nbd_url(socket),
        drives: std::iter::once(drive(&plan.seed, "seed")).chain(fixtures).collect(),
        nics: nics(plan),
        console_fd: CONSOLE_FD,
    }
}

fn nics(plan: &BootPlan) -> Vec<VzNic> {
    let further = plan.nics.iter().map(|nic| (&nic.mac, nic.mtu));
    let switched = std::iter::once((&plan.mac, plan.mtu)).chain(further).zip(NICS_FD..);
    let switched = switched.map(|((mac, mtu), fd)| VzNic {
        mac: mac.clone(),
        port_fd: Some(fd),
        // The framework refuses a smaller one. The guest sets its own.
        mtu: mtu.unwrap_or(MTU).max(MTU),
    });
    let for_host = plan.host_mac.clone().map(|mac| VzNic { mac, port_fd: None, mtu: MTU });
    let control = plan.control_nic.then(|| VzNic {
        mac: agent::MAC.to_owned(),
        port_fd: (NICS_FD..).nth(1 + plan.nics.len()),
        mtu: MTU,
    });
    switched.chain(for_host).chain(control).collect()
}

/// The URL of an NBD server at a socket (<https://github.com/NetworkBlockDevice/nbd/blob/master/doc/uri.md>).
fn nbd_url(socket: &Path) -> String {
    let escaped = socket.as_os_str().as_bytes().iter().map(|byte| {
        let is_plain = byte.is_ascii_alphanumeric() || b"/-._".contains(byte);
        if is_plain { char::from(*byte).to_string() } else { format!("%{byte:02X}") }
    });
    format!("nbd+unix:///disk?socket={}", escaped.collect::<String>())
}
