//! Carries a run over into the forks of its cluster, and checks that forking has not been a fault of its own.
//!
//! A fork's members may miss each other for a moment, and their wall clocks may jump (`fork_clock`). No operation is under way
//! then. The fork only gets its faults if it goes on with the same servers and the same leader.

use std::sync::atomic::Ordering;

use super::{RunStop, TestRun};
use crate::base::error::Result;
use crate::base::mutex::unpoisoned;
use crate::testing::search::agent::ServerCall;
use crate::testing::search::history::{History, RunEvent};
use crate::testing::search::servers::ParkedServer;

/// What the host knew about a cluster when it was saved.
pub(in crate::testing::search::fault_test) struct SavedRun {
    pub(super) history: History,
    next_value: u32,
    leader: Option<usize>,
    servers: Vec<ParkedServer>,
}

impl TestRun<'_> {
    pub(crate) fn can_be_saved(&self) -> bool {
        !self.test.load.has_fresh_servers
            && self.fork.iter().all(|vm| vm.is_able(|can| can.guest && can.snapshot))
    }

    /// Ends this run, and leaves its VMs ready for a snapshot.
    pub(crate) async fn park(&self, leader: Option<usize>) -> Result<SavedRun> {
        Ok(SavedRun {
            servers: self.clients.servers.park().await?,
            history: self.clients.history.fork(),
            next_value: self.clients.next_value.load(Ordering::Relaxed),
            leader,
        })
    }

    pub(super) async fn resume(&self, saved: &SavedRun) -> Result<()> {
        self.clients.next_value.store(saved.next_value, Ordering::Relaxed);
        self.clients.servers.resume(self.fork, &saved.servers).await
    }

    /// The cluster must have formed again.
    pub(super) async fn require_undisturbed(&self, saved: &SavedRun) -> Result<(), RunStop> {
        let servers = &self.clients.servers;
        servers.call_all(ServerCall::Tick).await;
        let has_explained_exit =
            self.clients.history.log().events.contains(&RunEvent::ExplainedExit);
        let why = if servers.has_trouble() || has_explained_exit {
            "a server has exited"
        } else if unpoisoned(&self.state).leader != saved.leader {
            "the leader has changed"
        } else {
            return Ok(());
        };
        Err(RunStop::Event(RunEvent::Disturbed(why.to_owned())))
    }
}
