//! How fast the clients work. They slow down as the history grows, so that a long run stays within its limits.

use std::time::Duration;

pub(super) const OPERATIONS_MAX: usize = 1_000_000;
const VALUES_MAX: usize = 30_000_000;
/// A client's pace halves this many times on the way to a limit.
const SLOWDOWNS: usize = 20;
/// At first, all writers together start at most 5,000 operations a second.
const PAUSE_PER_OPERATION: Duration = Duration::from_micros(200);
const PAUSE_PER_VALUE: Duration = Duration::from_micros(200);
/// The writers' pace halves whenever a run has added this many values to the set. That keeps the set below 100,000 values for
/// hours, which is where some servers begin to cut their replies into pages.
const ADDS_PER_SLOWDOWN: usize = 6000;
/// A longer pause would look like an outage.
const WRITE_PAUSE_MAX: Duration = Duration::from_secs(2);
/// The time of a smaller read says little about the time for each value.
const TIMED_VALUES_MIN: usize = 1000;
/// A batch of this many lines still fits into a pipe.
const BATCH_MAX: usize = 256;
/// A batch should take about this long. A longer one would keep a client busy with old requests after a fault has begun.
const BATCH_TIME: Duration = Duration::from_millis(300);

fn slowdown(used: usize, limit: usize) -> u32 {
    1 << (used.min(limit) / (limit / SLOWDOWNS))
}

/// The shortest time for `count` operations of a long-lived client, after `operations` in the whole run.
pub(super) fn operation_pause(count: usize, operations: usize) -> Duration {
    PAUSE_PER_OPERATION * count as u32 * slowdown(operations, OPERATIONS_MAX)
}

/// How a run's set grows, and what it costs to read.
#[derive(Clone, Copy, Default)]
pub(in crate::testing::search::fault_test) struct SetGrowth {
    /// The writes that may have added a value, other than those of the preload.
    added: usize,
    values_read: usize,
    /// The size of the largest read, how long it took, and how many values may have been added since.
    largest_read: usize,
    pub read_time: Duration,
    unread: usize,
}

impl SetGrowth {
    pub(super) fn note_write(&mut self, is_preload: bool) {
        self.added += usize::from(!is_preload);
        self.unread += 1;
    }

    pub(super) fn note_read(&mut self, values: usize, time: Duration) {
        self.values_read += values;
        if values >= self.largest_read {
            *self = Self { largest_read: values, read_time: time, unread: 0, ..*self };
        }
    }

    pub(super) fn is_full(self) -> bool {
        self.values_read >= VALUES_MAX
    }

    /// The shortest time for `count` writes.
    pub(super) fn write_pause(self, count: usize) -> Duration {
        let slowdown = slowdown(self.added, ADDS_PER_SLOWDOWN * SLOWDOWNS);
        (PAUSE_PER_OPERATION * count as u32 * slowdown).min(WRITE_PAUSE_MAX)
    }

    /// Without this pause between reads, the history would grow with the square of the time.
    pub(crate) fn read_pause(self) -> Duration {
        PAUSE_PER_VALUE * self.largest_read as u32 * slowdown(self.values_read / 2, VALUES_MAX)
    }

    /// Three times as long as a read of the whole set should take by now.
    pub(super) fn time_for_read(self) -> Duration {
        let size = (self.largest_read + self.unread) as u32;
        self.read_time * 3 * size / self.largest_read.max(TIMED_VALUES_MIN) as u32
    }
}

/// The size of the next batch, after one of `size` writes has succeeded in `time`.
pub(super) fn next_batch(size: usize, time: Duration) -> usize {
    let fitting = size as u128 * BATCH_TIME.as_micros() / time.as_micros().max(1);
    (fitting as usize).clamp(1, BATCH_MAX.min(size * 4))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Three members answer each write at once, and a read in 250 µs for each value. Returns the set after this much time.
    fn fastest_run(length: Duration) -> SetGrowth {
        let mut set = SetGrowth::default();
        let mut batch = 1;
        let mut next_read = Duration::ZERO;
        let mut now = Duration::ZERO;
        while now < length {
            let pause = set.write_pause(batch * 3).max(operation_pause(batch * 3, set.added));
            assert!(pause <= WRITE_PAUSE_MAX, "{pause:?}");
            (0..batch * 3).for_each(|_| set.note_write(false));
            batch = next_batch(batch, pause);
            now += pause;
            if now > next_read {
                let time = Duration::from_micros(250) * set.added as u32;
                assert!(time < set.time_for_read().max(Duration::from_secs(5)), "{}", set.added);
                (0..3).for_each(|_| set.note_read(set.added, time));
                next_read = now + set.read_pause();
            }
        }
        set
    }

    #[test]
    fn the_fastest_clients_stay_within_the_limits() {
        assert!(fastest_run(Duration::from_secs(10)).added > 10_000);
        assert!(fastest_run(Duration::from_hours(2)).added < 80_000);
        let day = fastest_run(Duration::from_hours(24));
        assert!(day.added < OPERATIONS_MAX && !day.is_full(), "{} {}", day.added, day.values_read);
    }
}
