//! Owns counting a served disk's requests, for the faults that fail only the n-th one.

use crate::model::impairment::DiskImpairment;

#[derive(Default, Clone, Copy, PartialEq)]
pub(super) struct SingleFaults {
    pub write: RequestCountdown,
    pub flush: RequestCountdown,
}

#[derive(Default, Clone, Copy, PartialEq)]
pub(super) struct RequestCountdown {
    nth: Option<u64>,
    seen: u64,
}

impl SingleFaults {
    pub(super) fn set(&mut self, impairment: &DiskImpairment) {
        self.write.set(impairment.fail_write);
        self.flush.set(impairment.fail_flush);
    }
}

impl RequestCountdown {
    /// A disk is given its whole impairment whenever any fault changes. That must not restart the count.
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
