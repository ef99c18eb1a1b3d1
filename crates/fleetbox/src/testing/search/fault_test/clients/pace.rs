//! Computes how fast the clients may work, so that a run's history stays within its size limits however long it lasts.
//!
//! A fast client could reach a million operations in minutes. And since each write adds a number to a *set* and each
//! read returns all of it, the recorded reads would grow with the square of the time. The clients therefore start at
//! full speed, and halve their speed each time they have used up another fraction of a limit. Nothing here does I/O.

use std::time::Duration;

/// A run stops when it reaches this many operations.
pub(super) const OPERATIONS_MAX: usize = 1_000_000;
/// A run stops when its reads have returned this many values in total.
const VALUES_MAX: usize = 30_000_000;
/// The clients' speed halves this many times on the way to a limit.
const SLOWDOWNS: usize = 20;
/// At first, all writers together start at most 5,000 operations a second.
const PAUSE_PER_OPERATION: Duration = Duration::from_micros(200);
/// At first, a reader pauses this long for each value in the set.
const PAUSE_PER_VALUE: Duration = Duration::from_micros(200);
/// The writers' speed halves whenever a run has added this many values to the set. That keeps the set below 100,000
/// values for hours, which is where some servers begin to split their replies into pages.
const ADDS_PER_SLOWDOWN: usize = 6000;
/// A longer pause between writes would look like an outage.
const WRITE_PAUSE_MAX: Duration = Duration::from_secs(2);
/// The duration of a smaller read says little about the time for each value, so it counts as a read of this size.
const TIMED_VALUES_MIN: usize = 1000;
/// A read may take this many times as long as expected before it times out.
const READ_TIME_MARGIN: u32 = 3;
/// A batch of this many request lines still fits into a pipe.
const BATCH_MAX: usize = 256;
/// Each batch is at most this many times as large as the previous one.
const BATCH_GROWTH_MAX: usize = 4;
/// A batch should take about this long. A longer one would keep a client busy with old requests after a fault has
/// begun.
const BATCH_TIME: Duration = Duration::from_millis(300);

/// Returns the factor for a pause. It starts at 1, and doubles [`SLOWDOWNS`] times as `used` approaches `limit`.
fn slowdown(used: usize, limit: usize) -> u32 {
    let used_per_doubling = limit / SLOWDOWNS;
    let doublings = used.min(limit) / used_per_doubling;
    1 << doublings
}

/// Returns the minimum time for `count` operations of long-lived clients, given the run's `operations_so_far`.
pub(super) fn operation_pause(count: usize, operations_so_far: usize) -> Duration {
    PAUSE_PER_OPERATION * count as u32 * slowdown(operations_so_far, OPERATIONS_MAX)
}

/// Tracks how large a run's set is, and how long it takes to read.
#[derive(Clone, Copy, Default)]
pub(in crate::testing::search::fault_test) struct SetGrowth {
    /// The number of writes that may have added a value, not counting those that fill the cluster before any fault (the
    /// *preload*).
    added: usize,
    /// The total number of values that all reads have returned.
    values_read: usize,
    /// The number of values that the largest read returned.
    largest_read: usize,
    /// How long the largest read took.
    pub read_time: Duration,
    /// The number of values that may have been added since the largest read.
    unread: usize,
}

impl SetGrowth {
    /// Counts a write that may have added a value.
    pub(super) fn note_write(&mut self, is_preload: bool) {
        // `added` sets the writers' pace, so counting a large preload would leave them slow for the whole run.
        if !is_preload {
            self.added += 1;
        }
        self.unread += 1;
    }

    /// Counts a successful read.
    pub(super) fn note_read(&mut self, value_count: usize, duration: Duration) {
        self.values_read += value_count;
        if value_count >= self.largest_read {
            self.largest_read = value_count;
            self.read_time = duration;
            self.unread = 0;
        }
    }

    /// Whether the recorded reads have reached their size limit.
    pub(super) fn is_full(self) -> bool {
        self.values_read >= VALUES_MAX
    }

    /// Returns the minimum time for `count` writes, which limits the growth of the set.
    pub(super) fn write_pause(self, count: usize) -> Duration {
        let factor = slowdown(self.added, ADDS_PER_SLOWDOWN * SLOWDOWNS);
        (PAUSE_PER_OPERATION * count as u32 * factor).min(WRITE_PAUSE_MAX)
    }

    /// Returns the minimum time between one reader's reads. It is proportional to the size of the set, so that the
    /// history grows linearly with the time.
    pub(crate) fn read_pause(self) -> Duration {
        // Counting only half of the values makes the readers slow down half as often on the way to their limit.
        let factor = slowdown(self.values_read / 2, VALUES_MAX);
        PAUSE_PER_VALUE * self.largest_read as u32 * factor
    }

    /// Returns a generous time for reading the whole set, extrapolated from the largest read so far.
    pub(super) fn time_for_read(self) -> Duration {
        let current_size = (self.largest_read + self.unread) as u32;
        let timed_size = self.largest_read.max(TIMED_VALUES_MIN) as u32;
        self.read_time * READ_TIME_MARGIN * current_size / timed_size
    }
}

/// Returns the size for a writer's next batch, so that it takes about [`BATCH_TIME`]. The previous batch contained
/// `last_size` writes, and succeeded in `last_duration`.
pub(super) fn next_batch(last_size: usize, last_duration: Duration) -> usize {
    let ideal_size = last_size as u128 * BATCH_TIME.as_micros() / last_duration.as_micros().max(1);
    let size_max = BATCH_MAX.min(last_size * BATCH_GROWTH_MAX);
    (ideal_size as usize).clamp(1, size_max)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Three members answer each write at once, and a read in 250 µs for each value. Returns the set after this much
    /// time.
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
