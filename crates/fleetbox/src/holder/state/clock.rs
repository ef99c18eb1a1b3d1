//! The arithmetic for setting a restored guest's clock over a channel with an unknown delay.
//!
//! The host sends a time, and the guest sets its clock and replies with a reading. Each round trip bounds the clock's
//! error and gives a delay estimate for the next attempt. The messages are sent by `set_clock` in `save.rs`, which
//! handles restores as well as saves.

use std::time::Duration;

/// How far a restored guest's clock may be from the host's.
const CLOCK_ERROR_MAX: Duration = Duration::from_millis(25);

/// The state of synchronizing one guest's clock. All timestamps are Unix times.
#[derive(Debug, Default)]
pub(super) struct GuestClockSync {
    /// The estimated time from sending a message to its arrival.
    one_way_delay: Duration,
}

impl GuestClockSync {
    /// The time to send if the message is sent at `now`.
    pub(super) fn time_to_send(&self, now: Duration) -> Duration {
        now + self.one_way_delay
    }

    /// Updates the delay estimate, and returns whether the guest's clock is certain to be within the tolerance.
    ///
    /// `sent` and `received` are the host's times for the request and its reply. `guest_time` is what the guest read
    /// after setting its clock.
    ///
    /// No reply can pass if its round trip exceeds twice the tolerance. If that keeps happening, the caller gives up
    /// after a fixed number of attempts, logs a warning, and keeps the last setting.
    pub(super) fn check_reply(
        &mut self,
        sent: Duration,
        guest_time: Duration,
        received: Duration,
    ) -> bool {
        // On a busy host, the delay alone can exceed the tolerance. Assume that the next request takes as long.
        self.one_way_delay = received.saturating_sub(sent) / 2;
        // The guest read its clock at some point during the round trip, so the worst case is at one of its ends.
        guest_time.abs_diff(sent).max(guest_time.abs_diff(received)) <= CLOCK_ERROR_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    /// Simulates round trips with the given request and reply delays in milliseconds. Returns how many were needed, and
    /// the clock's remaining error.
    fn set(delays: &[(u64, u64)]) -> Option<(usize, Duration)> {
        let mut sync = GuestClockSync::default();
        let mut now = ms(1_000_000);
        for (count, (there, back)) in delays.iter().enumerate() {
            let sent = now;
            let guest_time = sync.time_to_send(now);
            now += ms(there + back);
            if sync.check_reply(sent, guest_time, now) {
                return Some((count + 1, guest_time.abs_diff(sent + ms(*there))));
            }
        }
        None
    }

    #[test]
    fn a_quick_answer_is_enough() {
        assert_eq!(set(&[(1, 2)]), Some((1, ms(1))));
        assert_eq!(set(&[(25, 0)]), Some((1, ms(25))));
    }

    #[test]
    fn on_a_busy_host_the_time_a_question_takes_is_allowed_for() {
        assert_eq!(set(&[(20, 20), (20, 20)]), Some((2, ms(0))));
        assert_eq!(set(&[(35, 10), (35, 10)]), Some((2, ms(12) + ms(1) / 2)));
        assert_eq!(set(&[(300, 20), (3, 3), (3, 3)]), Some((3, ms(0))), "one was late");
    }

    #[test]
    fn nothing_is_taken_for_right_that_may_be_wrong() {
        assert_eq!(set(&[(30, 30); 8]), None);
        let mut sync = GuestClockSync::default();
        assert!(!sync.check_reply(ms(100), ms(100), ms(126)), "it may have stood for long");
        assert!(!sync.check_reply(ms(100), ms(130), ms(104)));
        assert!(!sync.check_reply(ms(100), ms(0), ms(104)));
    }
}
