//! Waits until the cluster works again after its faults, and makes the final reads.

use tokio::time::{Instant, sleep, timeout};

use super::{PREPARATION_TIMEOUT, RunStop, TestRun};
use crate::base::erased::join::join_all;
use crate::testing::search::check::set::{self, SetState};
use crate::testing::search::fault_test::clients::{ClientCommand, RETRY_INTERVAL};
use crate::testing::search::history::{AwaitedState, RunEvent};
use crate::testing::search::servers::ServerMember;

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

    /// A server that has just been restarted may not exist yet.
    pub(super) async fn await_processes(&self) {
        let started = self.clients.servers.members.iter().map(ServerMember::wait_until_started);
        drop(timeout(self.recovery_limit, join_all(started)).await);
    }

    /// podman can take a minute in an emulated guest. That is no part of the server's recovery, nor of its measured start
    /// time, since the setup has started the container. If one never starts, the recovery fails afterwards.
    pub(super) async fn await_containers(&self) {
        let all_started = async {
            for member in &self.clients.servers.members {
                while member.is_container_starting().await {
                    // A register must still be read first, however late its server starts.
                    self.clients.note_server_start();
                    sleep(RETRY_INTERVAL * 5).await;
                }
            }
        };
        drop(timeout(PREPARATION_TIMEOUT, all_started).await);
    }

    pub(crate) async fn await_recovery(&self) -> Result<(), RunStop> {
        if self.may_stay_down() {
            self.clients.await_write(self.profile.fault_length()).await;
        } else if !self.clients.await_write(self.recovery_limit).await {
            return Err(self.no_recovery_stop("after the faults were healed"));
        }
        Ok(())
    }

    /// Waits for a write, and then for the members that the cluster has worked without.
    pub(super) async fn await_members_back(&self, has_restarted: bool) -> Result<(), RunStop> {
        self.await_recovery().await?;
        if self.profile.all_answer_reads {
            // On a busy host, the load alone can make a member's reads time out. The final reads decide, without load.
            drop(self.read_round(Instant::now() + self.recovery_limit).await);
        } else if has_restarted && !self.can_prove_rejoin() {
            // Nothing shows when a follower that refuses reads is back.
            sleep(self.profile.start_time).await;
        }
        Ok(())
    }

    /// A member may vote and answer reads, and still turn away its own clients' writes. This runs without load.
    pub(super) async fn require_all_writers(&self, healed: Instant) -> Result<(), RunStop> {
        if !self.profile.all_accept_writes || !self.damaged_members().is_empty() {
            return Ok(());
        }
        let deadline = Instant::now() + self.recovery_limit;
        for (member, vm) in self.vms.iter().enumerate() {
            let has_written =
                self.clients.progress.borrow().members[member].last_write_began >= Some(healed);
            while !has_written && !self.clients.probe_one(member, ClientCommand::Write).await {
                if Instant::now() >= deadline {
                    let place =
                        format!("on {}, which accepted writes before the faults", vm.label());
                    return Err(self.no_recovery_stop(&place));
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
        let result = self.try_cas(self.recovery_limit).await;
        result.map_err(|why| RunStop::stalled(AwaitedState::Recovery, why))
    }

    pub(super) fn no_recovery_stop(&self, when: &str) -> RunStop {
        RunStop::stalled(AwaitedState::Recovery, self.no_writes_message(when))
    }

    pub(super) fn no_writes_message(&self, when: &str) -> String {
        let mut errors = self.clients.describe_errors(ClientCommand::Write);
        if self.test.load.client.is_some() {
            errors +=
                "\nif the servers look healthy, check that the client reconnects after an error";
        }
        format!("no write was acknowledged for {} s {when}{errors}", self.recovery_limit.as_secs())
    }

    /// Reads on all members, until they agree or have had their time to. Returns `false` if a set is known to be wrong.
    pub(crate) async fn run_final_reads(&self) -> Result<bool, RunStop> {
        let history = &self.clients.history;
        let deadline = Instant::now() + self.recovery_limit;
        let awaited = if self.may_stay_down() {
            AwaitedState::ReadsAfterDamage
        } else {
            AwaitedState::Recovery
        };
        let mut is_announced = false;
        if self.test.has_register() {
            // Concurrent reads may differ. Members that still do so in a second round are not linearizable.
            self.clients.probe(ClientCommand::Read).await;
        }
        loop {
            let began = Instant::now();
            let first = self.read_round(began + self.recovery_limit).await;
            let round = first.map_err(|why| RunStop::stalled(awaited, why))?
                ..history.log().operations.len();
            let state = if self.test.has_register() {
                SetState::Correct
            } else {
                set::classify_round(&history.log(), round.clone(), self.test.rules)
            };
            if matches!(state, SetState::Correct | SetState::Wrong) || began >= deadline {
                self.log_event(RunEvent::FinalReads(round));
                return Ok(state == SetState::Correct);
            }
            if state == SetState::CatchingUp && !std::mem::replace(&mut is_announced, true) {
                self.test.settings.progress.say(&format!(
                    "values are missing; the members have {} s to catch up",
                    self.recovery_limit.as_secs()
                ));
            }
            let pause = self.clients.progress.borrow().set.read_pause() / 4;
            sleep(pause.min(self.recovery_limit).max(RETRY_INTERVAL)).await;
        }
    }
}
