//! Owns the part of a start that only one caller may do at a time: joining a VM that runs, or making and booting it
//! until its VMM runs. It must not wait for the guest.

use std::time::{Duration, Instant};

use super::context::{AttemptFailure, FailedAt, Launch};
use super::permit::StartPermit;
use super::plan::PlannedStart;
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

/// How long a holder without VMs may take to exit: usually it takes well under a second.
const HOLDER_EXIT_TIMEOUT: Duration = Duration::from_secs(5);

/// A VM whose VMM runs.
pub(super) struct RunningVm {
    pub record: VmRecord,
    pub hold: Hold,
    /// How the VMM runs the guest; `None` if this call did not start the VM.
    pub accel: Option<Accel>,
    /// Whether the VM was restored from a snapshot instead of booted.
    pub restored: bool,
}

/// Takes a hold on a VM that runs.
pub(super) async fn join(launch: &Launch, record: VmRecord, paused: bool) -> Result<RunningVm> {
    let Launch { request, client, .. } = launch;
    fallback::check_accel(request, record.backend, record.spec.arch)?;
    let hold = client.hold(Some(&request.name)).await?;
    route_to_host(request, &record, client).await?;
    if let Some(sent) = &request.sent {
        client.lend(&request.name, &sent.ports).await?;
    }
    // A paused guest would never answer.
    if paused {
        client.act(&request.name, MemberAction::Resume).await?;
    }
    launch.progress.begin(Stage::Ssh);
    Ok(RunningVm { record, hold, accel: None, restored: false })
}

/// Boots the VM, and makes it first if it does not exist. Afterwards another start of the same name finds it running.
pub(super) async fn boot(
    launch: &Launch,
    prepared: PreparedLaunch,
    mut permit: StartPermit,
) -> Result<RunningVm, AttemptFailure> {
    let Launch { request, cluster, client, .. } = launch;
    let (is_new, holder_was_running) = (permit.known.is_none(), permit.holder.is_some());
    launch.progress.begin(Stage::Prepare);
    let booted = async {
        // The holder starts while the files are written.
        let network = prepared.start.choice.network;
        let held = hold_or_spawn(cluster, client, &request.name, (holder_was_running, network));
        let made = write_files(launch, &prepared, permit.known.take());
        let (held, made) = tokio::join!(biased; held, made);
        let ((mut record, restore), mut hold) = (made?, held?);
        // The holder lives and the member exists, so the caller's next start finds both.
        permit.release_turn();
        route_to_host(request, &record, client).await?;
        let restored = restore.is_some();
        let (accel, backend) =
            boot_until_alive(launch, &mut hold, &record, prepared.start.clone(), restore).await?;
        // The record names the backend that runs the VM now: the VM's capabilities and its snapshots depend on it.
        if std::mem::replace(&mut record.backend, backend) != backend {
            record.write(&launch.member())?;
        }
        Ok(RunningVm { record, hold, accel: Some(accel), restored })
    };
    let mut booted = booted.await;
    if let Err(AttemptFailure(error, at)) = &mut booted {
        if is_new {
            // The VM never ran. It is removed, so that a second try may have other options.
            optional::remove_whole_dir(launch.member().dir())?;
        }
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

/// Makes a new VM, or renews what an existing one reads from the caller at each boot.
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
        optional::remove_file(&launch.member().never_up())?;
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
    let keys = match saved {
        Some(saved) => KeyKind::of(&saved.member.record.host_key),
        None => key_kind_for(image, spec),
    };
    let from = create::VmSource { image: &image.0, keys, saved: saved.as_ref() };
    create::create(launch, &start.choice, from).await
}

/// Lets the host reach the VM directly, if the caller asks for that.
async fn route_to_host(request: &StartRequest, record: &VmRecord, client: &Client) -> Result<()> {
    if host_nic::is_requested(request, record.backend) {
        host_nic::check(request, Some(record))
    } else if request.host_routable {
        client.route_to_host().await
    } else {
        Ok(())
    }
}

/// Waits for the end of a holder that was started only for a VM that failed to start: its directory must not be removed
/// while it lives. A holder that lived before has other members and goes on.
async fn wait_for_holder_exit(cluster: &ClusterPaths, was_running: bool) {
    if !was_running {
        // If this takes longer, the holder's warden cleans up.
        let _ =
            tokio::time::timeout(HOLDER_EXIT_TIMEOUT, lock::lock(&cluster.holder_lock(), || ()))
                .await;
    }
}

/// Takes a hold on the living holder. If that holder has ended meanwhile, a new one is started.
async fn hold_or_spawn(
    cluster: &ClusterPaths,
    client: &Client,
    vm: &Name,
    (alive, network): (bool, NetworkKind),
) -> Result<Hold> {
    if alive {
        match client.hold(Some(vm)).await {
            Err(e) if matches!(e.kind(), ErrorKind::NotRunning | ErrorKind::HolderDied) => {}
            held => return held,
        }
    }
    // The connection that started the holder keeps it alive only until the VM has a hold of its own.
    let _holder = spawn::holder(cluster, network).await?;
    client.hold(Some(vm)).await.map_err(client::lost)
}

/// Boots or restores the VM, and returns how the VMM runs the guest, and which backend's VMM it is. A
/// VMM that cannot start gives way to the next backend. A booting guest that writes nothing on KVM is booted again with
/// emulation, where [`fallback`] allows that. A note says so.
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
        threads::limit(&mut plan).await;
        launch.undo_log.note_booting();
        let began = Instant::now();
        let (accel, backend, console) = (plan.accel, plan.backend, plan.console.clone());
        if restored {
            progress.begin(Stage::Restore);
        }
        match client.boot(plan).await {
            Ok(()) => {}
            Err(error) if restored => return Err(restore::classify_error(error).into()),
            Err(error) => {
                let next = start.fall_back(paths, &record.spec, error, progress).await;
                start = next.map_err(|error| AttemptFailure(error, FailedAt::Vmm))?;
                continue;
            }
        }
        memory.as_ref().map_or(Ok(()), |granted| granted.runs_under(hold))?;
        progress.begin(if restored { Stage::Ssh } else { Stage::Firmware });
        // Without a second attempt, a silent guest gets its whole boot timeout and then fails with `BootCause::Silent`.
        let emulated = if restored { None } else { start.emulated(&record.spec) };
        let Some(emulated) = emulated else { return Ok((accel, backend)) };
        if !ready::is_silent(hold, &console).await? {
            return Ok((accel, backend));
        }
        progress.note(format!(
            "the guest made no progress on KVM for {} s: trying again with emulation",
            began.elapsed().as_secs()
        ));
        client.act(&record.name, MemberAction::POWER_CUT).await?;
        start = emulated;
    }
}
