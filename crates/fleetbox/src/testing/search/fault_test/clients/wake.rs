//! Reads on a member as soon as its paused VM wakes up.
//!
//! The server may still trust a lease that ran out during the pause. But its clocks run again from the moment it wakes up,
//! so the read races with the rest of that lease.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout_at};

use super::{ClientCommand, ClientHold, Clients, HeldClients};
use crate::testing::search::agent::MemberRequest;

/// How long a resumed VM's wall clock may stay behind, for the read that has waited there.
const STALE_CLOCK_TIME: Duration = Duration::from_secs(5);
/// The report rounds a delay up to a multiple of this, so that similar runs share a line.
const DELAY_STEP_S: f64 = 0.25;

/// Leaves the host's processors to the VM that is about to wake up.
pub(crate) async fn prepare_wake(clients: &Clients<'_>, paused: usize) -> ClientHold {
    let others = clients.hold(HeldClients::All, |member| member != paused);
    // The operations that are under way take about as long as a read.
    let read_time = clients.progress.borrow().set.read_time;
    sleep(read_time.min(STALE_CLOCK_TIME)).await;
    others
}

/// Waits for the extra read that was sent to the paused VM. Returns a description of the leases that it came too late for.
pub(crate) async fn await_first_read(
    clients: &Clients<'_>,
    woken: usize,
    others: Option<ClientHold>,
) -> String {
    let began = Instant::now();
    let deadline = began + STALE_CLOCK_TIME;
    // The agent takes requests in order, so it has started the read when it answers this one.
    if let Some(agent) = clients.servers.members[woken].agent() {
        drop(timeout_at(deadline, agent.call::<f64>(MemberRequest::ReadClock)).await);
    }
    // A correct server may let the read hang, so the others only rest until it has probably arrived.
    let usual_arrival = Instant::now() + clients.progress.borrow().set.read_time;
    drop(timeout_at(deadline.min(usual_arrival), clients.wait_for_idle_probe(woken)).await);
    drop(others);

    let has_ended = timeout_at(deadline, clients.wait_for_idle_probe(woken)).await.is_ok();
    let has_timed_out = clients.progress.borrow().members[woken].has_timed_out(ClientCommand::Read);
    if has_ended && !has_timed_out {
        untested_leases(began.elapsed(), "took up to that long")
    } else {
        untested_leases(
            usual_arrival - began,
            "got no reply, and probably took that long to arrive",
        )
    }
}

/// Even the fastest read leaves a gap, because a lease may have any time left when the pause begins.
fn untested_leases(delay: Duration, reason: &str) -> String {
    let steps = (delay.as_secs_f64() / DELAY_STEP_S).ceil().max(1.0);
    let seconds = steps * DELAY_STEP_S;
    format!(
        "a lease with less than {seconds} s left, as the first read after the pause {reason}; \
         if the client caused that delay, a faster one can find more stale reads"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_delay_is_reported_and_rounded_up() {
        for (millis, seconds) in [(0, "0.25"), (120, "0.25"), (250, "0.25"), (1100, "1.25")] {
            let gap = untested_leases(Duration::from_millis(millis), "");
            assert!(gap.starts_with(&format!("a lease with less than {seconds} s left")), "{gap}");
        }
    }
}
