//! Exponential backoff for retry and polling loops. The caller decides when to give up.

use std::time::Duration;

/// A delay that doubles after each use, up to a maximum. To reset it, start again from a copy of the original.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Backoff {
    next: Duration,
    longest: Duration,
}

impl Backoff {
    pub(crate) const fn from_millis(first_ms: u64, longest_ms: u64) -> Self {
        Self { next: Duration::from_millis(first_ms), longest: Duration::from_millis(longest_ms) }
    }

    /// The maximum delay.
    pub(crate) const fn longest(self) -> Duration {
        self.longest
    }

    /// Returns the next delay, and doubles the one after it.
    pub(crate) fn step(&mut self) -> Duration {
        let delay = self.next;
        self.next = (delay * 2).min(self.longest);
        delay
    }

    /// Sleeps for the next delay.
    pub(crate) async fn pause(&mut self) {
        tokio::time::sleep(self.step()).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_up_to_the_limit() {
        let mut backoff = Backoff::from_millis(20, 70);
        let pauses: Vec<u128> = (0..4).map(|_| backoff.step().as_millis()).collect();
        assert_eq!(pauses, [20, 40, 70, 70]);
        assert_eq!(backoff.longest().as_millis(), 70);
    }
}
