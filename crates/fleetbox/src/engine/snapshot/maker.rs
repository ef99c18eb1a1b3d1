//! Owns the facts that a snapshot depends on besides its files: the VMM, the VM that the VMM builds, and
//! the host as far as the guest sees it. It must not decide what follows from a difference.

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

/// What stands for the MAC addresses of the VM's NICs.
const PLACEHOLDER_MAC: &str = "52:54:00:00:00:00";

/// The maker that can save and restore the plan's VM.
pub(crate) fn of(plan: &BootPlan) -> Result<Maker> {
    Ok(Maker {
        backend: plan.backend,
        program: program(&plan.program)?,
        machine: hardware_hash(plan)?,
        host: host(plan.accel, plan.arch),
    })
}

/// The host, as far as a guest can see it.
pub(crate) fn host(accel: Accel, arch: Arch) -> String {
    match accel {
        Accel::Kvm | Accel::Hvf => hypervisor::processor(),
        // An emulated x86 processor has the host's counter, whose speed the guest has measured.
        Accel::Tcg if arch == Arch::X86_64 => hypervisor::counter(),
        Accel::Tcg => String::new(),
    }
}

/// Whether the maker's program is still there, unchanged.
pub(crate) fn is_installed(maker: &Maker) -> bool {
    let path = maker.program.rsplit_once(" (").map_or("", |(path, _)| path);
    program(Path::new(path)).is_ok_and(|now| now == maker.program)
}

pub(crate) fn program(path: &Path) -> Result<String> {
    let metadata = path.metadata().map_err(|e| Error::io("find", path, e))?;
    Ok(format!("{} ({} bytes, {})", path.display(), metadata.len(), metadata.mtime()))
}

/// A hash of the VM, without the names, files and addresses that belong to one VM.
fn hardware_hash(plan: &BootPlan) -> Result<String> {
    let mut boot = plan.boot.clone();
    match &mut boot {
        Boot::Firmware(files) => {
            let has_them = files.variables.is_some() || files.code.as_os_str().is_empty();
            files.variables = has_them.then(|| "/variables".into());
        }
        // The kernel is in the guest's memory. The VM has the same devices with any other.
        Boot::Kernel { kernel, initrd, cmdline } => {
            (*kernel, *initrd, *cmdline) = ("/kernel".into(), None, String::new());
        }
        Boot::Bios | Boot::Nothing => {}
    }
    // The number of drives counts, not their content.
    let drives = plan.fixtures.iter();
    let drives = drives.map(|drive| Drive { image: "/fixture".into(), ..drive.clone() }).collect();
    let nics = plan.nics.iter();
    let nics =
        nics.map(|nic| PlacedNic { mac: PLACEHOLDER_MAC.to_owned(), ..nic.clone() }).collect();
    let without_files = |disk: &DiskPlan| DiskPlan {
        file: "/further".into(),
        layers: Vec::new(),
        base: None,
        ..disk.clone()
    };
    let mut disks: Vec<_> = plan.disks.iter().map(without_files).collect();
    disks.order_by_key(|disk| disk.placed.slots.clone());
    let plan = BootPlan {
        disks,
        boot,
        fixtures: drives,
        vm: Name::new("x")?,
        disk: "/disk".into(),
        image: "/image".into(),
        seed: "/seed".into(),
        console: "/console".into(),
        vmm_log: "/log".into(),
        scratch: "/scratch".into(),
        mac: PLACEHOLDER_MAC.to_owned(),
        nics,
        ephemeral: true,
        durable: false,
        layers: Vec::new(),
        restore: None,
        memory: None,
        turns: Turns::default(),
        ..plan.clone()
    };
    let told = json!({ "arguments": backend::command_line(&plan), "disk_bytes": plan.disk_bytes });
    Ok(hex(&Sha256::digest(told.to_string())))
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
