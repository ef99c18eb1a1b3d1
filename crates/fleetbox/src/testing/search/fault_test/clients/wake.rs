//! Gets a read to a member as soon as possible after its paused VM resumes, to catch a stale read.
//!
//! Many leaders answer reads locally while they hold a *lease*, a time during which they assume that no other leader is
//! elected. Pausing a VM can stop its clocks, so the server may wake up trusting a lease that has really expired. Its
//! clocks run again from that moment, so a read only reveals the bug if it arrives within the rest of the lease.
//!
//! To win that race, the run sends an extra read while the VM is still paused, and stops the other members' clients so
//! that they do not compete for the host's processors. The report says how long the read took anyway, since a shorter
//! lease would have gone unnoticed.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout_at};

use super::{ClientCommand, ClientHold, Clients, HeldClients};
use crate::testing::search::agent::MemberRequest;

/// The longest wait for the read. The resumed VM's wall clock is only corrected afterwards, because that would end a
/// lease that is based on it.
const STALE_CLOCK_TIME: Duration = Duration::from_secs(5);
/// The report rounds a delay up to a multiple of this, so that similar runs share one line.
const DELAY_STEP_S: f64 = 0.25;

/// Stops the clients of all other members, and gives their operations time to end. Call this before the VM resumes, and
/// pass the hold to [`await_first_read`].
pub(crate) async fn prepare_wake(clients: &Clients<'_>, paused_member: usize) -> ClientHold {
    let hold = clients.hold(HeldClients::All, |member| member != paused_member);
    // The operations in flight take about as long as a read.
    let read_time = clients.progress.borrow().set.read_time;
    sleep(read_time.min(STALE_CLOCK_TIME)).await;
    hold
}

/// Waits for the extra read on a member that has just resumed, and releases the hold on the other members' clients.
/// Returns a line for the report that says which leases are too short for that read to have tested them.
pub(crate) async fn await_first_read(
    clients: &Clients<'_>,
    woken_member: usize,
    hold_on_others: Option<ClientHold>,
) -> String {
    let began = Instant::now();
    let deadline = began + STALE_CLOCK_TIME;

    // The clock's value is not needed. The agent that runs the clients in the guest handles requests in order, so once
    // it answers this one, it has started the read.
    if let Some(agent) = clients.servers.members[woken_member].agent() {
        drop(timeout_at(deadline, agent.call::<f64>(MemberRequest::ReadClock)).await);
    }

    // The read occupies the member's *probe*, its client for single commands, so an idle probe means that the read has
    // ended. A correct server may let the read hang while it waits for a quorum. So the other clients only stay stopped
    // until the read has probably reached the server.
    let probable_arrival = Instant::now() + clients.progress.borrow().set.read_time;
    drop(
        timeout_at(deadline.min(probable_arrival), clients.wait_for_idle_probe(woken_member)).await,
    );
    drop(hold_on_others);

    // A reply gives a true upper bound for the read's arrival. Without a reply, there is only the estimate.
    let has_ended = timeout_at(deadline, clients.wait_for_idle_probe(woken_member)).await.is_ok();
    let has_timed_out =
        clients.progress.borrow().members[woken_member].has_timed_out(ClientCommand::Read);
    if has_ended && !has_timed_out {
        untested_leases(began.elapsed(), "took up to that long")
    } else {
        untested_leases(
            probable_arrival - began,
            "got no reply, and probably took that long to arrive",
        )
    }
}

/// Describes the leases that a read with this delay could not test. Even the fastest read misses some, because a lease
/// may be about to expire when the pause begins.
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
