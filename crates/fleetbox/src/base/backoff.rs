//! Owns the pauses between attempts, each twice as long as the one before. It must not know what is attempted, or for
//! how long: the time limits are in `waits`.

use std::time::Duration;

/// A pause that doubles up to a limit. To begin again, use a new copy.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Backoff {
    next: Duration,
    longest: Duration,
}

impl Backoff {
    pub(crate) const fn from_millis(first: u64, longest: u64) -> Self {
        Self { next: Duration::from_millis(first), longest: Duration::from_millis(longest) }
    }

    /// The limit of the pauses.
    pub(crate) const fn longest(self) -> Duration {
        self.longest
    }

    /// Returns the next pause, and doubles the one after it.
    pub(crate) fn step(&mut self) -> Duration {
        let now = self.next;
        self.next = (now * 2).min(self.longest);
        now
    }

    /// Sleeps for the next pause.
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
