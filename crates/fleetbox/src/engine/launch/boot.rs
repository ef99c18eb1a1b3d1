//! The part of a start that runs under the cluster lock: joining a running VM, or creating and booting one.
//!
//! It ends once the VMM is running. The long wait for the guest happens in `finish`, without the lock.
//!
//! The *holder* is the process that runs a cluster's VMMs. A *hold* is an open connection to it, which keeps the holder
//! and one VM running. The *permit* is this start's share of the cluster lock, plus its turn among its *siblings*, the
//! members that the same call starts.

use std::time::{Duration, Instant};

use super::context::{AttemptFailure, FailedAt, Launch};
use super::permit::StartPermit;
use super::plan::PlannedStart;
use super::prepared::qemu_workaround;
use super::prepared::{PreparedLaunch, key_kind_for};
use super::{additions, create, existing, fallback, fixtures, host_nic, ready, restore, spawn};
use crate::base::error::{ErrorKind, Result};
use crate::base::progress::Stage;
use crate::control::client::{self, Client, Hold};
use crate::control::message::MemberAction;
use crate::engine::choose::threads;
use crate::model::machine::{Accel, Backend, NetworkKind};
use crate::model::plan::BootPlan;
use crate::model::record::VmRecord;
use crate::model::request::{Origin, StartRequest};
use crate::model::saved::Restore;
use crate::model::spec::Name;
use crate::ssh::keys::KeyKind;
use crate::store::paths::ClusterPaths;
use crate::store::{lock, optional};
use crate::sys::hypervisor;

/// How long a holder without VMs may take to exit: usually it takes well under a second.
const HOLDER_EXIT_TIMEOUT: Duration = Duration::from_secs(5);

/// A VM whose VMM is running. Its guest may still be booting.
pub(super) struct RunningVm {
    pub record: VmRecord,
    pub hold: Hold,
    /// The accelerator in use, or `None` if this start joined a running VM.
    pub accel: Option<Accel>,
    /// Whether the VM was restored from a snapshot instead of booted.
    pub restored: bool,
}

/// Takes a hold on a running VM, and resumes it if it is paused.
pub(super) async fn join(launch: &Launch, record: VmRecord, paused: bool) -> Result<RunningVm> {
    let Launch { request, client, .. } = launch;
    fallback::check_accel(request, record.backend, record.spec.arch)?;
    let hold = client.hold(Some(&request.name)).await?;
    route_to_host(request, &record, client).await?;
    if let Some(sent) = &request.sent {
        // A remote caller's guests reach its ports through listeners in this process.
        client.lend(&request.name, &sent.ports).await?;
    }
    // A paused guest would never answer.
    if paused {
        client.act(&request.name, MemberAction::Resume).await?;
    }
    launch.progress.begin(Stage::Ssh);
    Ok(RunningVm { record, hold, accel: None, restored: false })
}

/// Boots the VM, creating it first if necessary. The permit is held throughout, so a concurrent start of the same VM
/// finds it running.
pub(super) async fn boot(
    launch: &Launch,
    prepared: PreparedLaunch,
    mut permit: StartPermit,
) -> Result<RunningVm, AttemptFailure> {
    let Launch { request, cluster, client, .. } = launch;
    let is_new = permit.known.is_none();
    let holder_was_running = permit.holder.is_some();
    launch.progress.begin(Stage::Prepare);
    let booted = async {
        // `biased` polls the holder's future first, so that its process starts up while the files are written.
        let network = prepared.start.choice.network;
        let held = hold_or_spawn(cluster, client, &request.name, holder_was_running, network);
        let made = write_files(launch, &prepared, permit.known.take());
        let (held, made) = tokio::join!(biased; held, made);
        let (mut record, restore) = made?;
        let mut hold = held?;
        // The next sibling will now find the holder and this member's record, so it can proceed while this VM boots.
        permit.release_turn();
        route_to_host(request, &record, client).await?;
        let restored = restore.is_some();
        let (accel, backend) =
            boot_until_alive(launch, &mut hold, &record, prepared.start.clone(), restore).await?;
        // Record the backend that actually runs the VM, because its capabilities and snapshots depend on it.
        if record.backend != backend {
            record.backend = backend;
            record.write(&launch.member())?;
        }
        Ok(RunningVm { record, hold, accel: Some(accel), restored })
    };
    let mut booted = booted.await;
    if let Err(AttemptFailure(error, at)) = &mut booted {
        if is_new {
            // The VM never ran. Remove it, so that the next attempt can use different options.
            optional::remove_dir_atomically(launch.member().dir())?;
        }
        // Tell the retry loop if a boot may replace the failed restore. It may for a warm start, which only restores a
        // cached first boot to save time, and for a snapshot in the old format 1, whose compatibility cannot be fully
        // checked in advance. With `saved.boots`, the attempt was already a boot from the saved disks.
        if error.kind() == ErrorKind::SnapshotUnusable
            && let Some(saved) = prepared.saved.filter(|saved| !saved.boots)
            && (request.origin == Origin::Warm || saved.is_format_1)
        {
            *at = FailedAt::Restore(saved.paths);
        }
        wait_for_holder_exit(cluster, holder_was_running).await;
    }
    booted
}

/// Creates a new VM's files, or refreshes an existing VM's kernel and fixtures from the caller's files.
async fn write_files(
    launch: &Launch,
    PreparedLaunch { image, start, saved, .. }: &PreparedLaunch,
    known: Option<VmRecord>,
) -> Result<(VmRecord, Option<Restore>)> {
    let spec = known.as_ref().map_or(&launch.request.spec, |record| &record.spec);
    if !spec.fixtures.is_empty() {
        launch.progress.begin(Stage::Pack);
    }
    if let Some(record) = known {
        if existing::was_never_up(&launch.member()) {
            launch.undo_log.note_retry();
        }
        optional::remove_file(&launch.member().first_boot_failed())?;
        let Launch { cluster, siblings, .. } = launch;
        if !launch.sources().has_all(&record.spec) {
            launch.progress.note(
                "the VM keeps its current fixtures and kernel; specify them again to upload new \
                copies",
            );
            return Ok((record, None));
        }
        additions::renew(launch.sources(), cluster, &record).await?;
        fixtures::renew((launch.sources(), &siblings.packed), cluster, &record).await?;
        return Ok((record, None));
    }
    // A saved guest already trusts fleetbox's login key of one type, so a VM that is created from it keeps that type.
    let keys = match saved {
        Some(saved) => KeyKind::of(&saved.member.record.host_key),
        None => key_kind_for(image, spec),
    };
    let from = create::VmSource { image: &image.0, keys, saved: saved.as_ref() };
    create::create(launch, &start.choice, from).await
}

/// Lets the host reach the VM directly, if the caller asks for that.
async fn route_to_host(request: &StartRequest, record: &VmRecord, client: &Client) -> Result<()> {
    // On a Mac, the route is a NIC that the VM gets at its creation, so it is only checked. Elsewhere the holder adds
    // one.
    if host_nic::is_requested(request, record.backend) {
        host_nic::check(request, Some(record))
    } else if request.host_routable {
        client.route_to_host().await
    } else {
        Ok(())
    }
}

/// Waits for the exit of a holder that was only spawned for the failed VM, because the cluster directory must not be
/// removed while it runs. A holder that was already running has other members and stays.
async fn wait_for_holder_exit(cluster: &ClusterPaths, was_running: bool) {
    if !was_running {
        // The holder keeps this lock until it exits. After a timeout, its parent process (the warden) cleans up
        // instead.
        let _ =
            tokio::time::timeout(HOLDER_EXIT_TIMEOUT, lock::lock(&cluster.holder_lock(), || ()))
                .await;
    }
}

/// Takes a hold for the VM. Spawns a holder if there was none, or if it has exited since the permit was taken.
async fn hold_or_spawn(
    cluster: &ClusterPaths,
    client: &Client,
    vm: &Name,
    was_running: bool,
    network: NetworkKind,
) -> Result<Hold> {
    if was_running {
        match client.hold(Some(vm)).await {
            Err(e) if matches!(e.kind(), ErrorKind::NotRunning | ErrorKind::HolderDied) => {}
            held => return held,
        }
    }
    // The connection that started the holder keeps it alive only until the VM has a hold of its own.
    let _holder = spawn::holder(cluster, network).await?;
    client.hold(Some(vm)).await.map_err(client::lost)
}

/// Boots or restores the VM, and returns the accelerator and backend that run it.
///
/// If the VMM fails to start, the next backend is tried. If the guest writes nothing on the hypervisor, it is booted again under
/// emulation, where [`fallback`] allows that. The user is told about either fallback.
async fn boot_until_alive(
    launch: &Launch,
    hold: &mut Hold,
    record: &VmRecord,
    mut start: PlannedStart,
    restore: Option<Restore>,
) -> Result<(Accel, Backend), AttemptFailure> {
    let Launch { paths, client, progress, memory, .. } = launch;
    let restored = restore.is_some();
    let mut restore = restore.map(Box::new);
    loop {
        let mut plan =
            BootPlan { restore: restore.take(), ..start.plan(record, &launch.member())? };
        if let Some(granted) = memory {
            granted.apply_to(&mut plan);
        }
        // Some QEMU versions crash an emulated guest unless all its vCPUs share one thread.
        threads::limit(&mut plan).await;
        // Log the boot first, since this future may be dropped while the request is in flight.
        launch.undo_log.note_booting();
        let began = Instant::now();
        let accel = plan.accel;
        let backend = plan.backend;
        let console = plan.console.clone();
        if restored {
            progress.begin(Stage::Restore);
        }
        match client.boot(plan).await {
            Ok(()) => {}
            // No other backend could restore this snapshot.
            Err(error) if restored => return Err(restore::classify_error(error).into()),
            Err(error) => {
                let next = start.fall_back(paths, &record.spec, error, progress).await;
                start = next.map_err(|error| AttemptFailure(error, FailedAt::Vmm))?;
                continue;
            }
        }
        if let Some(granted) = memory {
            // Other starts need the holder's PID to measure how much of this memory reservation is already in use.
            granted.record_holder(hold)?;
        }
        progress.begin(if restored { Stage::Ssh } else { Stage::Firmware });
        // Silence is only worth detecting here if the guest can be booted again under emulation. Otherwise it gets its
        // whole boot timeout, and then fails with `BootCause::Silent`. A restored guest has already answered the
        // holder.
        let emulated = if restored { None } else { start.emulated(&record.spec) };
        let Some(emulated) = emulated else { return Ok((accel, backend)) };
        if !ready::is_silent(hold, &console).await? {
            return Ok((accel, backend));
        }
        progress.note(format!(
            "the guest made no progress on {} for {} s: trying again with emulation",
            hypervisor::NAME,
            began.elapsed().as_secs()
        ));
        client.act(&record.name, MemberAction::POWER_CUT).await?;
        start = emulated;
        // Which QEMU bugs must be avoided depends on the accelerator, which has just changed.
        start.workaround =
            qemu_workaround(launch, &start.choice, &record.spec, start.image_kernel()).await;
    }
}
