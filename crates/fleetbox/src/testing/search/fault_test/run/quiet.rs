//! Tests a *register*, a single value that each write replaces, in *quiet rounds*, in which only one client writes at a
//! time. Nothing here applies to a test that adds numbers to a set.
//!
//! Under *load*, when all clients work continuously, each write overlaps another one that could have replaced its value
//! at once. So no read has to return it, and a member that drops every write would still look linearizable. If a write
//! is the only one in flight, the next read must return its value. Likewise, a compare-and-set can lose every race
//! under load, but must succeed alone.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::TestRun;
use crate::api::cluster::{PlanKind, PlannedFault};
use crate::testing::search::fault_test::clients::{ClientCommand, HeldClients, RETRY_INTERVAL};

/// Each member gets at least this many attempts at a compare-and-set, however short the time limit is.
const CAS_ROUNDS_MIN: usize = 3;

impl TestRun<'_> {
    /// Tries a compare-and-set on each member in turn, until one has succeeded. It does nothing if one already has, or
    /// if the test has no compare-and-set. The load must have stopped.
    pub(crate) async fn try_cas(&self, time_limit: Duration) -> Result<(), String> {
        if !self.test.has_cas() {
            return Ok(());
        }
        let clients = &self.clients;
        let deadline = Instant::now() + time_limit;
        let attempts_min = CAS_ROUNDS_MIN * self.vms.len();
        let mut attempts = 0;
        while !clients.progress.borrow().has_cas_succeeded {
            if attempts >= attempts_min {
                if Instant::now() >= deadline {
                    let errors = clients.describe_errors(ClientCommand::Cas);
                    return Err(format!("no compare-and-set succeeded{errors}"));
                }
                sleep(RETRY_INTERVAL).await;
            }

            // The read finds the current value, which the compare-and-set then expects.
            clients.probe(ClientCommand::Read).await;
            clients.probe_one(attempts % self.vms.len(), ClientCommand::Cas).await;
            attempts += 1;
        }
        Ok(())
    }

    /// Stops the writers, and lets each member in turn write a value and read it back. The checker judges the results.
    ///
    /// `active_fault` is the fault that is about to be healed, or `None` if the cluster should be healthy.
    pub(crate) async fn quiet_round(&self, active_fault: Option<&PlannedFault>) {
        if !self.test.has_register() {
            return;
        }
        let clients = &self.clients;
        let _lock = self.quiet_round_lock.lock().await;
        let operation_timeout: Duration = *clients.timeout.borrow();
        let _writer_hold = clients.hold(HeldClients::Writers, |_| true);

        // Wait for the writes in flight, but not for one that hangs. The default timeout is at least three times the
        // slowest healthy operation, so a third of it is enough.
        clients.wait_for(operation_timeout / 3, |progress| progress.writes_in_flight == 0).await;

        for member in 0..self.vms.len() {
            if self.gets_quiet_turn(member, active_fault) {
                // The turn needs a limit of its own, because operations do not time out while their VM is paused.
                drop(timeout(operation_timeout * 2, self.write_and_read_back(member)).await);
            }
        }
    }

    /// Whether the member takes part in a quiet round.
    fn gets_quiet_turn(&self, member: usize, active_fault: Option<&PlannedFault>) -> bool {
        let progress = self.clients.progress.borrow();
        let member_progress = &progress.members[member];
        if member_progress.is_paused {
            return false;
        }
        let Some(fault) = active_fault else { return true };

        // During a fault, a member whose writes fail is probably cut off, and would only make the others wait for its
        // timeout. A member whose clock the fault has moved always gets its turn, because its write is the one that
        // exposes a system which orders writes by their wall-clock time.
        let has_skewed_clock =
            fault.kind() == PlanKind::ClockJump && self.member_indexes(fault).contains(&member);
        has_skewed_clock || !member_progress.has_failed(ClientCommand::Write)
    }

    async fn write_and_read_back(&self, member: usize) {
        let clients = &self.clients;
        if !clients.probe_one(member, ClientCommand::Write).await {
            return;
        }
        // A member may accept writes but refuse reads. Any other member can then show the value.
        if !clients.probe_one(member, ClientCommand::Read).await {
            clients.probe(ClientCommand::Read).await;
        }
    }
}
