//! Owns starting all members of a cluster or none: which may boot when, and what is undone if one fails. It must not
//! know how one machine is started: `launch` does.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::join_all;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use crate::api::cluster::builder;
use crate::api::vm::Vm;
use crate::base::error::{Error, ErrorKind, Result};
use crate::control::client::{self, Client};
use crate::control::message::MemberAction;
use crate::engine::launch::{self, Launched, Origin, Packed, StartRequest, Trail, admission};
use crate::model::address::MEMBERS_MAX;
use crate::model::spec::Name;
use crate::store::paths::Paths;
use crate::store::{optional, place, record};

/// Even on one core two boots at the same time are faster than one after the other: a boot also waits for its disk and
/// for timers.
const BOOTS_MIN: usize = 2;
/// How many members may be restored in place of one that boots: a restore needs little CPU time.
const RESTORES_PER_BOOT: usize = 4;

/// The members to start. Everything is checked that does not need the host.
pub(crate) struct ClusterPlan {
    pub cluster: Name,
    pub requests: Vec<StartRequest>,
    pub boots_at_once: Option<usize>,
}

/// Starts all members or none, and returns them in the order of the plan.
pub(crate) async fn start(mut plan: ClusterPlan) -> Result<Vec<Vm>> {
    settle(&mut plan)?;
    let asked = plan.requests.clone();
    reserve(&mut plan).await?;
    let cluster = plan.cluster.clone();
    let mut members = MemberStarts::begin(plan).await?;
    let started = match members.all_up().await {
        Ok(()) => finish(&cluster, &asked).await,
        failed => failed,
    };
    match started {
        Ok(()) => Ok(members.up.into_values().collect()),
        Err(error) => {
            members.give_up().await;
            let mut undone = undo(&asked).await;
            // The handles live until here, because a bound machine that no handle holds is killed instead of being
            // stopped politely.
            drop(members);
            undone.retain(|error| error.kind() != ErrorKind::NotFound);
            Err(explain(error, &asked, &undone))
        }
    }
}

/// Gives each member its cluster and each new member an index. Refuses names that are in another cluster, and more
/// members than fit.
fn settle(plan: &mut ClusterPlan) -> Result<()> {
    let paths = Paths::from_env()?;
    let mut taken = record::indices(&paths.cluster(&plan.cluster))?;
    let queue = Arc::default();
    let packed = Packed::default();
    let mut fresh = Vec::new();
    for request in &mut plan.requests {
        place::cluster_for(&paths, &request.name, Some(&plan.cluster))?;
        request.cluster = Some(plan.cluster.clone());
        request.queue = Arc::clone(&queue);
        request.packed = packed.clone();
        request.trail = Trail::of_several();
        if place::find(&paths, &request.name)?.is_none() {
            fresh.push(request);
        } else {
            // An existing member boots its own disk.
            request.origin = Origin::Boot;
        }
    }
    if taken.len() + fresh.len() > MEMBERS_MAX {
        return Err(builder::too_many(&plan.cluster, taken.len() + fresh.len()));
    }
    for request in fresh {
        let asked = request.index.filter(|index| !taken.contains(index));
        let index = asked.unwrap_or_else(|| record::lowest_free(&taken));
        taken.push(index);
        request.index = Some(index);
    }
    Ok(())
}

/// Reserves the memory of all members in one step. If they waited one by one, two clusters could wait for each other.
async fn reserve(plan: &mut ClusterPlan) -> Result<()> {
    let paths = Paths::from_env()?;
    for request in &plan.requests {
        request.check(&paths).map_err(|e| e.vm(request.name.as_str()))?;
    }
    paths.prepare_root()?;
    admission::all(&paths, &mut plan.requests, &plan.cluster, true).await
}

/// How many members may boot at once on this host. `restored` says that all are restored instead of booted.
fn boots_at_once(restored: bool) -> usize {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    cores.max(BOOTS_MIN) * if restored { RESTORES_PER_BOOT } else { 1 }
}

/// The members whose start has begun, and those that are up, by their positions in the plan.
struct MemberStarts {
    starts: JoinSet<(usize, Result<Launched>)>,
    up: BTreeMap<usize, Vm>,
}

impl MemberStarts {
    /// Begins the start of each member as soon as it may boot. Members that run already need not wait.
    async fn begin(plan: ClusterPlan) -> Result<Self> {
        let cluster = Paths::from_env()?.cluster(&plan.cluster);
        let status = Client::new(cluster.socket()).find().await?;
        let members = status.into_iter().flat_map(|status| status.members);
        let ran: Vec<Name> = members.filter(|vm| vm.running).map(|member| member.vm).collect();
        let restored = plan.requests.iter().all(|request| request.origin != Origin::Boot);
        let boots = plan.boots_at_once.unwrap_or_else(|| boots_at_once(restored)).min(MEMBERS_MAX);
        let room = Arc::new(Semaphore::new(boots));
        let mut starts = JoinSet::new();
        for (place, request) in plan.requests.into_iter().enumerate() {
            // The first look at a turn joins the queue, so the members boot in the order of the plan.
            let waits = !ran.contains(&request.name);
            let mut turn = waits.then(|| Box::pin(Arc::clone(&room).acquire_owned()));
            let mut permit = turn.as_mut().and_then(FutureExt::now_or_never);
            // Members are detached only when all are up, so a start that is dropped leaves nothing running.
            let request = StartRequest { detached: false, ..request };
            starts.spawn(async move {
                if let (Some(turn), None) = (turn, &permit) {
                    request
                        .progress
                        .note(format!("waiting for another member: {boots} boot at once"));
                    permit = Some(turn.await);
                }
                let launched = launch::start(request).await;
                drop(permit);
                (place, launched)
            });
        }
        Ok(Self { starts, up: BTreeMap::new() })
    }

    /// Returns when all members are up or one has failed.
    async fn all_up(&mut self) -> Result<()> {
        while let Some(joined) = self.starts.join_next().await {
            let (place, launched) = joined.map_err(|e| {
                Error::new(ErrorKind::Internal, "the task that starts a member died").source(e)
            })?;
            self.up.insert(place, Vm::launched(launched?)?);
        }
        Ok(())
    }

    /// Ends the starts that are not finished. Members that are up keep running for now.
    async fn give_up(&mut self) {
        self.starts.abort_all();
        while let Some(joined) = self.starts.join_next().await {
            // The member may have come up just before its start was aborted.
            if let Ok((place, Ok(launched))) = joined
                && let Ok(vm) = Vm::launched(launched)
            {
                self.up.insert(place, vm);
            }
        }
    }
}

/// Lets the members that are all up outlive this process, as far as that was asked for.
async fn finish(cluster: &Name, asked: &[StartRequest]) -> Result<()> {
    let cluster = Paths::from_env()?.cluster(cluster);
    let client = Client::new(cluster.socket());
    // The marks go first: a member that is detached and still marked would lose its disk when it is stopped.
    for member in asked {
        optional::remove_file(&cluster.member(&member.name).unfinished())?;
    }
    for member in asked.iter().filter(|member| member.detached) {
        let detached = client.act(&member.name, MemberAction::Detach).await;
        detached.map_err(|e| client::lost(e).vm(member.name.as_str()))?;
    }
    Ok(())
}

/// Destroys the members that this start created and stops those that it booted, all at the same time. Returns the
/// errors.
async fn undo(asked: &[StartRequest]) -> Vec<Error> {
    let undone = asked.iter().map(|StartRequest { name, trail, .. }| async move {
        if trail.created() {
            Vm::find(name.as_str())?.destroy().await
        } else if trail.booted() {
            // This stops the member politely if it is up. One that was not up yet ended with its start.
            Vm::find(name.as_str())?.stop().await
        } else {
            Ok(())
        }
    });
    join_all(undone).await.into_iter().filter_map(Result::err).collect()
}

/// Adds to the failed member's error that its machine was removed, and what could not be undone.
fn explain(mut error: Error, asked: &[StartRequest], failed: &[Error]) -> Error {
    let member = asked.iter().find(|member| {
        error.vm_name() == Some(member.label.as_ref().unwrap_or(&member.name).as_str())
    });
    if let Some(StartRequest { name, .. }) = member.filter(|member| member.trail.created())
        && error.kind() == ErrorKind::BootFailed
    {
        error = error.hint(format!(
            "it was removed with its console, because all members start or none; `fleetbox up {name}` starts it alone and keeps it"
        ));
    }
    if failed.is_empty() {
        return error;
    }
    let shown: Vec<&str> = error.detail_text().into_iter().collect();
    let left: Vec<String> =
        failed.iter().map(|e| format!("the start could not be undone: {}", e.report())).collect();
    let detail = [shown.join("\n"), left.join("\n")].join("\n");
    error.detail(detail.trim_start().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_always_boot_at_once_and_restores_are_quick() {
        assert!(boots_at_once(false) >= 2);
        assert!(boots_at_once(true) >= 8);
    }
}
