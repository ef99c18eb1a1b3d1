//! Owns the order of a start's steps, and when they are tried again. It must not do a step's work itself.

use std::sync::Arc;

use super::boot::{self, RunningVm};
use super::context::{AttemptFailure, FailedAt, Launch};
use super::permit::StartPermit;
use super::prepared::{PreparedLaunch, prepare};
use super::{additions, check, existing, finish, golden, provisioned, restore};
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

/// Names the request's VM in an error.
pub(super) fn error_labeller(request: &StartRequest) -> impl Fn(Error) -> Error + use<> {
    let (name, label) = (request.name.clone(), request.label.clone());
    move |error| error.labelled(name.as_str(), label.as_ref().unwrap_or(&name).as_str())
}

pub(super) async fn run(mut launch: Launch) -> Result<Launched> {
    let clock = StageClock::start();
    launch.progress = clock.record(launch.progress);
    check::note_closed_ports(&launch.request, &launch.progress)?;
    existing::replace_failed(&launch).await?;
    if let Some(holder) = launch.client.find().await? {
        // New members join the network that the cluster has.
        launch.request.network = Some(holder.network);
    }
    launch.admit().await?;
    let started = Box::pin(retry_until_up(&mut launch)).await;
    let ended = launch.undo_log.clear_unfinished(&launch.member(), started.is_ok());
    let (record, session, hold) = started?;
    ended?;
    let detached = launch.request.detached;
    if detached {
        launch.client.act(&record.name, MemberAction::Detach).await.map_err(client::lost)?;
    }
    launch.progress.send(Progress::Ready);
    let login = session::numbered::add(&session)?;
    Ok(Launched { record, timings: clock.finish(), detached, login, live: Some((session, hold)) })
}

/// Makes attempts, as long as a failure leaves another way.
async fn retry_until_up(launch: &mut Launch) -> Result<(VmRecord, Session, Hold)> {
    let mut failed_restore = None;
    loop {
        let AttemptFailure(error, at) = match boot_or_join(launch).await {
            Ok(running) => {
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
                if matches!(client.find().await, Ok(Some(it)) if it.running(&request.name).is_some())
                {
                    return Err(error);
                }
                progress
                    .note("the VM stopped while this start was waiting for it; starting it again");
            }
            (at, Origin::Warm) if error.kind() == ErrorKind::SnapshotUnusable => {
                progress.note(format!("using a cold boot: {}", error.report()));
                request.origin = Origin::Boot;
                if let FailedAt::Restore(golden) = at {
                    failed_restore = Some((golden, error));
                }
            }
            (FailedAt::Restore(_), Origin::Snapshot(_, forking)) => {
                progress.note(restore::cold_boot_note(&error));
                *forking = Forking::Boot;
            }
            _ => return Err(error),
        }
    }
}

/// Returns when the VM's VMM runs.
async fn boot_or_join(launch: &mut Launch) -> Result<RunningVm, AttemptFailure> {
    loop {
        // A golden snapshot takes long to boot. So a warm start takes its permit afterwards: it holds up nobody, and leaves
        // nothing behind if it is killed.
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
        // Otherwise another process has made the VM meanwhile.
        if permit.known == known {
            return boot::boot(launch, prepared, permit).await;
        }
    }
}

/// Gets what the VM is made of: backend, image, kernel, and the snapshot or golden snapshot.
async fn gather(launch: &mut Launch, known: Option<&VmRecord>) -> Result<PreparedLaunch> {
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
    if known.is_none()
        && !is_fork
        && launch.request.origin != Origin::Golden
        && launch.request.spec.kernel.lean
    {
        Box::pin(provisioned::provide(launch, &mut prepared)).await?;
    }
    if let Some(staged) = launch.staged.take().map(Arc::unwrap_or_clone) {
        let is_cold = launch.request.origin == Origin::Boot;
        let spec = known.map_or(&launch.request.spec, |record| &record.spec);
        let staged =
            additions::fit_to_image(&launch.paths, spec, staged, &prepared.image.0, is_cold)
                .await?;
        launch.staged = Some(staged.into());
    }
    if known.is_none() && launch.request.origin == Origin::Warm {
        golden::provide(launch, &mut prepared).await?;
    }
    Ok(prepared)
}

/// Does what all starts with this request share. Returns a text that differs once the request would lead to another
/// VM: with another image, VMM or kernel.
pub(crate) async fn make_ready(
    paths: &Paths,
    request: StartRequest,
    progress: ProgressSink,
) -> Result<String> {
    let mut launch = Launch::new(paths, request, progress)?;
    let prepared = gather(&mut launch, None).await?;
    golden::key(&launch, &prepared).await
}
