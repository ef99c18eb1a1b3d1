//! Waits until the cluster works again after its faults, and then makes the *final reads*.
//!
//! A cluster has recovered once it can do everything that it did in the *baseline*, the test's first run without
//! faults. Each wait here is bounded by the run's recovery limit, and a required state that does not come in time fails
//! the run with `no_recovery`.
//!
//! The final reads are one read on each member, without load. They tell a lost write from a stale read: a value that
//! they still lack is considered lost. So they are repeated for as long as a member may still be catching up.
//!
//! The *load* is the clients' continuous stream of writes and reads. The clients test either a *set*, to which each
//! write adds a new number, or a *register*, whose single value each write replaces.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::{PREPARATION_TIMEOUT, RunStop, TestRun};
use crate::base::erased::join::join_all;
use crate::testing::search::check::set::{self, SetState};
use crate::testing::search::fault_test::clients::{ClientCommand, RETRY_INTERVAL};
use crate::testing::search::history::{AwaitedState, RunEvent};
use crate::testing::search::servers::ServerMember;

const CONTAINER_POLL: Duration = Duration::from_secs(1);

impl TestRun<'_> {
    /// Returns the labels of the members whose files this run has *damaged*, that is, corrupted on purpose.
    pub(super) fn damaged_members(&self) -> Vec<&str> {
        let members = self.clients.servers.members.iter();
        members.filter(|member| member.is_damaged()).map(|member| &*member.label).collect()
    }

    /// Whether the cluster is allowed to remain unavailable. A damaged member may refuse to start, and the others only
    /// have to continue without it if they are a majority and the system can fail over.
    pub(super) fn may_stay_down(&self) -> bool {
        let damaged_count = self.damaged_members().len();
        let has_undamaged_majority = damaged_count * 2 < self.vms.len();
        let must_continue = self.profile.needs_majority_progress && has_undamaged_majority;
        damaged_count > 0 && !must_continue
    }

    /// Waits until every server's processes exist, which can take a while after a restart.
    pub(super) async fn await_processes(&self) {
        let started = self.clients.servers.members.iter().map(ServerMember::wait_until_started);
        drop(timeout(self.recovery_limit, join_all(started)).await);
    }

    /// Waits until podman has started the container of each server that runs in one.
    ///
    /// That can take a minute in an emulated guest, and must not use up the time for the server's recovery. The
    /// measured start time does not cover it either, because the setup had already started the container. If a
    /// container never starts, the recovery fails afterwards.
    pub(super) async fn await_containers(&self) {
        let all_started = async {
            for member in &self.clients.servers.members {
                while member.is_container_starting().await {
                    // After a server's start, a register's writers pause until a read has succeeded, because a write
                    // would hide a value that the restart has lost. That pause has a time limit, so keep restarting its
                    // timer until the container is up.
                    self.clients.note_server_start();
                    sleep(CONTAINER_POLL).await;
                }
            }
        };
        drop(timeout(PREPARATION_TIMEOUT, all_started).await);
    }

    /// Waits until a new write is acknowledged, and otherwise stops the run. The load must be running.
    pub(crate) async fn await_recovery(&self) -> Result<(), RunStop> {
        if self.may_stay_down() {
            // The cluster gets a short time to come back, but need not.
            self.clients.await_write(self.profile.fault_length()).await;
        } else if !self.clients.await_write(self.recovery_limit).await {
            return Err(self.no_recovery_stop("after the faults were healed"));
        }
        Ok(())
    }

    /// Waits for a write, and then for the remaining members, since a majority can write without them. `has_restarted`
    /// says whether any server has been restarted.
    pub(super) async fn await_members_back(&self, has_restarted: bool) -> Result<(), RunStop> {
        self.await_recovery().await?;
        if self.profile.all_answer_reads {
            // On a busy host, the load alone can make a member's reads time out. A failure is therefore ignored here,
            // and left to the final reads, which run without load.
            drop(self.read_round(Instant::now() + self.recovery_limit).await);
        } else if has_restarted && !self.can_prove_rejoin() {
            // Some members refuse reads, and the *rejoin proof*, which isolates other members until a write needs the
            // restarted one, does not apply. So nothing shows when that member is back, and it gets the usual start
            // time.
            sleep(self.profile.start_time).await;
        }
        Ok(())
    }

    /// If every member accepted writes in the baseline, requires each one to acknowledge a write after `healed_at`. A
    /// member may vote and answer reads, and still refuse its own clients' writes. The load must have stopped.
    pub(super) async fn require_all_writers(&self, healed_at: Instant) -> Result<(), RunStop> {
        // A damaged member may refuse to start, so after damage the baseline is no longer the standard.
        if !self.profile.all_accept_writes || !self.damaged_members().is_empty() {
            return Ok(());
        }
        let deadline = Instant::now() + self.recovery_limit;
        for (member, vm) in self.vms.iter().enumerate() {
            let has_written_under_load =
                self.clients.progress.borrow().members[member].has_write_since(healed_at);
            if has_written_under_load {
                continue;
            }
            while !self.clients.probe_one(member, ClientCommand::Write).await {
                if Instant::now() >= deadline {
                    let situation =
                        format!("on {}, which accepted writes before the faults", vm.label());
                    return Err(self.no_recovery_stop(&situation));
                }
                sleep(RETRY_INTERVAL).await;
            }
        }
        Ok(())
    }

    /// Requires a successful compare-and-set, if the test has that operation. A register that refuses every one is
    /// linearizable, but has not recovered. The load must have stopped.
    pub(super) async fn require_cas(&self) -> Result<(), RunStop> {
        if self.may_stay_down() {
            return Ok(());
        }
        let result = self.try_cas(self.recovery_limit).await;
        result.map_err(|message| RunStop::stalled(AwaitedState::Recovery, message))
    }

    /// Returns the reason to stop the run for a cluster that has acknowledged no write within the recovery limit.
    pub(super) fn no_recovery_stop(&self, situation: &str) -> RunStop {
        RunStop::stalled(AwaitedState::Recovery, self.no_writes_message(situation))
    }

    /// Describes an outage, with each member's latest write error. `situation` completes the sentence, as in `after the
    /// faults were healed`.
    pub(super) fn no_writes_message(&self, situation: &str) -> String {
        let mut errors = self.clients.describe_errors(ClientCommand::Write);
        if self.test.load.client.is_some() {
            errors +=
                "\nif the servers look healthy, check that the client reconnects after an error";
        }
        format!(
            "no write was acknowledged for {} s {situation}{errors}",
            self.recovery_limit.as_secs()
        )
    }

    /// Reads on all members until they agree or have had their time to catch up, and logs the last round as the final
    /// reads. Returns `false` if a set is wrong at that point. For a register it always returns `true`, because its
    /// history is only checked for linearizability at the end of the run.
    pub(crate) async fn run_final_reads(&self) -> Result<bool, RunStop> {
        let history = &self.clients.history;
        let deadline = Instant::now() + self.recovery_limit;
        // If damage excuses an outage, failing reads only make the run inconclusive.
        let awaited = if self.may_stay_down() {
            AwaitedState::ReadsAfterDamage
        } else {
            AwaitedState::Recovery
        };

        // The reads of one round are concurrent, so linearizability allows them to differ. A register therefore gets an
        // extra round. Members that still differ in the second one are not linearizable.
        if self.test.has_register() {
            self.clients.probe(ClientCommand::Read).await;
        }

        let mut has_announced_wait = false;
        loop {
            let round_began = Instant::now();
            let first_read = self
                .read_round(round_began + self.recovery_limit)
                .await
                .map_err(|message| RunStop::stalled(awaited, message))?;
            let round = first_read..history.log().operations.len();

            // Only a set's reads can show that a member is still catching up, so a register's loop ends here.
            let state = if self.test.has_register() {
                SetState::Correct
            } else {
                set::classify_round(&history.log(), round.clone(), self.test.rules)
            };
            // A set that is neither correct nor definitely wrong may still become correct, so it is read again. Only a
            // round that began after the deadline shows that the members have had their full time.
            let is_decided = matches!(state, SetState::Correct | SetState::Wrong);
            if is_decided || round_began >= deadline {
                self.log_event(RunEvent::FinalReads(round));
                return Ok(state == SetState::Correct);
            }

            if state == SetState::CatchingUp && !has_announced_wait {
                has_announced_wait = true;
                self.test.settings.progress.say(&format!(
                    "values are missing; the members have {} s to catch up",
                    self.recovery_limit.as_secs()
                ));
            }
            self.pause_between_read_rounds(self.recovery_limit).await;
        }
    }
}
