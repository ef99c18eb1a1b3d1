//! Measures the flushes of a *durable disk*, which loses its unflushed writes in a simulated power cut, and recognizes
//! the flush at which a power cut is aimed.
//!
//! A fault test can cut the power just before a certain flush completes. For that it sets a *trap*, which counts
//! flushes. At the chosen flush, the trap notifies the task that set it, and the disk stalls until the power is cut or
//! the trap is removed. The *size* of a flush is the amount of data that was written since the previous one.

use std::sync::Arc;

use tokio::sync::Notify;

use crate::model::impairment::FlushSelector;

const SIZES_KEPT: usize = 1024;

#[derive(Default)]
pub(super) struct FlushWatch {
    unflushed_bytes: u64,
    /// The sizes of the first [`SIZES_KEPT`] flushes since this list was last emptied. A fault test reads them to learn
    /// which sizes to aim at.
    pub sizes_kib: Vec<u64>,
    pub trap: Option<FlushTrap>,
}

pub(super) struct FlushTrap {
    aim: FlushSelector,
    /// The number of flushes that have counted towards the aim.
    seen: u64,
    triggered: Arc<Notify>,
}

impl FlushTrap {
    pub(super) fn new(aim: FlushSelector, triggered: Arc<Notify>) -> Self {
        Self { aim, seen: 0, triggered }
    }
}

impl FlushWatch {
    pub(super) fn count_write(&mut self, bytes: usize) {
        self.unflushed_bytes += bytes as u64;
    }

    /// Records the size of a flush that is about to happen, and triggers the trap if this is the chosen one.
    pub(super) fn count_flush(&mut self) {
        let size_kib = std::mem::take(&mut self.unflushed_bytes).div_ceil(1024);
        if self.sizes_kib.len() < SIZES_KEPT {
            self.sizes_kib.push(size_kib);
        }

        let Some(trap) = &mut self.trap else { return };
        // Counting begins with the first flush that is large enough, so that a test can aim at a checkpoint among small
        // commits. From then on, every flush counts, so that it can also hit the flushes that follow that one.
        if trap.seen > 0 || size_kib >= trap.aim.from_kib {
            trap.seen += 1;
        }
        if trap.seen == trap.aim.nth {
            trap.triggered.notify_one();
        }
    }

    /// Whether the trap has been triggered, so that the current flush must wait.
    pub(super) fn is_stalled(&self) -> bool {
        self.trap.as_ref().is_some_and(|trap| trap.seen == trap.aim.nth)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_count_begins_at_the_first_large_flush() {
        let trap = FlushTrap::new(FlushSelector { nth: 2, from_kib: 16 }, Arc::default());
        let mut watch = FlushWatch { trap: Some(trap), ..FlushWatch::default() };
        let stalls = [12, 4, 24, 4].map(|kib| {
            watch.count_write(kib << 10);
            watch.count_flush();
            watch.is_stalled()
        });
        assert_eq!(stalls, [false, false, false, true]);
        assert_eq!(watch.sizes_kib, [12, 4, 24, 4]);
    }
}
