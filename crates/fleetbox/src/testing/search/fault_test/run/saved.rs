//! Saves the host's side of a run together with its cluster's snapshot, so that each *fork*, a cluster restored from
//! that snapshot, can continue from there.
//!
//! No operation is in flight when the cluster is saved. But forking can act like a fault: the members may be unable to
//! reach each other for a moment, and their wall clocks may jump (`search/fork_clock.rs`). A fork is therefore only
//! used if it continues with the same server processes and the same leader.

use std::sync::atomic::Ordering;

use super::{RunStop, TestRun};
use crate::base::error::Result;
use crate::base::mutex::unpoisoned;
use crate::testing::search::agent::ServerCall;
use crate::testing::search::history::{History, RunEvent};
use crate::testing::search::servers::ParkedServer;

/// What the host knew about a cluster when it was saved.
pub(in crate::testing::search::fault_test) struct SavedRun {
    /// The operations so far. Each fork inherits them, since it contains the data that they wrote.
    pub(super) history: History,
    /// The first value that has not been written yet.
    next_value: u32,
    leader: Option<usize>,
    servers: Vec<ParkedServer>,
}

impl TestRun<'_> {
    /// Whether the user allows forks of running servers, and all VMs are real guests that support snapshots.
    pub(crate) fn can_be_saved(&self) -> bool {
        !self.test.load.has_fresh_servers
            && self.fork.iter().all(|vm| vm.has_capability(|can| can.guest && can.snapshot))
    }

    /// Ends this run, and leaves its agents waiting for a new connection, so that the caller can take the snapshot.
    pub(crate) async fn park(&self, leader: Option<usize>) -> Result<SavedRun> {
        Ok(SavedRun {
            servers: self.clients.servers.park().await?,
            history: self.clients.history.fork(),
            next_value: self.clients.next_value.load(Ordering::Relaxed),
            leader,
        })
    }

    /// Continues a saved run in this run's fork.
    pub(super) async fn resume(&self, saved: &SavedRun) -> Result<()> {
        self.clients.next_value.store(saved.next_value, Ordering::Relaxed);
        self.clients.servers.resume(self.fork, &saved.servers).await
    }

    /// Stops the run if forking has made a server exit or the leader change. A changed leader matters because the fork
    /// may have used up the very failover that the plan is meant to test. The cluster must have formed again.
    pub(super) async fn require_undisturbed(&self, saved: &SavedRun) -> Result<(), RunStop> {
        // Make the agents send any exit that they have not reported yet.
        let servers = &self.clients.servers;
        servers.call_all(ServerCall::Tick).await;

        // Even an exit that the test allows means that the fork no longer has the saved server processes.
        let has_explained_exit =
            self.clients.history.log().events.contains(&RunEvent::ExplainedExit);
        let disturbance = if servers.has_trouble() || has_explained_exit {
            "a server has exited"
        } else if unpoisoned(&self.state).leader != saved.leader {
            "the leader has changed"
        } else {
            return Ok(());
        };
        Err(RunStop::Event(RunEvent::Disturbed(disturbance.to_owned())))
    }
}
