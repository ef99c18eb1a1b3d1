//! Saves a `vz` VM to a snapshot's files, and restores one from them.
//!
//! Virtualization.framework writes a VM's whole state, including its memory, to one opaque file. That becomes the
//! snapshot's memory file. The snapshot's device file only contains a `VzHardware` as JSON: the properties that the
//! framework requires to be the same at a restore.

use std::io::{self, Read, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::fs::OFlags;

use super::VzVm;
use crate::base::absent::absent_is_none;
use crate::base::error::Result;
use crate::holder::backend::contract::{SaveBarrier, SaveOutcome};
use crate::holder::backend::vmm;
use crate::model::saved::{Restore, SavePlan};
use crate::sys::nofollow;

/// The limit for reading a device file, which is a few hundred bytes long.
const DEVICE_BYTES_MAX: u64 = 64 << 10;

/// Implements `BackendVm::save`.
pub(super) async fn save(
    vm: &VzVm,
    plan: &SavePlan,
    was_paused: bool,
    barrier: &SaveBarrier,
) -> Result<SaveOutcome> {
    // The VMM writes this file itself. Where it has a sandbox, that includes its scratch directory but not the
    // snapshot's, so the file is moved there afterwards.
    let state_file = vm.plan.scratch.join("state");
    let paused_at = Instant::now();
    let written = write_while_paused(vm, plan, &state_file, barrier).await;

    // Resume the VM whether or not that has worked, unless it was paused before.
    let resumed = vm.running.driver.set_paused(was_paused).await;
    let written = resumed.and(written);
    let pause_duration = if was_paused { Duration::ZERO } else { paused_at.elapsed() };

    // Syncing a file as large as the guest's memory is slow, so it is left until the guest has resumed.
    let owned_plan = plan.clone();
    let stored = vmm::run_blocking(move || {
        let moved = written
            .and_then(|hardware_json| move_into_snapshot(&state_file, &hardware_json, &owned_plan));
        // After a failure, the state file may still be in the scratch directory. The first error is the one to report.
        let removed = absent_is_none(nofollow::remove_file(&state_file));
        moved.and(removed)
    });
    stored.await.map_err(|e| vmm::save_error(&plan.vm, "VM", &plan.memory, e))?;
    Ok(SaveOutcome { paused: pause_duration })
}

/// Pauses the VM, writes its state, copies its disk, and waits until the other VMs of the snapshot have paused too, so
/// that all are saved at the same instant. Returns the content for the device file.
async fn write_while_paused(
    vm: &VzVm,
    plan: &SavePlan,
    state_file: &Path,
    barrier: &SaveBarrier,
) -> io::Result<Vec<u8>> {
    absent_is_none(nofollow::remove_file(state_file))?;
    // The framework has its own reasons to refuse a save, such as a locked keychain. Reporting them all as unsupported
    // lets a start that wanted a cached snapshot fall back to a boot.
    let as_unsupported = |e| io::Error::new(io::ErrorKind::Unsupported, e);
    let hardware = vm.running.driver.save(state_file).await.map_err(as_unsupported)?;
    vm.copy_overlay(&plan.disk).await?;

    if !barrier.wait().await {
        return Err(io::Error::other(
            "another VM that had to be saved at the same instant could not be saved",
        ));
    }
    Ok(serde_json::to_vec(&hardware)?)
}

/// Writes the snapshot's device file, and makes the framework's state file its memory file. Both are synced.
fn move_into_snapshot(state_file: &Path, hardware_json: &[u8], plan: &SavePlan) -> io::Result<()> {
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::TRUNC;
    nofollow::open_file(&plan.device, flags)?.write_all(hardware_json)?;
    vmm::sync_file(&plan.device)?;

    // The VMM could have put a link to a host file here, which this way of opening refuses.
    nofollow::open_untrusted_file(state_file, OFlags::RDONLY)?.sync_all()?;
    nofollow::rename(state_file, &plan.memory)
}

/// Restores the snapshot into a VMM that has no VM yet, and resumes the guest.
pub(super) async fn restore(vm: &VzVm, restore: &Restore) -> io::Result<()> {
    let device = nofollow::open_file(&restore.device, OFlags::RDONLY)?.take(DEVICE_BYTES_MAX);
    let hardware = serde_json::from_reader(io::BufReader::new(device))?;
    vm.running.driver.restore(hardware, &restore.memory).await
}
