//! How fast the clients work. They slow down as the history grows, so that a long run stays within its limits.

use std::time::Duration;

pub(super) const OPERATIONS_MAX: usize = 1_000_000;
pub(super) const VALUES_MAX: usize = 30_000_000;
/// A client's pace halves this many times on the way to a limit.
const SLOWDOWNS: usize = 20;
/// At first, all writers together start at most 5,000 operations a second.
const PAUSE_PER_OPERATION: Duration = Duration::from_micros(200);
const PAUSE_PER_VALUE: Duration = Duration::from_micros(200);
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

/// Without this pause between reads of a set, the history would grow with the square of the time.
pub(super) fn read_pause(set_size: usize, values_read: usize) -> Duration {
    PAUSE_PER_VALUE * set_size as u32 * slowdown(values_read / 2, VALUES_MAX)
}

/// The size of the next batch, after one of `size` writes has succeeded in `time`.
pub(super) fn next_batch(size: usize, time: Duration) -> usize {
    let fitting = size as u128 * BATCH_TIME.as_micros() / time.as_micros().max(1);
    (fitting as usize).clamp(1, BATCH_MAX.min(size * 4))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fastest_clients_stay_within_the_limits_for_a_day() {
        let mut operations = 0;
        let mut values_read = 0;
        let mut next_read = Duration::ZERO;
        let mut now = Duration::ZERO;
        while now < Duration::from_hours(24) {
            now += operation_pause(BATCH_MAX, operations);
            operations += BATCH_MAX;
            if now > next_read {
                values_read += 3 * operations;
                next_read = now + read_pause(operations, values_read);
            }
        }
        assert!(
            operations < OPERATIONS_MAX && values_read < VALUES_MAX,
            "{operations} {values_read}"
        );
    }
}
