//! Counts the requests to a disk that fleetbox itself serves to the VMM, for the faults that fail only the n-th write
//! or the n-th flush.

use crate::model::impairment::DiskImpairment;

/// The state of both one-shot faults.
#[derive(Default, Clone, Copy, PartialEq)]
pub(super) struct SingleFaults {
    pub write: RequestCountdown,
    pub flush: RequestCountdown,
}

/// Counts requests upwards, until it reaches the one that fails.
#[derive(Default, Clone, Copy, PartialEq)]
pub(super) struct RequestCountdown {
    /// The number of the request that fails, counted from 1, or `None` if none does.
    nth: Option<u64>,
    /// The number of requests since `nth` was set.
    seen: u64,
}

impl SingleFaults {
    pub(super) fn set(&mut self, impairment: &DiskImpairment) {
        self.write.set(impairment.fail_write);
        self.flush.set(impairment.fail_flush);
    }
}

impl RequestCountdown {
    /// Restarts the count, but only if `nth` has changed. A disk is given its whole *impairment*, the set of its active
    /// faults, again whenever any of them changes, and an unrelated fault must not disturb the count.
    fn set(&mut self, nth: Option<u64>) {
        if nth != self.nth {
            *self = Self { nth, seen: 0 };
        }
    }

    /// Counts a request, and returns whether it is the one that fails.
    pub(super) fn fails_next(&mut self) -> bool {
        self.seen += 1;
        self.nth == Some(self.seen)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_nth_request_fails_even_if_another_fault_is_added() {
        let third = DiskImpairment { fail_write: Some(3), ..DiskImpairment::default() };
        let mut faults = SingleFaults::default();
        faults.write.fails_next();
        let fails = [(); 7].map(|()| {
            faults.set(&DiskImpairment { iops: Some(5), ..third });
            faults.write.fails_next()
        });
        assert_eq!(fails, [false, false, true, false, false, false, false]);
    }
}
