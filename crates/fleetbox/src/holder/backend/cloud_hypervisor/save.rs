//! Saves a running cloud-hypervisor VM to a snapshot's files, and prepares the files from which a *fork*, a new VM that
//! continues from the snapshot, is restored. `saved` deals with their content.
//!
//! cloud-hypervisor cannot migrate to a file, so the VM is paused for as long as it takes to write its memory. The
//! disk's file is simply copied during that pause. It is complete, because the guest was told beforehand to flush each
//! write.
//!
//! ```text
//! pause ─┬─► memory and state, to the scratch directory ─┬─► wait for the other VMs ─► resume ─► sync and move
//!        └─► a copy of the disk's file ──────────────────┘
//! ```
//!
//! The VMM creates its files in its *scratch directory*, the only one that it may write to. A guest may have taken over
//! the VMM, so nothing in that directory is trusted.

use std::io::{self, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::fs::OFlags;
use serde_json::json;

use super::{CloudHypervisor, args, saved, sparse};
use crate::base::absent::absent_is_none;
use crate::base::error::Result;
use crate::holder::backend::contract::{SaveBarrier, SaveOutcome};
use crate::holder::backend::vmm;
use crate::model::plan::BootPlan;
use crate::model::saved::{Restore, SavePlan};
use crate::sys::nofollow;

/// How long cloud-hypervisor may take to save a VM. This is enough for a few gigabytes on a slow host.
const SAVE_TIMEOUT: Duration = Duration::from_mins(3);
/// The limit on the size of a saved configuration or state, which is usually a few hundred kilobytes.
const STATE_BYTES_MAX: u64 = 64 << 20;

/// Implements `BackendVm::save`.
pub(super) async fn save(
    vm: &CloudHypervisor,
    plan: &SavePlan,
    was_paused: bool,
    barrier: &SaveBarrier,
) -> Result<SaveOutcome> {
    let failed = |e| vmm::save_error(&plan.vm, "VM", &plan.memory, e);
    let written = tokio::select! {
        written = write_while_paused(vm, plan, was_paused, barrier) => written,
        () = vm.vmm.wait() => Err(io::Error::other("the VM stopped")),
    };
    let outcome = match written {
        Ok(outcome) => outcome,
        Err(e) => {
            barrier.fail();
            resume_after_failure(vm, was_paused).await;
            return Err(failed(e));
        }
    };

    // The rest needs nothing from the guest, so it comes after the resume, to keep the pause short.
    let scratch = vm.plan.scratch.clone();
    let owned_plan = plan.clone();
    vmm::run_blocking(move || move_into_snapshot(&scratch, &owned_plan)).await.map_err(failed)?;
    Ok(outcome)
}

/// Pauses the VM, writes its state and copies its disk. Resumes it once all VMs of the snapshot have got that far. If
/// it resumed earlier, it could send another VM a frame that the snapshot would show as received but never sent.
async fn write_while_paused(
    vm: &CloudHypervisor,
    plan: &SavePlan,
    was_paused: bool,
    barrier: &SaveBarrier,
) -> io::Result<SaveOutcome> {
    let scratch = &vm.plan.scratch;
    clear_scratch(scratch)?;
    let paused_at = Instant::now();
    if !was_paused {
        vm.api.put("vm.pause", None).await?;
    }

    let destination = json!({ "destination_url": args::url(scratch) });
    let write_state = vm.api.put_with_timeout(SAVE_TIMEOUT, "vm.snapshot", Some(destination));
    let disk = vm.plan.disk.clone();
    let disk_copy = plan.disk.clone();
    let copy_disk = vmm::run_blocking(move || sparse::copy(&disk, &disk_copy));
    let (written, copied) = tokio::join!(write_state, copy_disk);
    written?;
    copied?;
    log::info!("{} is written after {:?}", plan.vm, paused_at.elapsed());

    if !barrier.wait().await {
        return Err(io::Error::other(
            "another VM that had to be saved at the same instant could not be saved",
        ));
    }
    if was_paused {
        return Ok(SaveOutcome { paused: Duration::ZERO });
    }
    vm.api.put("vm.resume", None).await?;
    Ok(SaveOutcome { paused: paused_at.elapsed() })
}

/// Returns the VM to the state that it had before a failed save, and removes the partial files.
async fn resume_after_failure(vm: &CloudHypervisor, was_paused: bool) {
    // If the save failed before it paused the VM, the VMM refuses this request, which is harmless.
    if !was_paused && let Err(e) = vm.api.put("vm.resume", None).await {
        log::warn!("cannot resume a VM after its save failed: {e}");
    }
    if let Err(e) = clear_scratch(&vm.plan.scratch) {
        log::warn!("the files of a failed save cannot be removed: {e}");
    }
}

/// Turns the VMM's files in `scratch` into the snapshot's memory file and its *device file*, which contains the
/// configuration and all other state. Then syncs the snapshot.
fn move_into_snapshot(scratch: &Path, plan: &SavePlan) -> io::Result<()> {
    let config = read_untrusted(&scratch.join(saved::CONFIG))?;
    let state = read_untrusted(&scratch.join(saved::STATE))?;
    write_file(&plan.device, &saved::pack(&config, &state)?)?;

    let memory_path = scratch.join(saved::MEMORY);
    let memory = nofollow::open_untrusted_file(&memory_path, OFlags::RDWR)?;
    // If the saved VM was itself a fork, its VMM has written all of its memory, including the zeros.
    sparse::punch_holes(&memory)?;
    memory.sync_all()?;
    vmm::sync_file(&plan.device)?;
    vmm::sync_file(&plan.disk)?;

    // The VMM is still running, and could have swapped the memory file for something else since it was opened. It
    // cannot reach the snapshot's directory, so the check that this is the same file comes after the move.
    nofollow::rename(&memory_path, &plan.memory)?;
    let moved = plan.memory.symlink_metadata()?;
    let opened = memory.metadata()?;
    if moved.dev() != opened.dev() || moved.ino() != opened.ino() {
        nofollow::remove_file(&plan.memory)?;
        return Err(saved::format_error("a memory file that was replaced after it was written"));
    }
    clear_scratch(scratch)
}

/// Reads a file that the VMM wrote. Refuses links, special files and oversized files.
fn read_untrusted(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let file = nofollow::open_untrusted_file(path, OFlags::RDONLY)?;
    file.take(STATE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > STATE_BYTES_MAX {
        return Err(saved::format_error("the size of a saved file"));
    }
    Ok(bytes)
}

/// Writes the configuration and state from which the plan's VM is restored to its scratch directory. Returns that
/// directory.
pub(super) fn write_restore_files(
    plan: &BootPlan,
    restore: &Restore,
    landlock: bool,
) -> io::Result<PathBuf> {
    clear_scratch(&plan.scratch)?;
    let mut packed = Vec::new();
    nofollow::open_file(&restore.device, OFlags::RDONLY)?.read_to_end(&mut packed)?;

    let [config, state] = saved::unpack(&packed, plan, landlock)?;
    write_file(&plan.scratch.join(saved::CONFIG), &config)?;
    write_file(&plan.scratch.join(saved::STATE), &state)?;
    Ok(plan.scratch.clone())
}

/// Creates the scratch directory if necessary, and removes the files of an earlier save or restore from it.
pub(super) fn clear_scratch(scratch: &Path) -> io::Result<()> {
    nofollow::make_dirs(scratch)?;
    for name in [saved::CONFIG, saved::STATE, saved::MEMORY] {
        absent_is_none(nofollow::remove_file(&scratch.join(name)))?;
    }
    Ok(())
}

fn write_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::TRUNC;
    nofollow::open_file(path, flags)?.write_all(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_vmm_wrote_is_a_file_of_its_own_and_has_an_end() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        std::fs::write(path("state"), b"{}").unwrap();
        assert_eq!(read_untrusted(&path("state")).unwrap(), b"{}");
        std::fs::write(path("secret"), b"of the host").unwrap();
        std::os::unix::fs::symlink(path("secret"), path("link")).unwrap();
        std::fs::hard_link(path("secret"), path("second")).unwrap();
        rustix::fs::mkfifoat(rustix::fs::CWD, path("pipe"), rustix::fs::Mode::RUSR).unwrap();
        std::fs::File::create(path("large")).unwrap().set_len(STATE_BYTES_MAX + 1).unwrap();
        for name in ["link", "second", "pipe", "large", "."] {
            assert!(read_untrusted(&path(name)).is_err(), "{name}");
        }
    }
}
