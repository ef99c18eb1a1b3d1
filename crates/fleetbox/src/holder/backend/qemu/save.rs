//! Owns saving a running QEMU machine: its memory to a file that other VMs can map, the rest of its state, and a
//! copy of its disk. It must not end the VM, which runs on unchanged.
//!
//! ```text
//! source ══ live migration ══► relay ══► receiver, whose memory is the file ──► device state
//!    │ stands still briefly      └─► pages of the memory file
//!    └─ backup of its disk's overlay
//! ```
//!
//! The VM's own memory is not in a file, or, if the VM was restored, in a file that must not change. So a
//! second QEMU, whose memory is the new file, receives the VM as if from another host.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::fs::OFlags;
use serde_json::json;

use super::args::{self, DISK_NODE, MemoryBacking};
use super::migration::{self, Migration, MigrationEnds, Pace};
use super::{QemuVm, clock, early_copy, start};
use crate::base::error::{Error, ErrorKind, Result};
use crate::disk::sparse;
use crate::holder::backend::contract::{BackendVm, SaveBarrier, SaveOutcome};
use crate::holder::backend::{NO_CONSOLE, exit, vmm};
use crate::model::disk::{DiskPlan, ROOT};
use crate::model::machine::Accel;
use crate::model::plan::{Boot, BootPlan, FirmwareFiles, TpmPlan};
use crate::model::saved::{DiskSave, SPARE_VARIABLES, SavePlan};
use crate::model::spec::Arch;
use crate::store::optional;
use crate::sys::{holes, nofollow};

/// The pause between two flushes of the memory file while it is filled.
const FLUSH_INTERVAL: Duration = Duration::from_millis(200);

/// One attempt to save a VM.
struct SaveAttempt<'a> {
    machine: &'a QemuVm,
    plan: &'a SavePlan,
    paused: bool,
    barrier: &'a SaveBarrier,
    disks: Vec<(DiskPlan, DiskSave)>,
    receiver: QemuVm,
    /// Open from the start, because the kernel reports a failed write only to those who had the file open.
    memory: Arc<File>,
}

pub(super) async fn save(
    machine: &QemuVm,
    plan: &SavePlan,
    paused: bool,
    ports: Vec<OwnedFd>,
    barrier: &SaveBarrier,
) -> Result<SaveOutcome> {
    let save = SaveAttempt::new(machine, plan, paused, ports, barrier).await?;
    let copied = save.supervise(async {
        let migration = Migration::begin(save.ends(), Pace::Finish).await?;
        save.finish(migration).await
    });
    let outcome = copied.await?;
    save.make_durable().await.map(|()| outcome)
}

pub(super) async fn save_early(
    machine: &QemuVm,
    plan: &SavePlan,
    ports: Vec<OwnedFd>,
    barrier: &SaveBarrier,
) -> Result<Option<SaveOutcome>> {
    // Only an emulated guest takes seconds to prepare.
    if machine.plan.accel != Accel::Tcg {
        return Ok(None);
    }
    let save = SaveAttempt::new(machine, plan, false, ports, barrier).await?;
    let copied = save.supervise(async {
        match early_copy::begin(save.ends(), barrier).await? {
            Some(migration) => save.finish(migration).await.map(Some),
            None => Ok(None),
        }
    });
    let Some(outcome) = copied.await? else {
        log::info!("{} was not prepared in time, so its memory is copied again", plan.vm);
        optional::remove_file(&plan.memory)?;
        optional::remove_file(&plan.spare.with_extension(SPARE_VARIABLES))?;
        plan.spare_tpm.as_deref().map_or(Ok(()), optional::remove_dir)?;
        return Ok(None);
    };
    save.make_durable().await.map(|()| Some(outcome))
}

impl<'a> SaveAttempt<'a> {
    async fn new(
        machine: &'a QemuVm,
        plan: &'a SavePlan,
        paused: bool,
        ports: Vec<OwnedFd>,
        barrier: &'a SaveBarrier,
    ) -> Result<Self> {
        let disks = pair_extra_disks(machine, plan).await.inspect_err(|_| barrier.fail())?;
        let memory = create_memory_file(machine, plan).inspect_err(|_| barrier.fail())?.into();
        let receiver = start_receiver(machine, plan, &disks, ports).await;
        let receiver = receiver.inspect_err(|_| barrier.fail())?;
        Ok(Self { machine, plan, paused, barrier, disks, receiver, memory })
    }

    fn ends(&self) -> MigrationEnds<'_> {
        // On Arm, the size of a page in the stream depends on the VM.
        let has_known_pages = self.machine.plan.arch == Arch::X86_64;
        // The relay skips zero pages, so the receiver must not have written anything when it started.
        let is_blank = matches!(holes::next_part(&self.memory, 0), Ok(None));
        MigrationEnds {
            source: &self.machine.qmp,
            accel: self.machine.plan.accel,
            receiver: &self.receiver.qmp,
            memory: (has_known_pages && is_blank).then_some(&self.memory),
        }
    }

    /// Runs the copy for as long as both VMMs live, and then ends the receiver. After a failure the VM runs on.
    async fn supervise<T>(&self, copy: impl Future<Output = io::Result<T>>) -> Result<T> {
        let Self { machine, plan, receiver, .. } = self;
        let copied = tokio::select! {
            copied = copy => copied,
            () = machine.vmm.wait() => Err(io::Error::other("the VM stopped")),
            never = flush_periodically(&plan.memory) => match never {},
        };
        let killed = match copied {
            Ok(_) => None,
            Err(_) => exit::killed(&plan.vm, receiver.vmm.ended()).await,
        };
        receiver.vmm.kill().await;
        let error = match copied {
            Ok(outcome) => return Ok(outcome),
            Err(error) => error,
        };
        self.barrier.fail();
        resume_after_failure(machine, self.paused).await;
        let logs = [&machine.plan.vmm_log, &plan.vmm_log].map(|log| vmm::log_tail(log));
        Err(killed.unwrap_or_else(|| self.error(error).detail(logs.join("\n"))))
    }

    async fn finish(&self, migration: Migration<'_>) -> io::Result<SaveOutcome> {
        tokio::select! {
            saved = complete_save(self, migration) => saved,
            () = self.receiver.vmm.wait() => Err(io::Error::other("the VMM that was receiving the VM's state exited")),
        }
    }

    async fn make_durable(&self) -> Result<()> {
        let plan = self.plan;
        let copies = plan.disks.iter().map(|disk| &disk.copy);
        let files: Vec<_> = [&plan.device, &plan.disk].into_iter().chain(copies).cloned().collect();
        let memory = self.memory.clone();
        let finished = vmm::run_blocking(move || {
            clock::mark_unreliable(&files[0])?;
            memory.sync_all()?;
            files.iter().try_for_each(|file| vmm::sync_file(file))
        });
        finished.await.map_err(|e| self.error(e))
    }

    fn error(&self, error: io::Error) -> Error {
        vmm::save_error(&self.plan.vm, "VM", &self.plan.memory, error)
    }
}

/// Flushes the memory file again and again, so that little is left for the final flush, which also reports any error.
async fn flush_periodically(memory: &Path) -> ! {
    loop {
        tokio::time::sleep(FLUSH_INTERVAL).await;
        let memory = memory.to_owned();
        drop(vmm::run_blocking(move || vmm::sync_file(&memory)).await);
    }
}

/// Each extra disk of the VM, and where to save it.
async fn pair_extra_disks(machine: &QemuVm, plan: &SavePlan) -> Result<Vec<(DiskPlan, DiskSave)>> {
    let attached = machine.extra_disks.lock().await.attached.clone();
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

fn create_memory_file(machine: &QemuVm, plan: &SavePlan) -> Result<File> {
    let failed = |e| Error::io("create", &plan.memory, e);
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL;
    let memory = nofollow::open_file(&plan.memory, flags).map_err(failed)?;
    memory.set_len(args::memory_kib(&machine.plan) << 10).map_err(failed)?;
    Ok(memory)
}

/// Starts a QEMU like the VM's own, with the plan's file as its memory.
async fn start_receiver(
    machine: &QemuVm,
    plan: &SavePlan,
    disks: &[(DiskPlan, DiskSave)],
    ports: Vec<OwnedFd>,
) -> Result<QemuVm> {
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
        console: NO_CONSOLE.into(),
        vmm_log: plan.vmm_log.clone(),
        ephemeral: true,
        durable: false,
        restore: None,
        memory: None,
        ..machine.plan.clone()
    };
    like.hardware.gdb = false;
    // Each VMM needs a file of its own, which may belong to a user of its own. The content comes with the VM.
    if let Boot::Firmware(FirmwareFiles { variables: Some(variables), .. }) = &mut like.boot {
        let spare = plan.spare.with_extension(SPARE_VARIABLES);
        sparse::copy(&std::mem::replace(variables, spare), variables)?;
    }
    start(&like, MemoryBacking::Received(&plan.memory), ports).await
}

/// Completes the migration, and saves the disks and the device state.
async fn complete_save(
    save: &SaveAttempt<'_>,
    migration: Migration<'_>,
) -> io::Result<SaveOutcome> {
    let SaveAttempt { machine, plan, paused, barrier, disks, receiver, .. } = save;
    let (source, mut events) = (&machine.qmp, machine.qmp.events());
    let still = migration.finish().await?;
    // A VM whose state was sent has released its disk. QEMU 10 can take the disk back while the VM stands
    // still. Older versions cannot, so the disk is copied completely before the VM runs on.
    let active = match source.execute_with("blockdev-set-active", &json!({ "active": true })).await
    {
        Ok(()) => true,
        Err(e) if migration::is_unknown_command(&e) => false,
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
        migration::finish_disk_copy(source, &mut events).await?;
    }
    if let Some(root) = durable.remove(ROOT) {
        root.copy_to(plan.disk.clone()).await?;
    } else {
        migration::begin_disk_copy(source, DISK_NODE, &plan.disk).await?;
        if !active {
            migration::finish_disk_copy(source, &mut events).await?;
        }
    }
    if !barrier.wait().await {
        return Err(io::Error::other(
            "another VM that had to be saved at the same instant could not be saved",
        ));
    }
    if !paused {
        source.execute("cont").await?;
    }
    let paused = still.map_or_default(|since| since.elapsed());
    migration::save_device(&receiver.qmp, &plan.device).await?;
    if active && !machine.plan.durable {
        migration::finish_disk_copy(source, &mut events).await?;
    }
    Ok(SaveOutcome { paused })
}

/// Copies the disk's own overlay, as it is now, to the empty overlay at `target`.
pub(super) async fn copy_disk(machine: &QemuVm, target: &Path) -> Result<()> {
    let (qmp, mut events) = (&machine.qmp, machine.qmp.events());
    let file = target.to_owned();
    let copying = async {
        if let Some(root) = machine.durable_disks().remove(ROOT) {
            root.copy_to(file.clone()).await?;
        } else {
            migration::begin_disk_copy(qmp, DISK_NODE, target).await?;
            migration::finish_disk_copy(qmp, &mut events).await?;
        }
        vmm::run_blocking(move || vmm::sync_file(&file)).await
    };
    let copied = tokio::select! {
        copied = copying => copied,
        () = machine.vmm.wait() => Err(io::Error::other("the VM stopped")),
    };
    copied.map_err(|e| vmm::save_error(&machine.plan.vm, "disk", target, e))
}

/// Lets the VM run on as before, after a failure.
async fn resume_after_failure(machine: &QemuVm, paused: bool) {
    let began = Instant::now();
    // A migration that is over cannot be cancelled.
    drop(machine.qmp.execute("migrate_cancel").await);
    if !paused && let Err(e) = machine.execute("cont", json!({})).await {
        log::warn!("cannot resume a VM after its save failed: {}", e.report());
    }
    log::info!("the VM resumed {} ms after its save failed", began.elapsed().as_millis());
}
