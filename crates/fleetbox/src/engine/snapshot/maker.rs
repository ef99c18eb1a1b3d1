//! Computes a snapshot's `Maker`: everything besides its files that must be the same for it to be restored.
//!
//! Saved memory and device state are only valid for the same VMM program, the same virtual hardware, and a host that
//! looks the same to the guest. A snapshot stores these facts, and `launch` compares them before it restores one. The
//! strings and hashes in existing snapshots must keep matching, so their formats cannot change.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use serde_json::json;

use crate::base::digest::Sha256;
use crate::base::erased::sort::Sort;
use crate::base::error::{Error, Result};
use crate::base::text::hex;
use crate::holder::backend;
use crate::model::disk::DiskPlan;
use crate::model::machine::Accel;
use crate::model::nic::PlacedNic;
use crate::model::plan::{Boot, BootPlan, Drive, Turns};
use crate::model::record::Maker;
use crate::model::spec::{Arch, Name};
use crate::sys::hypervisor;

/// Replaces every MAC address in the hardware hash.
const PLACEHOLDER_MAC: &str = "52:54:00:00:00:00";

/// Describes the VMM, virtual hardware and host of the VM in `plan`.
pub(crate) fn for_plan(plan: &BootPlan) -> Result<Maker> {
    Ok(Maker {
        backend: plan.backend,
        program: program(&plan.program)?,
        machine: hardware_hash(plan)?,
        host: host(plan.accel, plan.arch),
    })
}

/// Describes the properties of the host that a guest can observe.
pub(crate) fn host(accel: Accel, arch: Arch) -> String {
    match accel {
        Accel::Kvm | Accel::Hvf => hypervisor::processor(),
        // An emulated x86 processor exposes the host's cycle counter, and the guest has measured its speed.
        Accel::Tcg if arch == Arch::X86_64 => hypervisor::counter(),
        Accel::Tcg => String::new(),
    }
}

/// Whether the VMM program that made a snapshot still exists, unchanged.
pub(crate) fn is_installed(maker: &Maker) -> bool {
    // The stored description starts with the program's path.
    let path = maker.program.rsplit_once(" (").map_or("", |(path, _)| path);
    program(Path::new(path)).is_ok_and(|current| current == maker.program)
}

/// Identifies a VMM program by its path, size and modification time.
pub(crate) fn program(path: &Path) -> Result<String> {
    let metadata = path.metadata().map_err(|e| Error::io("find", path, e))?;
    Ok(format!("{} ({} bytes, {})", path.display(), metadata.len(), metadata.mtime()))
}

/// Hashes the VM's virtual hardware.
///
/// The VMM's command line describes that hardware, but it also contains names, paths and MAC addresses, which differ
/// between a saved VM and its forks. The command line is therefore rendered from a plan with fixed placeholders.
fn hardware_hash(plan: &BootPlan) -> Result<String> {
    // The number of fixture drives matters, but not their content.
    let mut fixtures = Vec::new();
    for drive in &plan.fixtures {
        fixtures.push(Drive { image: "/fixture".into(), ..drive.clone() });
    }
    let mut nics = Vec::new();
    for nic in &plan.nics {
        nics.push(PlacedNic { mac: PLACEHOLDER_MAC.to_owned(), ..nic.clone() });
    }
    // An extra disk's slot matters, but not the order in which the disks were attached.
    let mut disks: Vec<DiskPlan> = plan.disks.iter().map(disk_without_paths).collect();
    disks.order_by_key(|disk| disk.placed.slots.clone());

    let generic_plan = BootPlan {
        disks,
        boot: boot_without_paths(&plan.boot),
        fixtures,
        vm: Name::new("x")?,
        disk: "/disk".into(),
        image: "/image".into(),
        seed: "/seed".into(),
        console: "/console".into(),
        vmm_log: "/log".into(),
        scratch: "/scratch".into(),
        mac: PLACEHOLDER_MAC.to_owned(),
        nics,
        // A fork may differ from the saved VM in the remaining fields too. They only affect the host's side: how the
        // disk is stored and cached, which files the VM starts from, and how its CPUs share host threads.
        ephemeral: true,
        durable: false,
        layers: Vec::new(),
        restore: None,
        memory: None,
        turns: Turns::default(),
        ..plan.clone()
    };
    // The guest has seen the root disk's size, which the command line does not show.
    let description = json!({
        "arguments": backend::command_line(&generic_plan),
        "disk_bytes": generic_plan.disk_bytes,
    });
    Ok(hex(&Sha256::digest(description.to_string())))
}

fn disk_without_paths(disk: &DiskPlan) -> DiskPlan {
    DiskPlan { file: "/further".into(), layers: Vec::new(), base: None, ..disk.clone() }
}

fn boot_without_paths(boot: &Boot) -> Boot {
    let mut boot = boot.clone();
    match &mut boot {
        Boot::Firmware(files) => {
            // Each VM has its own file of firmware variables, so only the existence of that file matters.
            let is_built_into_vmm = files.code.as_os_str().is_empty();
            if files.variables.is_some() || is_built_into_vmm {
                files.variables = Some("/variables".into());
            }
        }
        // The running kernel is already in the saved memory, and the VM has the same devices with any other kernel.
        Boot::Kernel { kernel, initrd, cmdline } => {
            *kernel = "/kernel".into();
            *initrd = None;
            *cmdline = String::new();
        }
        Boot::Bios | Boot::Nothing => {}
    }
    boot
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::machine::Backend;

    /// Stored snapshots have these hashes. With another one they could not be restored.
    #[test]
    fn released_snapshots_still_fit_their_machines() {
        if std::env::consts::OS != "linux" {
            return crate::base::skip::skipped("these are the hashes of Linux hosts");
        }
        let hash =
            |backend| hardware_hash(&BootPlan::sample(backend, Accel::Kvm).with_fixture()).unwrap();
        assert_eq!(
            [Backend::Qemu, Backend::CloudHypervisor].map(hash),
            [
                "68f5f043a1c3142e1dc749a0842d416b7f7e2783061086fc3c23e626279cdb25",
                "1c3d505ef9df6172c827a6f9dfe2a0146ef14e066f1a8fad9cbad6f2aa4782c8"
            ]
        );
    }
}
