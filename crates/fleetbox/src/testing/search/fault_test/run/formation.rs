//! Waits until a new cluster works, and finds its leader.

use std::collections::BTreeSet;

use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::{RunStop, TestRun};
use crate::base::erased::join::join_all;
use crate::base::error::Result;
use crate::base::mutex::unpoisoned;
use crate::testing::search::fault_test::clients::{ClientCommand, RETRY_INTERVAL};
use crate::testing::search::history::{AwaitedState, RunEvent};
use crate::testing::search::report::ACKNOWLEDGEMENTS_MIN;
use crate::testing::search::run_result::RunResult;

fn formation_stalled(why: String) -> RunStop {
    RunStop::stalled(AwaitedState::Formation, why)
}

impl TestRun<'_> {
    /// Does what comes before the clients' load.
    pub(crate) async fn prepare(&self) -> Result<(), RunStop> {
        self.await_ready().await?;
        if self.needs_preload() {
            self.clients.with_load(self.await_formation()).await?;
            self.preload().await?;
        }
        Ok(())
    }

    /// Gets the cluster ready for faults, and stops the load again. If anything goes wrong, it ends the run and returns its result.
    pub(crate) async fn warm_up(&self) -> Result<Option<RunResult>> {
        let under_load = async {
            self.settle().await?;
            self.clients.drain().await;
            Ok(())
        };
        let stages = async {
            self.prepare().await?;
            self.clients.with_load(under_load).await
        };
        let outcome = self.run_until_stopped(stages).await;
        if outcome.is_ok() && self.judge(false).await?.has_passed() {
            return Ok(None);
        }
        self.finish(outcome, None).await.map(Some)
    }

    /// Waits, under load, until the cluster is ready for faults.
    pub(crate) async fn settle(&self) -> Result<(), RunStop> {
        self.await_formation().await?;
        let formed_at = unpoisoned(&self.state).started.map(|at| at + self.profile.formation_time);
        if let Some(saved) = self.saved {
            self.require_undisturbed(saved).await?;
        } else if let Some(at) =
            formed_at.filter(|at| self.test.ready.is_none() && Instant::now() < *at)
        {
            // Some systems acknowledge writes long before they could survive a fault.
            sleep_until(at).await;
            self.find_leader().await?;
        }
        self.log_event(RunEvent::Settled);
        Ok(())
    }

    /// Waits for the user's own sign that the cluster has formed. A write before that need not be safe.
    pub(crate) async fn await_ready(&self) -> Result<(), RunStop> {
        let on_member = async |member| {
            while self.test.ready.is_some()
                && !self.clients.probe_one(member, ClientCommand::Ready).await
            {
                sleep(RETRY_INTERVAL * 3).await;
            }
        };
        let limit = self.recovery_limit * 2;
        timeout(limit, join_all((0..self.vms.len()).map(on_member))).await.map(drop).map_err(|_| {
            let errors = self.clients.describe_errors(ClientCommand::Ready);
            formation_stalled(format!("--ready still fails after {} s{errors}", limit.as_secs()))
        })
    }

    /// Waits until the new cluster works.
    pub(crate) async fn await_formation(&self) -> Result<(), RunStop> {
        let limit = self.recovery_limit * 2;
        if !self
            .clients
            .wait_for(limit, |progress| progress.acknowledged >= ACKNOWLEDGEMENTS_MIN)
            .await
        {
            let count = self.clients.progress.borrow().acknowledged;
            let errors = self.clients.describe_errors(ClientCommand::Write);
            return Err(formation_stalled(format!(
                "{count} writes were acknowledged in the first {} s{errors}",
                limit.as_secs()
            )));
        }
        self.read_round(Instant::now() + self.recovery_limit).await.map_err(formation_stalled)?;
        if let Some(timeout) = self.profile.operation_timeout {
            self.clients.timeout.send_replace(timeout);
        }
        self.find_leader().await.map(drop)
    }

    /// Reads on all members, until each that should answer has done so. Returns the index of the first of these reads.
    pub(super) async fn read_round(&self, deadline: Instant) -> Result<usize, String> {
        let members = &self.clients.servers.members;
        let must_answer = |member: &usize| {
            self.profile.all_answer_reads && !members[*member].is_damaged() && !self.may_stay_down()
        };
        let first = self.clients.history.log().operations.len();
        let mut readers = BTreeSet::new();
        loop {
            readers.extend(self.clients.probe(ClientCommand::Read).await);
            let mut needed = (0..members.len()).filter(must_answer);
            if !readers.is_empty() && needed.all(|member| readers.contains(&member)) {
                return Ok(first);
            }
            if Instant::now() >= deadline {
                return Err(format!(
                    "reads still fail after {} s{}",
                    self.recovery_limit.as_secs(),
                    self.clients.describe_errors(ClientCommand::Read)
                ));
            }
            let pause = self.clients.progress.borrow().set.read_pause() / 4;
            sleep(pause.min(self.recovery_limit / 4).max(RETRY_INTERVAL)).await;
        }
    }

    pub(crate) async fn find_leader(&self) -> Result<Option<usize>, RunStop> {
        let Some(command) = self.profile.leader else { return Ok(None) };
        let deadline = Instant::now() + self.recovery_limit;
        loop {
            let leaders = self.clients.probe(command).await;
            if let [leader] = leaders[..] {
                unpoisoned(&self.state).leader = Some(leader);
                return Ok(Some(leader));
            }
            if Instant::now() >= deadline {
                let labels: Vec<_> =
                    leaders.iter().map(|leader| self.vms[*leader].label()).collect();
                let message = if labels.is_empty() {
                    format!("no member is the leader{}", self.clients.describe_errors(command))
                } else {
                    format!("several members claim to be the leader: {}", labels.join(", "))
                };
                return Err(RunStop::stalled(AwaitedState::SingleLeader, message));
            }
            sleep(RETRY_INTERVAL).await;
        }
    }
}
