//! Runs the steps of a start in order, and retries when a failed attempt has a fallback.
//!
//! A start *joins* a VM that is already running. A *warm start* restores a *golden snapshot*, which is a cached first
//! boot, and falls back to a *cold boot*. The *permit* is the cluster lock, which excludes other starts.

use std::sync::Arc;

use super::boot::{self, RunningVm};
use super::context::{AttemptFailure, FailedAt, Launch};
use super::permit::StartPermit;
use super::prepared::{PreparedLaunch, prepare};
use super::{additions, agent, check, existing, finish, golden, provisioned, restore};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::progress::{Progress, ProgressSink};
use crate::base::timings::StageClock;
use crate::control::client::{self, Hold};
use crate::control::message::MemberAction;
use crate::engine::answer::Launched;
use crate::engine::session;
use crate::model::record::VmRecord;
use crate::model::request::{Forking, Origin, StartRequest};
use crate::ssh::Session;
use crate::store::paths::Paths;
use crate::store::place;

/// Starts a VM: creates it if it is missing, boots it if it is stopped, joins it if it runs.
pub(crate) async fn start(
    paths: &Paths,
    request: StartRequest,
    progress: ProgressSink,
) -> Result<Launched> {
    let label_error = error_labeller(&request);
    run(Launch::new(paths, request, progress).map_err(&label_error)?).await.map_err(label_error)
}

/// Returns a function that adds the VM's name and label to an error.
pub(super) fn error_labeller(request: &StartRequest) -> impl Fn(Error) -> Error + use<> {
    let name = request.name.clone();
    let label = request.label.clone();
    move |error| error.labelled(name.as_str(), label.as_ref().unwrap_or(&name).as_str())
}

/// Runs one start to completion, either alone or as part of a cluster start.
pub(super) async fn run(mut launch: Launch) -> Result<Launched> {
    let clock = StageClock::start();
    launch.progress = clock.record(launch.progress);
    check::note_closed_ports(&launch.request, &launch.progress)?;
    existing::replace_failed(&launch).await?;
    if let Some(holder) = launch.client.find().await? {
        // New members must use the same kind of network as the running cluster.
        launch.request.network = Some(holder.network);
        // The holder is the process that runs the cluster. One from an older release cannot provide the NICs through
        // which guest agents are reached.
        launch.has_old_holder = !holder.control_nics;
    }
    launch.admit().await?;
    let started = Box::pin(retry_until_up(&mut launch)).await;
    // A new VM may have a marker file that makes the cleanup delete it if this process dies. The start was not
    // interrupted, so the marker is cleared even after a failure.
    let ended = launch.undo_log.clear_unfinished(&launch.member(), started.is_ok());
    let (record, session, hold) = started?;
    ended?;
    let detached = launch.request.detached;
    if detached {
        launch.client.act(&record.name, MemberAction::Detach).await.map_err(client::lost)?;
    }
    launch.progress.send(Progress::Ready);
    // A caller on another host takes over this login by its number.
    let login = session::numbered::add(&session)?;
    Ok(Launched { record, timings: clock.finish(), detached, login, live: Some((session, hold)) })
}

/// Tries to bring the VM up. It tries again if a joined VM stops, or if a boot can replace a failed restore.
async fn retry_until_up(launch: &mut Launch) -> Result<(VmRecord, Session, Hold)> {
    let mut failed_restore = None;
    loop {
        let AttemptFailure(error, at) = match boot_or_join(launch).await {
            Ok(running) => {
                // Only a start that has joined a running VM does not know its accelerator.
                let at = if running.accel.is_none() { FailedAt::Join } else { FailedAt::Other };
                match finish::wait(launch, running, failed_restore.as_ref()).await {
                    Ok(up) => return Ok(up),
                    Err(error) => AttemptFailure(error, at),
                }
            }
            Err(failure) => failure,
        };
        let Launch { request, client, progress, .. } = &mut *launch;
        match (at, &mut request.origin) {
            (FailedAt::Join, _) => {
                // A VM that is still running has really failed. One that has stopped can be booted by this start.
                if matches!(client.find().await, Ok(Some(it)) if it.running(&request.name).is_some())
                {
                    return Err(error);
                }
                progress
                    .note("the VM stopped while this start was waiting for it; starting it again");
            }
            // Both fallbacks change the request, so neither is taken twice.
            (at, Origin::Warm) if error.kind() == ErrorKind::SnapshotUnusable => {
                progress.note(format!("using a cold boot: {}", error.report()));
                request.origin = Origin::Boot;
                if let FailedAt::Restore(golden) = at {
                    // `finish::wait` only blames the golden snapshot if the cold boot succeeds.
                    failed_restore = Some((golden, error));
                }
            }
            // Among named snapshots, only format 1 gets here, because it cannot be fully checked in advance.
            (FailedAt::Restore(_), Origin::Snapshot(_, forking)) => {
                progress.note(restore::cold_boot_note(&error));
                *forking = Forking::Boot;
            }
            _ => return Err(error),
        }
    }
}

/// Joins the VM if it is running, and otherwise boots or restores it. Returns once its VMM is running.
async fn boot_or_join(launch: &mut Launch) -> Result<RunningVm, AttemptFailure> {
    loop {
        // `gather` may have to create a golden snapshot, which is slow. A warm start therefore takes its permit
        // afterwards, so that it blocks nobody and leaves nothing behind if it is killed.
        let is_warm = launch.request.origin == Origin::Warm
            && place::find(&launch.paths, &launch.request.name)?.is_none();
        let permit = if is_warm { None } else { Some(StartPermit::new(launch).await?) };
        let known = permit.as_ref().and_then(|permit| permit.known.clone());
        if let Some(record) = &known {
            existing::compare(launch, record)?;
            let holder = permit.as_ref().and_then(|permit| permit.holder.as_ref());
            if let Some(member) = holder.and_then(|holder| holder.running(&record.name)) {
                let joined = boot::join(launch, record.clone(), member.paused).await;
                return joined.map_err(|error| AttemptFailure(error, FailedAt::Join));
            }
            check::existing_vm(launch.sources(), record)?;
        }
        let prepared = gather(launch, known.as_ref()).await?;
        let permit = match permit {
            Some(permit) => permit,
            None => StartPermit::new(launch).await?,
        };
        // Another process may have created the VM before a warm start got its permit. In that case, start over.
        if permit.known == known {
            return boot::boot(launch, prepared, permit).await;
        }
    }
}

/// Collects everything that the boot needs: the backend, image, kernel, and the snapshot or golden snapshot.
async fn gather(launch: &mut Launch, known: Option<&VmRecord>) -> Result<PreparedLaunch> {
    agent::fit_to_holder(launch, known);
    // *Staging* locates and unpacks the caller's kernel and modules. A fork of a named snapshot uses the saved kernel,
    // so it has nothing to stage.
    let is_fork = known.is_none() && matches!(launch.request.origin, Origin::Snapshot(..));
    if !is_fork {
        let spec = known.map_or(&launch.request.spec, |record| &record.spec);
        let staged = additions::stage(launch.sources(), spec).await?;
        if let Some(warning) = &staged.warning {
            launch.progress.note(warning.clone());
        }
        let unused = spec.kernel.unused_arguments().join(" ");
        if !unused.is_empty() {
            launch.progress.note(format!(
                "a lean boot does not run the programs that read these kernel arguments: {unused}"
            ));
        }
        launch.staged = Some(staged.into());
    }
    let mut prepared = prepare(launch, known).await?;
    agent::check(launch, known, &prepared)?;
    if known.is_none()
        && !is_fork
        && launch.request.origin != Origin::Golden
        && launch.request.spec.kernel.lean
    {
        // A lean boot skips cloud-init, so a new VM needs a root disk that a full boot has already configured. With
        // `Origin::Golden`, the caller of `make_ready` only wants the key, so nothing may be booted.
        Box::pin(provisioned::provide(launch, &mut prepared)).await?;
    }
    // The second half of the staging reconciles the caller's modules with the image's, so it had to wait for the image.
    if let Some(staged) = launch.staged.take().map(Arc::unwrap_or_clone) {
        let is_cold = launch.request.origin == Origin::Boot;
        let spec = known.map_or(&launch.request.spec, |record| &record.spec);
        let staged =
            additions::fit_to_image(&launch.paths, spec, staged, &prepared.image.0, is_cold)
                .await?;
        launch.staged = Some(staged.into());
    }
    // This comes last, because the golden snapshot boots the root disk and the staged kernel from above.
    if known.is_none() && launch.request.origin == Origin::Warm {
        golden::provide(launch, &mut prepared).await?;
    }
    Ok(prepared)
}

/// Does the work that all starts with this request share, such as fetching the image, without starting the VM. Returns
/// a key that changes whenever the request would produce a different VM: with another image, VMM or kernel.
pub(crate) async fn make_ready(
    paths: &Paths,
    request: StartRequest,
    progress: ProgressSink,
) -> Result<String> {
    let mut launch = Launch::new(paths, request, progress)?;
    let prepared = gather(&mut launch, None).await?;
    golden::key(&launch, &prepared).await
}
