//! Waits until the cluster works again after its faults, and makes the final reads.

use tokio::time::{Instant, sleep, timeout};

use super::{PREPARATION_TIMEOUT, RunStop, TestRun};
use crate::api::cluster::{FaultPlan, PlanStep};
use crate::base::mutex::unpoisoned;
use crate::testing::search::check::set;
use crate::testing::search::fault_test::clients::{ClientCommand, RETRY_INTERVAL};
use crate::testing::search::report::{Anomaly, RunFailure, SearchWarningKind};

impl TestRun<'_> {
    pub(super) fn damaged_members(&self) -> Vec<&str> {
        let members = self.clients.servers.members.iter();
        members.filter(|member| member.is_damaged()).map(|member| &*member.label).collect()
    }

    /// Damaged members may refuse to start. The others only have to carry on if they are a majority that can fail over.
    pub(super) fn may_stay_down(&self) -> bool {
        let damaged = self.damaged_members().len();
        damaged > 0 && (!self.profile.needs_majority_progress || damaged * 2 >= self.vms.len())
    }

    fn unreadable(&self, why: String) -> RunStop {
        if self.may_stay_down() {
            let message = format!("the data cannot be checked without the damaged members: {why}");
            let hint = "let --read work on a follower, or damage only followers with --plan";
            return RunStop::inconclusive(SearchWarningKind::NoRecovery, message, hint);
        }
        RunStop::Failed(RunFailure::new(Anomaly::NoRecovery, why))
    }

    /// podman can take a minute in an emulated guest. That is no part of the server's recovery, nor of its measured start
    /// time, since the setup has started the container. If one never starts, the recovery fails afterwards.
    pub(super) async fn await_containers(&self) {
        let all_started = async {
            for member in &self.clients.servers.members {
                while member.awaits_container().await {
                    // A register must still be read first, however late its server starts.
                    self.clients.note_server_start();
                    sleep(RETRY_INTERVAL * 5).await;
                }
            }
        };
        drop(timeout(PREPARATION_TIMEOUT, all_started).await);
    }

    pub(in crate::testing::search::fault_test) async fn recover(&self) -> Result<(), RunStop> {
        let healed = Instant::now();
        let may_stay_down = self.may_stay_down();
        let limit = if may_stay_down { self.profile.fault_length() } else { self.patience };
        if self.clients.wait_for(limit, |progress| progress.has_write_since(healed)).await
            || may_stay_down
        {
            return Ok(());
        }
        Err(RunStop::Failed(self.no_writes(Anomaly::NoRecovery, "after the faults were healed")))
    }

    /// The majority may never have stopped, and many bugs only strike when the other members return. So the clients keep
    /// working until that has had time to happen.
    pub(super) async fn rejoin(&self, plan: &FaultPlan) -> Result<(), RunStop> {
        self.recover().await?;
        let restarts = |step: &PlanStep| step.fault.kind().restarts_server();
        if self.profile.all_answer_reads {
            // On a busy host, the load alone can make a member's reads time out. The final reads decide, without load.
            drop(self.read_round(Instant::now() + self.patience).await);
        } else if plan.steps().iter().any(restarts) && !self.can_prove_members() {
            // Nothing shows when a follower that refuses reads is back.
            sleep(self.profile.start_time).await;
        }
        sleep(self.profile.fault_length() / 2).await;
        self.recover().await
    }

    /// A member may vote and answer reads, and still turn away its own clients' writes. This runs without load.
    pub(super) async fn require_all_writers(&self, healed: Instant) -> Result<(), RunStop> {
        if !self.profile.all_accept_writes || !self.damaged_members().is_empty() {
            return Ok(());
        }
        let deadline = Instant::now() + self.patience;
        for (member, vm) in self.vms.iter().enumerate() {
            let has_written =
                self.clients.progress.borrow().members[member].written >= Some(healed);
            while !has_written && !self.clients.probe_one(member, ClientCommand::Write).await {
                if Instant::now() >= deadline {
                    let place =
                        format!("on {}, which accepted writes before the faults", vm.label());
                    return Err(RunStop::Failed(self.no_writes(Anomaly::NoRecovery, &place)));
                }
                sleep(RETRY_INTERVAL).await;
            }
        }
        Ok(())
    }

    /// A register that refuses every compare-and-set is linearizable, but has not recovered. This runs without load.
    pub(super) async fn require_cas(&self) -> Result<(), RunStop> {
        if self.may_stay_down() {
            return Ok(());
        }
        let result = self.try_cas(self.patience).await;
        result.map_err(|why| RunStop::Failed(RunFailure::new(Anomaly::NoRecovery, why)))
    }

    pub(super) fn no_writes(&self, kind: Anomaly, when: &str) -> RunFailure {
        let mut errors = self.clients.errors(ClientCommand::Write);
        if self.test.load.client.is_some() {
            errors +=
                "\nif the servers look healthy, check that the client reconnects after an error";
        }
        RunFailure::new(
            kind,
            format!("no write was acknowledged for {} s {when}{errors}", self.patience.as_secs()),
        )
    }

    pub(in crate::testing::search::fault_test) async fn read_finally(&self) -> Result<(), RunStop> {
        let deadline = Instant::now() + self.patience;
        let rules = self.test.rules;
        let mut has_waited = false;
        if self.test.has_register() {
            // Concurrent reads may differ. Members that still do so in a second round are not linearizable.
            self.clients.probe(ClientCommand::Read).await;
        }
        loop {
            let began = Instant::now();
            let first =
                self.read_round(began + self.patience).await.map_err(|why| self.unreadable(why))?;
            let may_pass = |failure: RunFailure| {
                // A write that has timed out may still take effect between two reads.
                failure.kind == Anomaly::Diverged
                    || failure.kind == Anomaly::Lost && rules.allows_stale
            };
            let is_catching_up = !self.test.has_register()
                && began < deadline
                && set::check(&self.clients.history.log(), first, rules).is_err_and(may_pass);
            if !is_catching_up {
                unpoisoned(&self.state).final_from = Some(first);
                return Ok(());
            }
            if !std::mem::replace(&mut has_waited, true) {
                self.test.settings.progress.say(&format!(
                    "values are missing; the members have {} s to catch up",
                    self.patience.as_secs()
                ));
            }
            let pause = self.clients.progress.borrow().read_pause() / 4;
            sleep(pause.min(self.patience).max(RETRY_INTERVAL)).await;
        }
    }
}
