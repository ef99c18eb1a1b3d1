//! Starts several members of a cluster concurrently, and rolls all of them back if one fails.
//!
//! Each member goes through `start::run` in its own task. A semaphore limits how many boot at once.
//!
//! The *holder* is the process that runs the cluster's VMs. A VM runs while a caller *holds* it through an open
//! connection, or indefinitely once it is *detached*. Each new member has an *unfinished marker*, a file that makes the
//! cleanup delete it if this process dies before all members are up.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::FutureExt;
use tokio::sync::Semaphore;

use super::admission;
use super::context::{Launch, Siblings};
use super::destroy::{destroy, stop};
use super::start::{error_labeller, run};
use super::undo_log::UndoLog;
use crate::base::erased::join::join_all;
use crate::base::erased::task::TaskSet;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::progress::Listeners;
use crate::base::timeouts;
use crate::control::client::{self, Client};
use crate::control::message::MemberAction;
use crate::engine::answer::Launched;
use crate::model::address::MEMBERS_MAX;
use crate::model::record::VmId;
use crate::model::request::{ClusterPlan, Origin, StartRequest, too_many_members};
use crate::model::spec::Name;
use crate::store::paths::{ClusterPaths, Paths};
use crate::store::{optional, place, record};

/// Even on one core two boots at the same time are faster than one after the other: a boot also waits for its disk and
/// for timers.
const BOOTS_MIN: usize = 2;
/// How many members may be restored in place of one that boots: a restore needs little CPU time.
const RESTORES_PER_BOOT: usize = 4;

/// Starts all members or none, and returns them in the order of the plan.
pub(crate) async fn start(
    paths: &Paths,
    mut plan: ClusterPlan,
    progress: &Listeners,
) -> Result<Vec<Launched>> {
    assign_indices(paths, &mut plan)?;
    let siblings = Siblings::default();
    let mut launches = Vec::new();
    for (position, request) in plan.requests.into_iter().enumerate() {
        let name = request.name.to_string();
        let launch = Launch::new(paths, request, progress.of(position)).map_err(|e| e.vm(name))?;
        launches.push(Launch {
            undo_log: UndoLog::all_or_none(),
            siblings: siblings.clone(),
            ..launch
        });
    }
    // The launches move into tasks that may be aborted, so keep what a rollback needs.
    let asked: Vec<_> =
        launches.iter().map(|it| (it.request.clone(), it.undo_log.clone())).collect();
    // Reserve memory for all members at once. If they waited one by one, two clusters could each get a part and wait
    // for each other. `true` marks this as a cluster start, and the wait is reported as the first member's progress.
    let requests: Vec<_> = asked.iter().map(|(request, _)| request).collect();
    let mut granted =
        admission::admit_all(paths, &requests, &plan.cluster, &progress.of(0), true).await?;
    for launch in &mut launches {
        launch.memory = granted.remove(&launch.request.name);
    }
    let cluster = paths.cluster(&plan.cluster);
    let mut members = MemberStarts::begin(&cluster, launches, plan.boots_at_once).await?;
    let started = match members.all_up().await {
        Ok(()) => finish(&cluster, &requests).await,
        failed => failed,
    };
    match started {
        Ok(()) => Ok(members.up.into_values().collect()),
        Err(error) => {
            members.abort().await;
            let mut rollback = undo(paths, &plan.cluster, &asked).await;
            // Release the holds only now. The holder kills a VM that is neither held nor detached, which would prevent
            // a clean shutdown.
            drop(members);
            // A member that is already gone needs no rollback.
            rollback.retain(|error| error.kind() != ErrorKind::NotFound);
            Err(explain(error, &asked, &rollback))
        }
    }
}

/// Sets each request's cluster, and assigns indices to new members up front, so that their addresses do not depend on
/// which starts first. Rejects names that belong to another cluster, and more members than fit.
fn assign_indices(paths: &Paths, plan: &mut ClusterPlan) -> Result<()> {
    let mut taken = record::indices(&paths.cluster(&plan.cluster))?;

    let mut new_members = Vec::new();
    for request in &mut plan.requests {
        place::cluster_for(paths, &request.name, Some(&plan.cluster))?;
        request.cluster = Some(plan.cluster.clone());

        if place::find(paths, &request.name)?.is_none() {
            new_members.push(request);
        } else {
            // An existing member boots its own disk.
            request.origin = Origin::Boot;
        }
    }
    if taken.len() + new_members.len() > MEMBERS_MAX {
        return Err(too_many_members(&plan.cluster, taken.len() + new_members.len()));
    }
    for request in new_members {
        // A requested index is only a preference. Two members cannot share one, since it determines their address.
        let asked = request.index.filter(|index| !taken.contains(index));
        let index = asked.unwrap_or_else(|| record::lowest_free(&taken));
        taken.push(index);
        request.index = Some(index);
    }
    Ok(())
}

/// How many members may boot at once on this host. `restored` says that all are restored instead of booted.
fn boots_at_once(restored: bool) -> usize {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    cores.max(BOOTS_MIN) * if restored { RESTORES_PER_BOOT } else { 1 }
}

/// The members whose start has begun, and those that are up, by their positions in the plan.
struct MemberStarts {
    starts: TaskSet<(usize, Result<Launched>)>,
    up: BTreeMap<usize, Launched>,
}

impl MemberStarts {
    /// Spawns a start task for each member. The task waits for a boot slot, unless the member is already running.
    async fn begin(
        cluster: &ClusterPaths,
        launches: Vec<Launch>,
        boots: Option<usize>,
    ) -> Result<Self> {
        // The slots limit the CPU load of boots. A member that is already running only has to be joined.
        let status = Client::new(cluster.socket()).find().await?;
        let members = status.into_iter().flat_map(|status| status.members);
        let running: Vec<Name> = members.filter(|vm| vm.running).map(|member| member.vm).collect();
        let restored = launches.iter().all(|launch| launch.request.origin != Origin::Boot);
        let boots = boots.unwrap_or_else(|| boots_at_once(restored)).clamp(1, MEMBERS_MAX);
        let boot_slots = Arc::new(Semaphore::new(boots));
        let mut starts = TaskSet::new();
        for (position, mut launch) in launches.into_iter().enumerate() {
            // The semaphore is fair, and a future joins its queue when first polled. Polling once here makes the
            // members boot in plan order, however their tasks are scheduled.
            let waits = !running.contains(&launch.request.name);
            let mut acquire = waits.then(|| Box::pin(Arc::clone(&boot_slots).acquire_owned()));
            let mut permit = acquire.as_mut().and_then(FutureExt::now_or_never);
            // Members are detached only when all are up, so a start that is dropped leaves nothing running.
            launch.request.detached = false;
            starts.spawn(async move {
                if let (Some(acquire), None) = (acquire, &permit) {
                    launch
                        .progress
                        .note(format!("waiting for another member: only {boots} can boot at once"));
                    permit = Some(acquire.await);
                }
                let label_error = error_labeller(&launch.request);
                let launched = run(launch).await.map_err(label_error);
                drop(permit);
                (position, launched)
            });
        }
        Ok(Self { starts, up: BTreeMap::new() })
    }

    /// Returns when all members are up or one has failed.
    async fn all_up(&mut self) -> Result<()> {
        while let Some(joined) = self.starts.join_next().await {
            let (position, launched) = joined.map_err(|e| {
                Error::new(ErrorKind::Internal, "the task that starts a member died").source(e)
            })?;
            self.up.insert(position, launched?);
        }
        Ok(())
    }

    /// Aborts the unfinished starts and waits for their tasks. Members that are up keep running for now.
    async fn abort(&mut self) {
        self.starts.abort_all();
        while let Some(joined) = self.starts.join_next().await {
            // The member may have come up just before its start was aborted.
            if let Ok((position, Ok(launched))) = joined {
                self.up.insert(position, launched);
            }
        }
    }
}

/// Commits the start once all members are up: removes their unfinished markers, and detaches those that requested it.
async fn finish(cluster: &ClusterPaths, asked: &[&StartRequest]) -> Result<()> {
    let client = Client::new(cluster.socket());
    // Remove the markers first: a detached member that is still marked would lose its disk when it stops.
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
async fn undo(paths: &Paths, cluster: &Name, asked: &[(StartRequest, UndoLog)]) -> Vec<Error> {
    let rollback = asked.iter().map(|(StartRequest { name, .. }, undo_log)| async move {
        if undo_log.created() {
            let cluster = paths.cluster(cluster);
            destroy(&cluster, &Client::new(cluster.socket()), name).await
        } else if undo_log.booted() {
            // Shut the member down cleanly. If it was not up yet, aborting its start has already killed it.
            let vm = VmId { cluster: cluster.clone(), name: name.clone() };
            stop(paths, &vm, timeouts::STOP_GRACE).await
        } else {
            Ok(())
        }
        .map_err(|e| e.vm(name.as_str()))
    });
    join_all(rollback).await.into_iter().filter_map(Result::err).collect()
}

/// Extends the failed member's error with any rollback errors, and with a hint if its VM was removed.
fn explain(mut error: Error, asked: &[(StartRequest, UndoLog)], failed: &[Error]) -> Error {
    let member = asked.iter().find(|(member, _)| {
        error.vm_name() == Some(member.label.as_ref().unwrap_or(&member.name).as_str())
    });
    if let Some((StartRequest { name, .. }, _)) = member.filter(|(_, undo_log)| undo_log.created())
        && error.kind() == ErrorKind::BootFailed
    {
        error = error.hint(format!(
            "the VM and its console log were removed because a cluster starts all of its members or none; run \
             `fleetbox up {name}` to start it alone and keep it"
        ));
    }
    if failed.is_empty() {
        return error;
    }
    let shown: Vec<&str> = error.detail_text().into_iter().collect();
    let left: Vec<String> = failed
        .iter()
        .map(|e| format!("the start could not be rolled back: {}", e.report()))
        .collect();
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
