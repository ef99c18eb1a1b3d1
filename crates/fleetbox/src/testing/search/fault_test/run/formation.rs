//! Waits until a run's cluster is ready for faults, and finds its leader.
//!
//! A cluster has *formed* once it has acknowledged a few writes, answers reads, and has exactly one leader if the test
//! can identify leaders. It has *settled* once faults may begin. That can be later, because some systems acknowledge
//! writes long before they could survive a fault.
//!
//! The *load* is the clients' continuous stream of writes and reads. The *baseline* is the test's first run, which has
//! measured the system without faults.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::{RunStop, TestRun};
use crate::base::erased::join::join_all;
use crate::base::error::Result;
use crate::base::mutex::unpoisoned;
use crate::testing::search::fault_test::clients::{ClientCommand, ClientProgress, RETRY_INTERVAL};
use crate::testing::search::history::{AwaitedState, RunEvent};
use crate::testing::search::report::ACKNOWLEDGEMENTS_MIN;
use crate::testing::search::run_result::RunResult;

/// The pause after the user's ready command has failed.
const READY_RETRY_INTERVAL: Duration = Duration::from_millis(600);

fn formation_stalled(message: String) -> RunStop {
    RunStop::stalled(AwaitedState::Formation, message)
}

impl TestRun<'_> {
    /// Does what comes before the run's own load: waits for the user's ready command, and writes the initial data (the
    /// *preload*) if necessary.
    pub(crate) async fn prepare(&self) -> Result<(), RunStop> {
        self.await_ready().await?;
        if self.needs_preload() {
            // The preload needs a working cluster, and only the load's acknowledged writes show that it has formed.
            self.clients.with_load(self.await_formation()).await?;
            self.preload().await?;
        }
        Ok(())
    }

    /// Gets the cluster ready for faults and stops the load again, for a caller that wants to save or measure it.
    ///
    /// Returns `None` on success. If anything goes wrong, this finishes the run and returns its result.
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

        // A timeout, a server's exit or a wrong read only shows in the history, so ask for the verdict on the history
        // so far. `false` means that it need not contain any faults or final reads yet.
        if outcome.is_ok() && self.judge(false).await?.has_passed() {
            return Ok(None);
        }
        self.finish(outcome, None).await.map(Some)
    }

    /// Waits until faults may begin, and logs that. The load must be running.
    pub(crate) async fn settle(&self) -> Result<(), RunStop> {
        self.await_formation().await?;
        // A cluster that was restored from a snapshot had settled before it was saved. It only has to show that the
        // restore has not changed its leader or ended a server.
        if let Some(saved) = self.saved {
            self.require_undisturbed(saved).await?;
        } else if self.test.ready.is_none() {
            self.await_baseline_formation_time().await?;
        }
        self.log_event(RunEvent::Settled);
        Ok(())
    }

    /// Waits until the servers have been running for as long as the baseline's servers had before their first fault.
    /// Without a ready command, nothing else shows when the cluster can survive a fault.
    async fn await_baseline_formation_time(&self) -> Result<(), RunStop> {
        let servers_started_at = unpoisoned(&self.state).servers_started_at;
        let Some(started_at) = servers_started_at else { return Ok(()) };
        let ready_at = started_at + self.profile.formation_time;
        if Instant::now() < ready_at {
            sleep_until(ready_at).await;
            // The leader may have changed meanwhile.
            self.find_leader().await?;
        }
        Ok(())
    }

    /// Returns how long a new cluster may take to start working, which is twice as long as a recovery.
    fn formation_limit(&self) -> Duration {
        self.recovery_limit * 2
    }

    /// Waits until the user's ready command, if any, has succeeded on every member. The load must not start earlier,
    /// because the system does not promise to keep a write from before that.
    pub(crate) async fn await_ready(&self) -> Result<(), RunStop> {
        if self.test.ready.is_none() {
            return Ok(());
        }
        let poll_member = async |member| {
            while !self.clients.probe_one(member, ClientCommand::Ready).await {
                sleep(READY_RETRY_INTERVAL).await;
            }
        };

        let limit = self.formation_limit();
        let all_ready = join_all((0..self.vms.len()).map(poll_member));
        if timeout(limit, all_ready).await.is_err() {
            let errors = self.clients.describe_errors(ClientCommand::Ready);
            return Err(formation_stalled(format!(
                "--ready still fails after {} s{errors}",
                limit.as_secs()
            )));
        }
        Ok(())
    }

    /// Waits until the cluster has formed. The load must be running.
    pub(crate) async fn await_formation(&self) -> Result<(), RunStop> {
        let limit = self.formation_limit();
        let has_enough_writes =
            |progress: &ClientProgress| progress.acknowledged >= ACKNOWLEDGEMENTS_MIN;
        if !self.clients.wait_for(limit, has_enough_writes).await {
            let count = self.clients.progress.borrow().acknowledged;
            let errors = self.clients.describe_errors(ClientCommand::Write);
            return Err(formation_stalled(format!(
                "{count} writes were acknowledged in the first {} s{errors}",
                limit.as_secs()
            )));
        }
        self.read_round(Instant::now() + self.recovery_limit).await.map_err(formation_stalled)?;

        // The clients and servers have loaded their programs, so the measured timeout can replace the generous first
        // one.
        if let Some(timeout) = self.profile.operation_timeout {
            self.clients.timeout.send_replace(timeout);
        }
        self.find_leader().await?;
        Ok(())
    }

    /// Reads on all members repeatedly, until at least one has answered, and so has every member that is required to.
    /// Returns the history's index of the first of these reads, or a message if the deadline passes.
    pub(super) async fn read_round(&self, deadline: Instant) -> Result<usize, String> {
        let members = &self.clients.servers.members;
        // Many systems refuse reads on followers, so every member only has to answer if all did in the baseline, or if
        // the user requires it. A member whose files the test has corrupted may refuse to start. If that excuses an
        // outage of the whole cluster (`may_stay_down`), no particular member has to answer.
        let must_answer = |member: &usize| {
            self.profile.all_answer_reads && !members[*member].is_damaged() && !self.may_stay_down()
        };
        let first_read = self.clients.history.log().operations.len();

        // On a busy host, the members may never all answer in the same attempt, so one answer from each is enough.
        let mut answered = BTreeSet::new();
        loop {
            answered.extend(self.clients.probe(ClientCommand::Read).await);
            let mut required = (0..members.len()).filter(must_answer);
            if !answered.is_empty() && required.all(|member| answered.contains(&member)) {
                return Ok(first_read);
            }
            if Instant::now() >= deadline {
                return Err(format!(
                    "reads still fail after {} s{}",
                    self.recovery_limit.as_secs(),
                    self.clients.describe_errors(ClientCommand::Read)
                ));
            }
            self.pause_between_read_rounds(self.recovery_limit / 4).await;
        }
    }

    /// Sleeps before the reads on all members are repeated. Each read adds the whole set to the history, so the pause
    /// grows with the set, up to `pause_max`.
    pub(super) async fn pause_between_read_rounds(&self, pause_max: Duration) {
        let pause = self.clients.progress.borrow().set.read_pause() / 4;
        sleep(pause.min(pause_max).max(RETRY_INTERVAL)).await;
    }

    /// Waits until exactly one member claims to be the leader, and remembers it for resolving roles. Returns that
    /// member, or `None` if the test cannot identify the leader.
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
