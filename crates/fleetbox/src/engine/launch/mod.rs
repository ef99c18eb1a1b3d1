//! Owns the way from a request to a running VM, as a list of named steps: spec, prepared files,
//! holder, boot, ready. It must not do a step's work itself.

mod additions;
pub(crate) mod admission;
mod boot;
pub(crate) mod cluster;
mod create;
mod destroy;
mod existing;
mod fixtures;
mod golden;
mod host_card;
mod permit;
mod plan;
mod prepared;
pub(crate) mod probe;
mod ready;
mod request;
mod restore;
mod revert;
mod spawn;
mod user_data;

pub(crate) use self::additions::make_disk;
use self::boot::{RunningMachine, boot_or_join};
pub(crate) use self::destroy::destroy;
pub(crate) use self::fixtures::Packed;
pub(crate) use self::golden::settle;
use self::permit::StartPermit;
use self::prepared::{Prepared, prepare};
pub(crate) use self::request::{Forking, Origin, SpecOptions, StartRequest, Trail};
pub(crate) use self::revert::revert;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::progress::Progress;
use crate::base::timings::Timings;
use crate::control::client::{self, Client, Hold};
use crate::control::message::MemberAction;
use crate::engine::session;
use crate::model::record::VmRecord;
use crate::ssh::Session;
use crate::store::paths::{ClusterPaths, Paths};
use crate::store::place;
use crate::store::whole::write_atomic;

/// A VM that runs and answers.
pub(crate) struct Launched {
    pub record: VmRecord,
    pub cluster: ClusterPaths,
    pub client: Client,
    pub session: Session,
    pub hold: Hold,
    pub timings: Timings,
    pub detached: bool,
}

/// Starts a VM: creates it if it is missing, boots it if it is stopped, joins it if it runs.
pub(crate) async fn start(request: StartRequest) -> Result<Launched> {
    let name = request.name.clone();
    let label = request.label.clone().unwrap_or_else(|| name.clone());
    // The box keeps the futures of all callers small.
    Box::pin(run(request)).await.map_err(|e| e.labelled(name.as_str(), label.as_str()))
}

/// Does what all starts with this request share: it gets the image, and makes the golden machine for a warm start.
pub(crate) async fn make_ready(request: &StartRequest) -> Result<()> {
    Box::pin(prepare(&checked_root(request)?, request, None)).await.map(drop)
}

/// A text that differs once the request would lead to another machine: with another image, monitor or kernel.
pub(crate) async fn machine_key(request: StartRequest) -> Result<String> {
    let (paths, request) =
        (checked_root(&request)?, StartRequest { origin: Origin::Golden, ..request });
    let Prepared { start, image, .. } = Box::pin(prepare(&paths, &request, None)).await?;
    golden::key(&paths, &request, &start, &image).await
}

fn checked_root(request: &StartRequest) -> Result<Paths> {
    let paths = Paths::from_env()?;
    request.check(&paths)?;
    paths.prepare_root().map(|()| paths)
}

async fn run(mut request: StartRequest) -> Result<Launched> {
    let mut timings = Timings::start();
    request.progress = timings.record(request.progress);
    let paths = Paths::from_env()?;
    request.check(&paths)?;
    let cluster = place::cluster_for(&paths, &request.name, request.cluster.as_ref())?;
    paths.prepare_root()?;
    if request.origin != Origin::Golden {
        request.note_closed_ports()?;
    }
    existing::replace_failed(&paths.cluster(&cluster), &request).await?;
    let client = Client::new(paths.cluster(&cluster).socket());
    if let Some(there) = client.find().await? {
        // New members join the network that the cluster has.
        request.network = Some(there.network);
    }
    // The cluster's lock is not held here: a start that waits for memory must not keep others from removing the
    // machines that have it.
    if request.memory.is_none() {
        admission::all(&paths, std::slice::from_mut(&mut request), &cluster, false).await?;
    }
    // This comes before the VM has a directory: a golden machine takes long to boot, and a process that is killed
    // meanwhile leaves nothing behind.
    let prepared = match &request.origin {
        Origin::Warm if place::find(&paths, &request.name)?.is_none() => {
            Some(prepare(&paths, &request, None).await?)
        }
        _ => None,
    };
    let cluster = paths.prepare(&cluster)?;

    let place = (&paths, &cluster, &client);
    let mut started = bring_up(place, &request, prepared).await;
    while started.is_err() && request.trail.take_joined() && !is_running(&request, &client).await {
        request
            .progress
            .note("the machine ended while this start waited for it: it is started again");
        started = bring_up(place, &request, None).await;
    }
    let ended = request.trail.ends(&cluster.member(&request.name), started.is_ok());
    let (record, session, hold) = started?;
    ended?;
    if request.detached {
        client.act(&record.name, MemberAction::Detach).await.map_err(client::lost)?;
    }
    request.progress.send(Progress::Ready);
    timings.finish();
    Ok(Launched { record, cluster, client, session, hold, timings, detached: request.detached })
}

async fn is_running(request: &StartRequest, client: &Client) -> bool {
    let status = client.find().await.ok().flatten();
    let mut members = status.iter().flat_map(|status| &status.members);
    members.any(|member| member.vm == request.name && member.running)
}

/// Boots or joins the VM, and waits until it answers.
async fn bring_up(
    place: (&Paths, &ClusterPaths, &Client),
    request: &StartRequest,
    prepared: Option<Prepared>,
) -> Result<(VmRecord, Session, Hold)> {
    let (paths, cluster, client) = place;
    let mut permit = StartPermit::new(cluster, request).await?;
    let mut not_restored = None;
    let mut running = boot_or_join(place, request, prepared, &mut permit).await;
    if let Err(e) = running {
        let origin = match (&request.origin, request.trail.take_not_restored()) {
            (Origin::Warm, golden) if e.kind() == ErrorKind::SnapshotUnusable => {
                request.progress.note(format!("a cold boot: {}", e.report()));
                not_restored = golden.map(|golden| (golden, e));
                Origin::Boot
            }
            (Origin::Snapshot(of, _), Some(_)) => {
                request.progress.note(restore::boots_instead(&e));
                Origin::Snapshot(of.clone(), Forking::Boot)
            }
            _ => return Err(e),
        };
        let request = StartRequest { origin, ..request.clone() };
        // Another process may start the VM in between. Then this start joins it.
        drop(permit);
        permit = StartPermit::new(cluster, &request).await?;
        running = boot_or_join(place, &request, None, &mut permit).await;
    }
    // From here on another start of the same name finds the VM running and also waits for it.
    drop(permit);

    let RunningMachine { record, mut hold, accel, restored } = running?;
    let session = session::session(paths, &record, client)?;
    if record.spec.hardware.gdb {
        tell_gdb(request, client).await?;
    }
    let limit = ready::limit(request.timeout, accel)?;
    let console = cluster.member(&record.name).console();
    let guest = ready::AwaitedGuest {
        record: &record,
        session: &session,
        console: console.clone(),
        limit,
        restored,
    };
    let mut ready = ready::wait(guest, &mut hold, &request.progress).await;
    if ready.is_ok() && accel.is_some() && !restored {
        ready = fixtures::has_mounted(&session, &record).await;
    }
    let is_up = ready.is_ok();
    if is_up && !restored {
        let late = limit.passed(&console);
        ready = user_data::is_done(request, (&record, &session, &mut hold), late).await;
    }
    if let (true, Some((golden, error))) = (is_up, &not_restored) {
        golden::give_up(golden, error)?;
    }
    match ready {
        Ok(()) => Ok((record, session, hold)),
        Err(error) if accel.is_none() => Err(error),
        Err(error) => Err(give_up(cluster, client, request, error, is_up).await),
    }
}

/// Ends the machine that this start has booted in vain, unless the caller wants to look at it. A guest that `is_up`
/// has failed in its user data.
async fn give_up(
    cluster: &ClusterPaths,
    client: &Client,
    request: &StartRequest,
    error: Error,
    is_up: bool,
) -> Error {
    let vm = &request.name;
    if request.keep_failed && client.act(vm, MemberAction::Detach).await.is_ok() {
        request.trail.keeps(&cluster.member(vm));
        return error.hint(format!(
            "the machine still runs: `fleetbox console {vm}`, `fleetbox dump {vm} FILE`, `fleetbox rm -f {vm}`"
        ));
    }
    // cloud-init tries each step once, so a second start would succeed without the steps that failed.
    if request.trail.is_first_boot() && is_up {
        if let Err(e) = destroy(cluster, client, vm).await {
            log::warn!("remove {vm}, whose start failed: {}", e.report());
        }
        return error;
    }
    // The VM is removed with its hold in any case, but the caller must find it gone already. If the holder does not
    // answer, there is nothing left to kill.
    drop(client.act(vm, MemberAction::POWER_CUT).await);
    if request.trail.is_first_boot()
        && let Err(e) = write_atomic(&cluster.member(vm).never_up(), b"")
    {
        log::debug!("{vm} keeps the options of its failed boot: {}", e.report());
    }
    error
}

/// Notes how to connect gdb to the machine.
async fn tell_gdb(request: &StartRequest, client: &Client) -> Result<()> {
    let mut members = client.status().await?.members.into_iter();
    if let Some(address) =
        members.find(|member| member.vm == request.name).and_then(|member| member.gdb)
    {
        request
            .progress
            .note(format!("to debug the kernel: gdb vmlinux -ex 'target remote {address}'"));
    }
    Ok(())
}
