//! Reads on a member as soon as its VM wakes up from a pause, and reports how late that read was.
//!
//! The server may still trust a lease that ran out during the pause. But its clocks run again from the moment it wakes up,
//! so the read races with the rest of that lease.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout_at};

use super::TestRun;
use crate::base::mutex::unpoisoned;
use crate::testing::search::agent::MemberRequest;
use crate::testing::search::fault_test::clients::ClientCommand;

/// How long a resumed VM's wall clock may stay behind, for the read that has waited there.
const STALE_CLOCK_TIME: Duration = Duration::from_secs(5);
/// The report rounds a delay up to a multiple of this, so that similar runs share a line.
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
        // A correct server may let the read hang, so the others only rest until it has probably arrived.
        let usual_arrival = Instant::now() + clients.progress.borrow().read_time;
        drop(timeout_at(deadline.min(usual_arrival), clients.until_probe_is_idle(woken)).await);
        self.rest_others(woken, false);

        let has_ended = timeout_at(deadline, clients.until_probe_is_idle(woken)).await.is_ok();
        let has_timed_out =
            clients.progress.borrow().members[woken].has_timed_out(ClientCommand::Read);
        let delay = if has_ended && !has_timed_out {
            ReadDelay::AtMost(began.elapsed())
        } else {
            ReadDelay::Estimated(usual_arrival - began)
        };
        if self.profile.pause_stops_clocks == Some(true) {
            unpoisoned(&self.state).not_tested.push(delay.untested_leases());
        }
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

/// The time from the end of a pause until the first read reached the server.
#[derive(Clone, Copy)]
enum ReadDelay {
    /// The read ended after this time.
    AtMost(Duration),
    /// The read got no reply, so only the usual time of a read is known.
    Estimated(Duration),
}

impl ReadDelay {
    /// Even the fastest read leaves a gap, because a lease may have any time left when the pause begins.
    fn untested_leases(self) -> String {
        let (delay, reason) = match self {
            Self::AtMost(delay) => (delay, "took up to that long"),
            Self::Estimated(delay) => {
                (delay, "got no reply, and probably took that long to arrive")
            }
        };
        let steps = (delay.as_secs_f64() / DELAY_STEP_S).ceil().max(1.0);
        let seconds = steps * DELAY_STEP_S;
        format!(
            "a lease with less than {seconds} s left, as the first read after the pause {reason}; \
             if the client caused that delay, a faster one can find more stale reads"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_delay_is_reported_and_rounded_up() {
        for (millis, seconds) in [(0, "0.25"), (120, "0.25"), (250, "0.25"), (1100, "1.25")] {
            let gap = ReadDelay::AtMost(Duration::from_millis(millis)).untested_leases();
            assert!(gap.starts_with(&format!("a lease with less than {seconds} s left")), "{gap}");
        }
    }

    #[test]
    fn an_estimate_is_not_called_a_bound() {
        let gap = ReadDelay::Estimated(Duration::from_secs(7)).untested_leases();
        assert!(gap.contains("less than 7 s") && gap.contains("probably"), "{gap}");
    }
}
