//! Owns the arithmetic of setting a guest's clock by messages that take time: which time to send, and how far off the
//! clock may be afterwards. It must not do any I/O.

use std::time::Duration;

/// How far a restored guest's clock may be from the host's.
const CLOCK_ERROR_MAX: Duration = Duration::from_millis(25);

/// The state of setting one clock. All times are the host's or the guest's, since 1970.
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

    /// Whether the clock is right. The message was sent at `sent`, the guest read its clock as `there` after setting
    /// it, and the answer came at `came`. The clock must be right whenever between `sent` and `came` the guest read it.
    pub(super) fn check_reply(
        &mut self,
        sent: Duration,
        there: Duration,
        received: Duration,
    ) -> bool {
        // On a busy host a message may take longer than the clock may be off, and so may the next one.
        self.one_way_delay = received.saturating_sub(sent) / 2;
        there.abs_diff(sent).max(there.abs_diff(received)) <= CLOCK_ERROR_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    /// Sets a clock with messages that take so long there and back. Returns after how many messages the clock is right,
    /// and how far off it then is.
    fn set(delays: &[(u64, u64)]) -> Option<(usize, Duration)> {
        let (mut sync, mut now) = (GuestClockSync::default(), ms(1_000_000));
        for (count, (there, back)) in delays.iter().enumerate() {
            let (sent, guest_time) = (now, sync.time_to_send(now));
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
