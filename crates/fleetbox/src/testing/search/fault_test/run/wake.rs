//! Reads on a member as soon as its VM wakes up from a pause, and reports if that read was late.
//!
//! The server may still trust a lease that ran out during the pause. But its clocks run again from the moment it wakes up,
//! so the read races with the rest of that lease.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout_at};

use super::TestRun;
use crate::base::mutex::unpoisoned;
use crate::testing::search::agent::MemberRequest;

/// How long a resumed VM's wall clock may stay behind, for the read that has waited there.
const STALE_CLOCK_TIME: Duration = Duration::from_secs(5);
/// The report rounds a delay up to a multiple of this, and omits one that is shorter.
const DELAY_STEP_S: f64 = 0.25;

impl TestRun<'_> {
    /// Leaves the host's processors to the VM that is about to wake up.
    pub(super) async fn prepare_wake(&self, paused: usize) {
        self.rest_others(paused, true);
        // The operations that are under way take about as long as a read.
        let read_time = self.clients.progress.borrow().read_time;
        sleep(read_time.min(STALE_CLOCK_TIME)).await;
    }

    /// Waits for the extra read that was sent to the paused VM.
    pub(super) async fn await_first_read(&self, woken: usize) {
        let clients = &self.clients;
        let began = Instant::now();
        let deadline = began + STALE_CLOCK_TIME;
        // The agent takes requests in order, so it has started the read when it answers this one.
        if let Some(agent) = clients.servers.members[woken].agent() {
            drop(timeout_at(deadline, agent.call::<f64>(MemberRequest::ReadClock)).await);
        }
        // A correct server may let the read hang. It then counts as having arrived after a read's usual time.
        let arrival = deadline.min(Instant::now() + clients.progress.borrow().read_time);
        drop(timeout_at(arrival, clients.until_probe_is_idle(woken)).await);
        self.rest_others(woken, false);
        if self.profile.pause_stops_clocks == Some(true) {
            unpoisoned(&self.state).not_tested.extend(untested_leases(began.elapsed()));
        }
        drop(timeout_at(deadline, clients.until_probe_is_idle(woken)).await);
    }

    fn rest_others(&self, except: usize, is_resting: bool) {
        self.clients.progress.send_modify(|progress| {
            for (place, member) in progress.members.iter_mut().enumerate() {
                if place != except {
                    member.is_resting = is_resting;
                }
            }
        });
    }
}

fn untested_leases(delay: Duration) -> Option<String> {
    let steps = (delay.as_secs_f64() / DELAY_STEP_S).ceil();
    let seconds = steps * DELAY_STEP_S;
    (steps > 1.0).then(|| {
        format!("a lease with less than {seconds} s left, as the first read after the pause took up to that long; a faster client can find more stale reads")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_late_read_is_reported() {
        assert_eq!(untested_leases(Duration::from_millis(250)), None);
        let gap = untested_leases(Duration::from_millis(1100)).unwrap();
        assert!(gap.starts_with("a lease with less than 1.25 s left"), "{gap}");
    }
}
