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
const CLOUD_HYPERVISOR_SAVE: Duration = Duration::from_mins(3);
/// The largest state that is read; usually it has some hundred kilobytes.
const STATE_BYTES_MAX: u64 = 64 << 20;

pub(super) async fn save(
    machine: &CloudHypervisor,
    plan: &SavePlan,
    paused: bool,
    together: &SaveBarrier,
) -> Result<SaveOutcome> {
    let failed = |e| vmm::not_saved(&plan.vm, "VM", &plan.memory, e);
    let saved = tokio::select! {
        saved = stand_still(machine, plan, paused, together) => saved,
        () = machine.vmm.wait() => Err(io::Error::other("the VM stopped")),
    };
    let saved = match saved {
        Ok(saved) => saved,
        Err(e) => {
            together.fail();
            go_on(machine, paused).await;
            return Err(failed(e));
        }
    };
    let (scratch, places) = (machine.plan.scratch.clone(), plan.clone());
    let put = vmm::in_background(move || put_in_place(&scratch, &places)).await;
    put.map(|()| saved).map_err(failed)
}

async fn stand_still(
    machine: &CloudHypervisor,
    plan: &SavePlan,
    paused: bool,
    together: &SaveBarrier,
) -> io::Result<SaveOutcome> {
    let scratch = &machine.plan.scratch;
    clear(scratch)?;
    let since = Instant::now();
    if !paused {
        machine.api.put("vm.pause", None).await?;
    }
    let target = json!({ "destination_url": args::url(scratch) });
    let write = machine.api.put_within(CLOUD_HYPERVISOR_SAVE, "vm.snapshot", Some(target));
    let (from, to) = (machine.plan.disk.clone(), plan.disk.clone());
    let copy = vmm::in_background(move || sparse::copy(&from, &to));
    let (written, copied) = tokio::join!(write, copy);
    written.and(copied)?;
    log::info!("{} is written after {:?}", plan.vm, since.elapsed());
    if !together.wait().await {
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
async fn go_on(machine: &CloudHypervisor, paused: bool) {
    // A VM that was not paused refuses this, which is fine.
    if !paused && let Err(e) = machine.api.put("vm.resume", None).await {
        log::warn!("cannot resume a VM after its save failed: {e}");
    }
    if let Err(e) = clear(&machine.plan.scratch) {
        log::warn!("the files of a failed save cannot be removed: {e}");
    }
}

fn put_in_place(scratch: &Path, plan: &SavePlan) -> io::Result<()> {
    let kept =
        saved::keep(&read(&scratch.join(saved::CONFIG))?, &read(&scratch.join(saved::STATE))?)?;
    write(&plan.device, &kept)?;
    let memory = scratch.join(saved::MEMORY);
    let file = nofollow::open_strange_file(&memory, OFlags::RDWR)?;
    // A VM that was itself restored writes all of its memory.
    sparse::dig(&file)?;
    file.sync_all()?;
    vmm::sync(&plan.device)?;
    vmm::sync(&plan.disk)?;
    nofollow::rename(&memory, &plan.memory)?;
    // The VMM still runs and could have exchanged the file in its directory, but it cannot do so in the new place.
    let (taken, seen) = (plan.memory.symlink_metadata()?, file.metadata()?);
    if (taken.dev(), taken.ino()) != (seen.dev(), seen.ino()) {
        nofollow::remove_file(&plan.memory)?;
        return Err(saved::odd("a memory file that was replaced after it was written"));
    }
    clear(scratch)
}

fn read(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let file = nofollow::open_strange_file(path, OFlags::RDONLY)?;
    file.take(STATE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > STATE_BYTES_MAX {
        return Err(saved::odd("the size of a saved file"));
    }
    Ok(bytes)
}

/// Writes the files from which the plan's VM is restored into its scratch directory. Returns that directory.
pub(super) fn lay_out(plan: &BootPlan, restore: &Restore, landlock: bool) -> io::Result<PathBuf> {
    clear(&plan.scratch)?;
    let mut kept = Vec::new();
    nofollow::open_file(&restore.device, OFlags::RDONLY)?.read_to_end(&mut kept)?;
    let [config, state] = saved::come_back(&kept, plan, landlock)?;
    write(&plan.scratch.join(saved::CONFIG), &config)?;
    write(&plan.scratch.join(saved::STATE), &state)?;
    Ok(plan.scratch.clone())
}

/// Makes the directory, or removes the files of a save from it.
pub(super) fn clear(scratch: &Path) -> io::Result<()> {
    nofollow::make_dirs(scratch)?;
    for name in [saved::CONFIG, saved::STATE, saved::MEMORY] {
        absent_is_none(nofollow::remove_file(&scratch.join(name)))?;
    }
    Ok(())
}

fn write(path: &Path, bytes: &[u8]) -> io::Result<()> {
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
        assert_eq!(read(&path("state")).unwrap(), b"{}");
        std::fs::write(path("secret"), b"of the host").unwrap();
        std::os::unix::fs::symlink(path("secret"), path("link")).unwrap();
        std::fs::hard_link(path("secret"), path("second")).unwrap();
        rustix::fs::mkfifoat(rustix::fs::CWD, path("pipe"), rustix::fs::Mode::RUSR).unwrap();
        std::fs::File::create(path("large")).unwrap().set_len(STATE_BYTES_MAX + 1).unwrap();
        for name in ["link", "second", "pipe", "large", "."] {
            assert!(read(&path(name)).is_err(), "{name}");
        }
    }
}
