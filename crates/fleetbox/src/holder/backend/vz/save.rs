//! Owns the files of a saved VM. The framework's state, which has the memory, is the snapshot's memory file. The device
//! file has what the framework wants to be the same at a restore. This file must not look into the state.

use std::io::{self, Read, Write};
use std::time::{Duration, Instant};

use rustix::fs::OFlags;

use super::VzVm;
use crate::base::absent::absent_is_none;
use crate::base::error::Result;
use crate::holder::backend::contract::{SaveBarrier, SaveOutcome};
use crate::holder::backend::vmm;
use crate::model::saved::{Restore, SavePlan};
use crate::sys::nofollow;

/// A device file has a few hundred bytes.
const DEVICE_BYTES_MAX: u64 = 64 << 10;

pub(super) async fn save(
    machine: &VzVm,
    plan: &SavePlan,
    paused: bool,
    barrier: &SaveBarrier,
) -> Result<SaveOutcome> {
    let (driver, state) = (&machine.running.driver, machine.plan.scratch.join("state"));
    let since = Instant::now();
    let written = async {
        absent_is_none(nofollow::remove_file(&state))?;
        // The framework has reasons of its own to refuse, such as a locked keychain. A warm start then boots instead.
        let refused = |e| io::Error::new(io::ErrorKind::Unsupported, e);
        let hardware = driver.save(&state).await.map_err(refused)?;
        machine.copy_overlay(&plan.disk).await?;
        if !barrier.wait().await {
            return Err(io::Error::other(
                "another VM that had to be saved at the same instant could not be saved",
            ));
        }
        Ok(serde_json::to_vec(&hardware)?)
    };
    let written = written.await;
    let written = driver.set_paused(paused).await.and(written);
    let outcome = SaveOutcome { paused: if paused { Duration::ZERO } else { since.elapsed() } };
    let SavePlan { memory, device, .. } = plan.clone();
    let kept = vmm::run_blocking(move || {
        let moved = written.and_then(|hardware| {
            let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::TRUNC;
            nofollow::open_file(&device, flags)?.write_all(&hardware)?;
            vmm::sync_file(&device)?;
            nofollow::open_strange_file(&state, OFlags::RDONLY)?.sync_all()?;
            nofollow::rename(&state, &memory)
        });
        moved.and(absent_is_none(nofollow::remove_file(&state)))
    });
    kept.await.map_err(|e| vmm::save_error(&plan.vm, "VM", &plan.memory, e))?;
    Ok(outcome)
}

pub(super) async fn restore(machine: &VzVm, restore: &Restore) -> io::Result<()> {
    let device = nofollow::open_file(&restore.device, OFlags::RDONLY)?.take(DEVICE_BYTES_MAX);
    let hardware = serde_json::from_reader(io::BufReader::new(device))?;
    machine.running.driver.restore(hardware, &restore.memory).await
}
