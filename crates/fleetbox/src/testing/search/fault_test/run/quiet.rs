//! Gives a register rounds in which only one client writes.
//!
//! Under load, each write overlaps another that could have replaced it. A member could then drop every write unnoticed.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::TestRun;
use crate::api::cluster::{PlanKind, PlannedFault};
use crate::testing::search::fault_test::clients::{
    ClientCommand, ClientProgress, HeldClients, RETRY_INTERVAL,
};

const CAS_ROUNDS_MIN: usize = 3;

impl TestRun<'_> {
    /// Under load, every compare-and-set may have lost its race. Alone, one must succeed.
    pub(crate) async fn try_cas(&self, recovery_limit: Duration) -> Result<(), String> {
        let clients = &self.clients;
        let deadline = Instant::now() + recovery_limit;
        let mut attempts = 0;
        while self.test.has_cas() && !clients.progress.borrow().has_cas_succeeded {
            if attempts >= CAS_ROUNDS_MIN * self.vms.len() {
                if Instant::now() >= deadline {
                    return Err(format!(
                        "no compare-and-set succeeded{}",
                        clients.describe_errors(ClientCommand::Cas)
                    ));
                }
                sleep(RETRY_INTERVAL).await;
            }
            clients.probe(ClientCommand::Read).await;
            clients.probe_one(attempts % self.vms.len(), ClientCommand::Cas).await;
            attempts += 1;
        }
        Ok(())
    }

    /// Each member in turn writes a value and reads it back. `fault` is about to be healed.
    pub(crate) async fn quiet_round(&self, fault: Option<&PlannedFault>) {
        if !self.test.has_register() {
            return;
        }
        let clients = &self.clients;
        let _turn = self.quiet_round_lock.lock().await;
        let skewed = fault
            .filter(|it| it.kind() == PlanKind::ClockJump)
            .map_or_default(|it| self.member_indexes(it));
        // A member that is cut off would only make the others wait for its timeout.
        let may_write = |progress: &ClientProgress, member: usize| {
            let state = &progress.members[member];
            !state.is_paused
                && (fault.is_none()
                    || skewed.contains(&member)
                    || !state.has_failed(ClientCommand::Write))
        };
        let limit: Duration = *clients.timeout.borrow();
        let _writers = clients.hold(HeldClients::Writers, |_| true);
        // The timeout is at least three times the slowest healthy operation.
        clients.wait_for(limit / 3, |progress| progress.writes_in_flight == 0).await;
        for member in 0..self.vms.len() {
            let turn = async {
                if clients.probe_one(member, ClientCommand::Write).await
                    && !clients.probe_one(member, ClientCommand::Read).await
                {
                    clients.probe(ClientCommand::Read).await;
                }
            };
            let has_turn = may_write(&clients.progress.borrow(), member);
            if has_turn {
                // Operations do not time out by themselves if their VM is paused meanwhile.
                drop(timeout(limit * 2, turn).await);
            }
        }
    }
}
