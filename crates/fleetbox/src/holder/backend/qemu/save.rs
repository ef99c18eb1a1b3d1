//! Saves a running QEMU VM to a snapshot: its memory to a file that *forks* (VMs restored from the snapshot) can map,
//! the state of its devices, and copies of its disks. The VM keeps running afterwards.
//!
//! The VM's memory is not in a file or, if the VM is a fork, is in a file that must not change. So the VM, the
//! *source*, is live-migrated to a second QEMU, the *receiver*, whose memory is the new file. The receiver never runs
//! the guest. It only writes out the device state, and is then killed.
//!
//! QEMU's `savevm`, or a migration straight to a file, would be simpler. But each restore would then have to read all
//! the memory at once, and forks would share none of it.
//!
//! ```text
//! source ══ live migration ══► relay ══► receiver, whose memory is the file ──► device state
//!    │ pauses briefly            └─► pages of the memory file
//!    └─ backup of its disk's overlay
//! ```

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

/// How often the memory file is synced while it is being filled.
const FLUSH_INTERVAL: Duration = Duration::from_millis(200);

/// One attempt to save a VM.
struct SaveAttempt<'a> {
    vm: &'a QemuVm,
    plan: &'a SavePlan,
    /// Whether the VM was already paused, and must stay so.
    was_paused: bool,
    /// Keeps all VMs of one snapshot paused until each of them has paused, so that they are saved at the same instant.
    barrier: &'a SaveBarrier,
    extra_disks: Vec<ExtraDiskSave>,
    receiver: QemuVm,
    /// The memory file. It is open from the start, because the kernel only reports a failed writeback to descriptors
    /// that were open at the time.
    memory: Arc<File>,
}

/// An attached extra disk, and the files for saving it.
struct ExtraDiskSave {
    disk: DiskPlan,
    files: DiskSave,
}

/// Implements [`BackendVm::save`].
pub(super) async fn save(
    vm: &QemuVm,
    plan: &SavePlan,
    was_paused: bool,
    ports: Vec<OwnedFd>,
    barrier: &SaveBarrier,
) -> Result<SaveOutcome> {
    let attempt = SaveAttempt::new(vm, plan, was_paused, ports, barrier).await?;
    let copy = attempt.supervise(async {
        let migration = Migration::begin(attempt.ends(), Pace::Finish).await?;
        attempt.finish(migration).await
    });
    let outcome = copy.await?;
    attempt.make_durable().await?;
    Ok(outcome)
}

/// Implements [`BackendVm::save_early`].
pub(super) async fn save_early(
    vm: &QemuVm,
    plan: &SavePlan,
    ports: Vec<OwnedFd>,
    barrier: &SaveBarrier,
) -> Result<Option<SaveOutcome>> {
    // This copy overlaps the guest's *preparation*, the start of the helper program that later gives a fork its
    // identity. Only an emulated guest takes seconds for that, so the others would gain nothing.
    if vm.plan.accel != Accel::Tcg {
        return Ok(None);
    }

    // Only a running VM is saved early, so `was_paused` is false.
    let attempt = SaveAttempt::new(vm, plan, false, ports, barrier).await?;
    let copy = attempt.supervise(async {
        match early_copy::begin(attempt.ends(), barrier).await? {
            Some(migration) => attempt.finish(migration).await.map(Some),
            None => Ok(None),
        }
    });
    let Some(outcome) = copy.await? else {
        log::info!("{} was not prepared in time, so its memory is copied again", plan.vm);
        // The ordinary save that follows creates these again.
        optional::remove_file(&plan.memory)?;
        optional::remove_file(&plan.spare.with_extension(SPARE_VARIABLES))?;
        if let Some(spare_tpm) = &plan.spare_tpm {
            optional::remove_dir(spare_tpm)?;
        }
        return Ok(None);
    };
    attempt.make_durable().await?;
    Ok(Some(outcome))
}

impl<'a> SaveAttempt<'a> {
    /// Creates the memory file and starts the receiver. A failure releases the other VMs from the barrier.
    async fn new(
        vm: &'a QemuVm,
        plan: &'a SavePlan,
        was_paused: bool,
        ports: Vec<OwnedFd>,
        barrier: &'a SaveBarrier,
    ) -> Result<Self> {
        let extra_disks = pair_extra_disks(vm, plan).await.inspect_err(|_| barrier.fail())?;
        let memory = create_memory_file(vm, plan).inspect_err(|_| barrier.fail())?.into();
        let receiver = start_receiver(vm, plan, &extra_disks, ports).await;
        let receiver = receiver.inspect_err(|_| barrier.fail())?;
        Ok(Self { vm, plan, was_paused, barrier, extra_disks, receiver, memory })
    }

    fn ends(&self) -> MigrationEnds<'_> {
        // The relay, which writes the pages straight to the memory file, assumes pages of 4 KiB, but on Arm their size
        // in the stream depends on the VM.
        let has_known_page_size = self.vm.plan.arch == Arch::X86_64;
        // The relay skips zero pages, so the receiver must not have written to the file when it started.
        let is_file_blank = matches!(holes::next_data_range(&self.memory, 0), Ok(None));
        let can_relay = has_known_page_size && is_file_blank;
        MigrationEnds {
            source: &self.vm.qmp,
            accel: self.vm.plan.accel,
            receiver: &self.receiver.qmp,
            memory: can_relay.then_some(&self.memory),
        }
    }

    /// Runs `copy` until it ends or the VM does, and then kills the receiver. After a failure, this resumes the VM.
    async fn supervise<T>(&self, copy: impl Future<Output = io::Result<T>>) -> Result<T> {
        let Self { vm, plan, receiver, .. } = self;
        let copied = tokio::select! {
            copied = copy => copied,
            () = vm.vmm.wait() => Err(io::Error::other("the VM stopped")),
            never = flush_periodically(&plan.memory) => match never {},
        };

        // If the receiver was killed from outside, that is the real cause. Find out before killing it here.
        let external_kill = match copied {
            Ok(_) => None,
            Err(_) => exit::killed(&plan.vm, receiver.vmm.ended()).await,
        };
        receiver.vmm.kill().await;
        let cause = match copied {
            Ok(outcome) => return Ok(outcome),
            Err(cause) => cause,
        };

        self.barrier.fail();
        resume_after_failure(vm, self.was_paused).await;
        let logs = [&vm.plan.vmm_log, &plan.vmm_log].map(|log| vmm::log_tail(log));
        Err(external_kill.unwrap_or_else(|| self.error(cause).detail(logs.join("\n"))))
    }

    /// Runs [`complete_save`], and fails early if the receiver exits.
    async fn finish(&self, migration: Migration<'_>) -> io::Result<SaveOutcome> {
        tokio::select! {
            saved = complete_save(self, migration) => saved,
            () = self.receiver.vmm.wait() => Err(io::Error::other("the VMM that was receiving the VM's state exited")),
        }
    }

    /// Syncs all of the snapshot's files. Before that, it marks the KVM clock in the device state as unreliable: the
    /// receiver never ran the guest, so it has saved a wrong time, and forks must compute theirs from the guest's
    /// memory.
    async fn make_durable(&self) -> Result<()> {
        let device_state = self.plan.device.clone();
        let mut disk_copies = vec![self.plan.disk.clone()];
        disk_copies.extend(self.plan.disks.iter().map(|disk| disk.copy.clone()));
        let memory = self.memory.clone();

        let synced = vmm::run_blocking(move || {
            clock::mark_unreliable(&device_state)?;
            memory.sync_all()?;
            vmm::sync_file(&device_state)?;
            disk_copies.iter().try_for_each(|file| vmm::sync_file(file))
        });
        synced.await.map_err(|e| self.error(e))
    }

    fn error(&self, cause: io::Error) -> Error {
        vmm::save_error(&self.plan.vm, "VM", &self.plan.memory, cause)
    }
}

/// Keeps syncing the memory file, so that little is left for the final sync. Errors are ignored here, because the final
/// sync reports them.
async fn flush_periodically(memory: &Path) -> ! {
    loop {
        tokio::time::sleep(FLUSH_INTERVAL).await;
        let memory = memory.to_owned();
        drop(vmm::run_blocking(move || vmm::sync_file(&memory)).await);
    }
}

/// Finds the plan's files for each attached extra disk. Fails unless the plan lists exactly the disks that are
/// attached.
async fn pair_extra_disks(vm: &QemuVm, plan: &SavePlan) -> Result<Vec<ExtraDiskSave>> {
    let mismatch = || {
        Error::new(ErrorKind::Conflict, "one of the VM's disks is being attached or detached")
            .hint("if the attach or detach call was interrupted, repeat it, then save the VM")
    };
    let attached = vm.extra_disks.lock().await.attached.clone();
    if attached.len() != plan.disks.len() {
        return Err(mismatch());
    }

    let mut pairs = Vec::new();
    for disk in attached {
        let Some(files) = plan.disks.iter().find(|files| files.name == disk.placed.name) else {
            return Err(mismatch());
        };
        pairs.push(ExtraDiskSave { disk, files: files.clone() });
    }
    Ok(pairs)
}

/// Creates the memory file as one hole of the size of the guest's memory.
fn create_memory_file(vm: &QemuVm, plan: &SavePlan) -> Result<File> {
    let failed = |e| Error::io("create", &plan.memory, e);
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL;
    let memory = nofollow::open_file(&plan.memory, flags).map_err(failed)?;
    memory.set_len(args::memory_kib(&vm.plan) << 10).map_err(failed)?;
    Ok(memory)
}

/// Starts the receiver, with the plan's memory file as its memory.
///
/// A migration needs the same devices on both sides, but the source is still using its own files. So the receiver gets
/// a *spare* for each writable file: a throwaway disk or directory from the plan.
async fn start_receiver(
    vm: &QemuVm,
    plan: &SavePlan,
    extra_disks: &[ExtraDiskSave],
    ports: Vec<OwnedFd>,
) -> Result<QemuVm> {
    let mut spare_disks = Vec::new();
    for ExtraDiskSave { disk, files } in extra_disks {
        let mut spare = DiskPlan { file: files.spare.clone(), ..disk.clone() };
        spare.placed.disk.durable = false;
        spare_disks.push(spare);
    }
    let spare_tpm = match (&vm.plan.tpm, &plan.spare_tpm) {
        (Some(tpm), Some(state)) => Some(TpmPlan { state: state.clone(), ..tpm.clone() }),
        _ => None,
    };

    // The receiver never runs the guest, so it needs no console, no gdb stub and no server for a durable disk.
    let mut receiver_plan = BootPlan {
        disks: spare_disks,
        tpm: spare_tpm,
        disk: plan.spare.clone(),
        console: NO_CONSOLE.into(),
        vmm_log: plan.vmm_log.clone(),
        ephemeral: true,
        durable: false,
        restore: None,
        memory: None,
        ..vm.plan.clone()
    };
    receiver_plan.hardware.gdb = false;
    // The two VMMs may run as different users, so each needs its own file for the firmware's variables. Their current
    // values arrive with the migration.
    if let Boot::Firmware(FirmwareFiles { variables: Some(variables), .. }) =
        &mut receiver_plan.boot
    {
        let spare = plan.spare.with_extension(SPARE_VARIABLES);
        sparse::copy(variables, &spare)?;
        *variables = spare;
    }
    start(&receiver_plan, MemoryBacking::Received(&plan.memory), ports).await
}

/// Completes the migration, copies the disks, resumes the guest, and writes the device state.
///
/// The disks must be copied as they were at the instant when the migration paused the guest. Everything that can wait
/// until the guest has resumed does so, to keep the pause short.
async fn complete_save(
    attempt: &SaveAttempt<'_>,
    migration: Migration<'_>,
) -> io::Result<SaveOutcome> {
    let SaveAttempt { vm, plan, was_paused, barrier, extra_disks, receiver, .. } = attempt;
    let source = &vm.qmp;
    // Subscribe before any disk copy begins, so that the event for its end cannot be missed.
    let mut events = source.events();
    let paused_at = migration.finish().await?;

    // After a migration, QEMU has released its disks for the destination's sake. QEMU 10 can take them back while the
    // guest is paused, so the copy of the root disk can continue after it resumes. Older versions cannot, and must
    // finish the copy during the pause.
    let activated = source.execute_with("blockdev-set-active", &json!({ "active": true })).await;
    let can_copy_while_running = match activated {
        Ok(()) => true,
        Err(e) if migration::is_unknown_command(&e) => false,
        Err(e) => return Err(e),
    };

    // This process serves the durable disks (those that lose unflushed writes in a power cut), so it copies them
    // itself. QEMU copies the others one at a time, because all its copies use the same job ID. So only the last one,
    // the root disk, can outlast the pause. Its copy still shows the disk as it was when the job began.
    let mut durable = vm.durable_disks();
    for ExtraDiskSave { disk, files } in extra_disks {
        if let Some(served) = durable.remove(files.name.as_str()) {
            served.copy_to(files.copy.clone()).await?;
        } else {
            let node = args::slots::node_name(&disk.placed);
            migration::begin_disk_copy(source, &node, &files.copy).await?;
            migration::finish_disk_copy(source, &mut events).await?;
        }
    }
    if let Some(root) = durable.remove(ROOT) {
        root.copy_to(plan.disk.clone()).await?;
    } else {
        migration::begin_disk_copy(source, DISK_NODE, &plan.disk).await?;
        if !can_copy_while_running {
            migration::finish_disk_copy(source, &mut events).await?;
        }
    }

    // Stay paused until the snapshot's other VMs have got this far, so that all are saved at the same instant.
    if !barrier.wait().await {
        return Err(io::Error::other(
            "another VM that had to be saved at the same instant could not be saved",
        ));
    }
    if !was_paused {
        source.execute("cont").await?;
    }
    let pause_duration = paused_at.map_or_default(|instant| instant.elapsed());

    migration::save_device(&receiver.qmp, &plan.device).await?;
    if can_copy_while_running && !vm.plan.durable {
        migration::finish_disk_copy(source, &mut events).await?;
    }
    Ok(SaveOutcome { paused: pause_duration })
}

/// Implements [`BackendVm::copy_disk`].
pub(super) async fn copy_disk(vm: &QemuVm, target: &Path) -> Result<()> {
    let mut events = vm.qmp.events();
    let owned_target = target.to_owned();
    let copy = async {
        if let Some(root) = vm.durable_disks().remove(ROOT) {
            root.copy_to(owned_target.clone()).await?;
        } else {
            migration::begin_disk_copy(&vm.qmp, DISK_NODE, target).await?;
            migration::finish_disk_copy(&vm.qmp, &mut events).await?;
        }
        vmm::run_blocking(move || vmm::sync_file(&owned_target)).await
    };
    let copied = tokio::select! {
        copied = copy => copied,
        () = vm.vmm.wait() => Err(io::Error::other("the VM stopped")),
    };
    copied.map_err(|e| vmm::save_error(&vm.plan.vm, "disk", target, e))
}

/// Returns the VM to the state that it had before a failed save.
async fn resume_after_failure(vm: &QemuVm, was_paused: bool) {
    let began = Instant::now();
    // The migration may be over already, in which case there is nothing to cancel.
    drop(vm.qmp.execute("migrate_cancel").await);
    if !was_paused && let Err(e) = vm.execute("cont", json!({})).await {
        log::warn!("cannot resume a VM after its save failed: {}", e.report());
    }
    log::info!("the VM resumed {} ms after its save failed", began.elapsed().as_millis());
}
