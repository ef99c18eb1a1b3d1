//! Owns saving a running QEMU machine: its memory to a file that other machines can map, the rest of its state, and a
//! copy of its disk. It must not end the machine, which runs on unchanged.
//!
//! ```text
//! source ══ live migration ══► receiver, whose memory is the file ──► device state
//!    │ stands still: some 50 ms
//!    └─ backup of its disk's overlay
//! ```
//!
//! The machine's own memory is not in a file, or, if the machine was restored, in a file that must not change. So a
//! second QEMU, whose memory is the new file, receives the machine as if from another host.

use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::Instant;

use rustix::fs::OFlags;
use serde_json::json;

use super::args::{self, DISK_NODE, MemoryBacking};
use super::{QemuMachine, clock, migration, start};
use crate::base::error::{Error, ErrorKind, Result};
use crate::disk::sparse;
use crate::holder::backend::contract::{Machine, SaveBarrier, SaveOutcome};
use crate::holder::backend::{NOWHERE, exit, monitor};
use crate::model::disk::{DiskPlan, ROOT};
use crate::model::plan::{Boot, BootPlan, FirmwareFiles, TpmPlan};
use crate::model::saved::{DiskSave, READIED_MEMORY, SPARE_VARIABLES, SavePlan};
use crate::sys::nofollow;

pub(super) async fn save(
    machine: &QemuMachine,
    plan: &SavePlan,
    paused: bool,
    ports: Vec<OwnedFd>,
    together: &SaveBarrier,
) -> Result<SaveOutcome> {
    let failed = |e| monitor::not_saved(&plan.vm, "VM", &plan.memory, e);
    let disks = further_disks(machine, plan).await.inspect_err(|_| together.fail())?;
    let receiver = receiver(machine, plan, &disks, ports).await.inspect_err(|_| together.fail())?;
    let saved = tokio::select! {
        saved = run(machine, &receiver, plan, &disks, paused, together) => saved,
        () = machine.monitor.wait() => Err(io::Error::other("the VM stopped")),
        () = receiver.monitor.wait() => Err(io::Error::other("the VMM that was receiving the VM's state exited")),
    };
    let killed = match saved {
        Ok(_) => None,
        Err(_) => exit::killed(&plan.vm, receiver.monitor.ended()).await,
    };
    receiver.monitor.kill().await;
    let saved = match saved {
        Ok(saved) => saved,
        Err(e) => {
            together.fail();
            go_on(machine, paused).await;
            let logs = [&machine.plan.vmm_log, &plan.vmm_log].map(|log| monitor::tail(log));
            return Err(killed.unwrap_or_else(|| failed(e).detail(logs.join("\n"))));
        }
    };
    let copies = plan.disks.iter().map(|disk| &disk.copy);
    let files: Vec<_> =
        [&plan.device, &plan.memory, &plan.disk].into_iter().chain(copies).cloned().collect();
    let finished = monitor::in_background(move || {
        clock::take_from_memory(&files[0])?;
        files.iter().try_for_each(|file| monitor::sync(file))
    });
    finished.await.map(|()| saved).map_err(failed)
}

/// Each further disk of the machine, and where to save it.
async fn further_disks(
    machine: &QemuMachine,
    plan: &SavePlan,
) -> Result<Vec<(DiskPlan, DiskSave)>> {
    let attached = machine.further.lock().await.attached.clone();
    let pair = |disk: DiskPlan| {
        let save = plan.disks.iter().find(|save| save.name == disk.placed.name)?;
        Some((disk, save.clone()))
    };
    let pairs: Option<Vec<_>> = attached.into_iter().map(pair).collect();
    pairs.filter(|pairs| pairs.len() == plan.disks.len()).ok_or_else(|| {
        Error::new(ErrorKind::Conflict, "one of the VM's disks is being attached or detached")
            .hint("if the attach or detach call was interrupted, repeat it, then save the VM")
    })
}

/// Starts a QEMU like the machine's own, with the plan's file as its memory.
async fn receiver(
    machine: &QemuMachine,
    plan: &SavePlan,
    disks: &[(DiskPlan, DiskSave)],
    ports: Vec<OwnedFd>,
) -> Result<QemuMachine> {
    let room = || -> io::Result<()> {
        let readied = nofollow::rename(&plan.memory.with_extension(READIED_MEMORY), &plan.memory);
        let flags =
            OFlags::WRONLY | readied.map_or(OFlags::CREATE | OFlags::EXCL, |()| OFlags::empty());
        let memory = nofollow::open_file(&plan.memory, flags)?;
        memory.set_len(args::memory_kib(&machine.plan) << 10)
    };
    room().map_err(|e| Error::io("make", &plan.memory, e))?;
    let spare = |(disk, save): &(DiskPlan, DiskSave)| {
        let mut spare = DiskPlan { file: save.spare.clone(), ..disk.clone() };
        spare.placed.disk.durable = false;
        spare
    };
    let tpm = machine.plan.tpm.clone().zip(plan.spare_tpm.clone());
    let mut like = BootPlan {
        disks: disks.iter().map(spare).collect(),
        tpm: tpm.map(|(tpm, state)| TpmPlan { state, ..tpm }),
        disk: plan.spare.clone(),
        console: NOWHERE.into(),
        vmm_log: plan.vmm_log.clone(),
        ephemeral: true,
        durable: false,
        restore: None,
        memory: None,
        ..machine.plan.clone()
    };
    like.hardware.gdb = false;
    // Each monitor needs a file of its own, which may belong to a user of its own. The content comes with the machine.
    if let Boot::Firmware(FirmwareFiles { variables: Some(variables), .. }) = &mut like.boot {
        let spare = plan.spare.with_extension(SPARE_VARIABLES);
        sparse::copy(&std::mem::replace(variables, spare), variables)?;
    }
    start(&like, MemoryBacking::Received(&plan.memory), ports).await
}

async fn run(
    machine: &QemuMachine,
    receiver: &QemuMachine,
    plan: &SavePlan,
    disks: &[(DiskPlan, DiskSave)],
    paused: bool,
    together: &SaveBarrier,
) -> io::Result<SaveOutcome> {
    let (source, mut events) = (&machine.qmp, machine.qmp.events());
    let still = migration::copy(source, &receiver.qmp, machine.plan.accel).await?;
    // A machine whose state was sent has released its disk. QEMU 10 can take the disk back while the machine stands
    // still. Older versions cannot, so the disk is copied completely before the machine runs on.
    let active = match source.execute_with("blockdev-set-active", &json!({ "active": true })).await
    {
        Ok(()) => true,
        Err(e) if migration::is_unknown(&e) => false,
        Err(e) => return Err(e),
    };
    let mut durable = machine.durable_disks();
    for (disk, save) in disks {
        if let Some(disk) = durable.remove(save.name.as_str()) {
            disk.copy_to(save.copy.clone()).await?;
            continue;
        }
        migration::begin_disk_copy(source, &args::slots::node_name(&disk.placed), &save.copy)
            .await?;
        migration::end_disk_copy(source, &mut events).await?;
    }
    if let Some(root) = durable.remove(ROOT) {
        root.copy_to(plan.disk.clone()).await?;
    } else {
        migration::begin_disk_copy(source, DISK_NODE, &plan.disk).await?;
        if !active {
            migration::end_disk_copy(source, &mut events).await?;
        }
    }
    if !together.wait().await {
        return Err(io::Error::other(
            "another VM that had to be saved at the same instant could not be saved",
        ));
    }
    if !paused {
        source.execute("cont").await?;
    }
    let paused = still.map(|since| since.elapsed()).unwrap_or_default();
    migration::save_device(&receiver.qmp, &plan.device).await?;
    if active && !machine.plan.durable {
        migration::end_disk_copy(source, &mut events).await?;
    }
    Ok(SaveOutcome { paused })
}

/// Copies the disk's own overlay, as it is now, to the empty overlay at `target`.
pub(super) async fn copy_disk(machine: &QemuMachine, target: &Path) -> Result<()> {
    let (qmp, mut events) = (&machine.qmp, machine.qmp.events());
    let file = target.to_owned();
    let copying = async {
        if let Some(root) = machine.durable_disks().remove(ROOT) {
            root.copy_to(file.clone()).await?;
        } else {
            migration::begin_disk_copy(qmp, DISK_NODE, target).await?;
            migration::end_disk_copy(qmp, &mut events).await?;
        }
        monitor::in_background(move || monitor::sync(&file)).await
    };
    let copied = tokio::select! {
        copied = copying => copied,
        () = machine.monitor.wait() => Err(io::Error::other("the VM stopped")),
    };
    copied.map_err(|e| monitor::not_saved(&machine.plan.vm, "disk", target, e))
}

/// Lets the machine run on as before, after a failure.
async fn go_on(machine: &QemuMachine, paused: bool) {
    let began = Instant::now();
    // A migration that is over cannot be cancelled.
    drop(machine.qmp.execute("migrate_cancel").await);
    if !paused && let Err(e) = machine.ask("cont", json!({})).await {
        log::warn!("resume a machine that was not saved: {}", e.report());
    }
    log::info!("the machine runs on {} ms after its save failed", began.elapsed().as_millis());
}
