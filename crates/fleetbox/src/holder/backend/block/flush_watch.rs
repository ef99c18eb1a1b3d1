//! Measures a durable disk's flushes, and recognizes the one at which a power cut is aimed.

use std::sync::Arc;

use tokio::sync::Notify;

use crate::model::impairment::FlushAim;

const SIZES_KEPT: usize = 1024;

#[derive(Default)]
pub(super) struct FlushWatch {
    unflushed_bytes: u64,
    /// Of the first flushes since they were last taken.
    pub sizes_kib: Vec<u64>,
    pub trap: Option<FlushTrap>,
}

pub(super) struct FlushTrap {
    aim: FlushAim,
    seen: u64,
    triggered: Arc<Notify>,
}

impl FlushTrap {
    pub(super) fn new(aim: FlushAim, triggered: Arc<Notify>) -> Self {
        Self { aim, seen: 0, triggered }
    }
}

impl FlushWatch {
    pub(super) fn count_write(&mut self, bytes: usize) {
        self.unflushed_bytes += bytes as u64;
    }

    pub(super) fn count_flush(&mut self) {
        let size_kib = std::mem::take(&mut self.unflushed_bytes).div_ceil(1024);
        if self.sizes_kib.len() < SIZES_KEPT {
            self.sizes_kib.push(size_kib);
        }
        let Some(trap) = &mut self.trap else { return };
        if trap.seen > 0 || size_kib >= trap.aim.from_kib {
            trap.seen += 1;
        }
        if trap.seen == trap.aim.nth {
            trap.triggered.notify_one();
        }
    }

    pub(super) fn is_stalled(&self) -> bool {
        self.trap.as_ref().is_some_and(|trap| trap.seen == trap.aim.nth)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_count_begins_at_the_first_large_flush() {
        let trap = FlushTrap::new(FlushAim { nth: 2, from_kib: 16 }, Arc::default());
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
