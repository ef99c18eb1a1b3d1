//! Owns saving a running VM and laying out the files from which one is restored: the requests to cloud-hypervisor,
//! and the places of its files. The content of the files is `saved`'s part.
//!
//! ```text
//! the guest flushes each write ─► pause ─┬─► memory and state, to the scratch directory
//!                                        └─► a copy of its disk's file
//!                     all stand still ─► resume ─► to the host's disk, in their places
//! ```
//!
//! cloud-hypervisor may write to its own scratch directory only, so all its files are made there.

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

/// How long cloud-hypervisor may take to save a VM: enough for a few gigabytes on a slow host.
const SAVE_TIMEOUT: Duration = Duration::from_mins(3);
/// The largest state that is read; usually it has some hundred kilobytes.
const STATE_BYTES_MAX: u64 = 64 << 20;

pub(super) async fn save(
    machine: &CloudHypervisor,
    plan: &SavePlan,
    paused: bool,
    barrier: &SaveBarrier,
) -> Result<SaveOutcome> {
    let failed = |e| vmm::save_error(&plan.vm, "VM", &plan.memory, e);
    let saved = tokio::select! {
        saved = write_while_paused(machine, plan, paused, barrier) => saved,
        () = machine.vmm.wait() => Err(io::Error::other("the VM stopped")),
    };
    let saved = match saved {
        Ok(saved) => saved,
        Err(e) => {
            barrier.fail();
            resume_after_failure(machine, paused).await;
            return Err(failed(e));
        }
    };
    let (scratch, places) = (machine.plan.scratch.clone(), plan.clone());
    let put = vmm::run_blocking(move || move_into_snapshot(&scratch, &places)).await;
    put.map(|()| saved).map_err(failed)
}

async fn write_while_paused(
    machine: &CloudHypervisor,
    plan: &SavePlan,
    paused: bool,
    barrier: &SaveBarrier,
) -> io::Result<SaveOutcome> {
    let scratch = &machine.plan.scratch;
    clear_scratch(scratch)?;
    let since = Instant::now();
    if !paused {
        machine.api.put("vm.pause", None).await?;
    }
    let target = json!({ "destination_url": args::url(scratch) });
    let write = machine.api.put_with_timeout(SAVE_TIMEOUT, "vm.snapshot", Some(target));
    let (from, to) = (machine.plan.disk.clone(), plan.disk.clone());
    let copy = vmm::run_blocking(move || sparse::copy(&from, &to));
    let (written, copied) = tokio::join!(write, copy);
    written.and(copied)?;
    log::info!("{} is written after {:?}", plan.vm, since.elapsed());
    if !barrier.wait().await {
        return Err(io::Error::other(
            "another VM that had to be saved at the same instant could not be saved",
        ));
    }
    if paused {
        return Ok(SaveOutcome { paused: Duration::ZERO });
    }
    machine.api.put("vm.resume", None).await?;
    Ok(SaveOutcome { paused: since.elapsed() })
}

/// Lets the VM run on as before, after a failure.
async fn resume_after_failure(machine: &CloudHypervisor, paused: bool) {
    // A VM that was not paused refuses this, which is fine.
    if !paused && let Err(e) = machine.api.put("vm.resume", None).await {
        log::warn!("cannot resume a VM after its save failed: {e}");
    }
    if let Err(e) = clear_scratch(&machine.plan.scratch) {
        log::warn!("the files of a failed save cannot be removed: {e}");
    }
}

fn move_into_snapshot(scratch: &Path, plan: &SavePlan) -> io::Result<()> {
    let kept = saved::pack(
        &read_untrusted(&scratch.join(saved::CONFIG))?,
        &read_untrusted(&scratch.join(saved::STATE))?,
    )?;
    write_file(&plan.device, &kept)?;
    let memory = scratch.join(saved::MEMORY);
    let file = nofollow::open_strange_file(&memory, OFlags::RDWR)?;
    // A VM that was itself restored writes all of its memory.
    sparse::punch_holes(&file)?;
    file.sync_all()?;
    vmm::sync_file(&plan.device)?;
    vmm::sync_file(&plan.disk)?;
    nofollow::rename(&memory, &plan.memory)?;
    // The VMM still runs and could have exchanged the file in its directory, but it cannot do so in the new place.
    let (taken, seen) = (plan.memory.symlink_metadata()?, file.metadata()?);
    if (taken.dev(), taken.ino()) != (seen.dev(), seen.ino()) {
        nofollow::remove_file(&plan.memory)?;
        return Err(saved::format_error("a memory file that was replaced after it was written"));
    }
    clear_scratch(scratch)
}

fn read_untrusted(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let file = nofollow::open_strange_file(path, OFlags::RDONLY)?;
    file.take(STATE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > STATE_BYTES_MAX {
        return Err(saved::format_error("the size of a saved file"));
    }
    Ok(bytes)
}

/// Writes the files from which the plan's VM is restored into its scratch directory. Returns that directory.
pub(super) fn write_restore_files(
    plan: &BootPlan,
    restore: &Restore,
    landlock: bool,
) -> io::Result<PathBuf> {
    clear_scratch(&plan.scratch)?;
    let mut kept = Vec::new();
    nofollow::open_file(&restore.device, OFlags::RDONLY)?.read_to_end(&mut kept)?;
    let [config, state] = saved::unpack(&kept, plan, landlock)?;
    write_file(&plan.scratch.join(saved::CONFIG), &config)?;
    write_file(&plan.scratch.join(saved::STATE), &state)?;
    Ok(plan.scratch.clone())
}

/// Makes the directory, or removes the files of a save from it.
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
