//! The builder methods of [`CrashTest`] for its optional modes: I/O errors, a second power cut during recovery, and
//! reporting all findings. They only store settings; `faults`, `recovery` and `groups` implement the modes.

use super::CrashTest;
use crate::model::crash::IoFault;

impl CrashTest {
    /// Also tests these kinds of I/O errors. Default: none.
    ///
    /// The workload runs once for each fault, in a fork: with one failing write, with one failing flush, or on a disk
    /// that fills up. It may fail or panic. Whatever it has marked must pass the check twice: in the same VM with the
    /// page cache kept, and after a power cut.
    ///
    /// ```
    /// use fleetbox::testing::{CrashTest, IoFault};
    ///
    /// let test = CrashTest::new().io_errors(IoFault::ALL).max_faults(20);
    /// ```
    pub fn io_errors(mut self, kinds: impl IntoIterator<Item = IoFault>) -> Self {
        self.io_faults = kinds.into_iter().collect();
        self.io_faults.sort();
        self.io_faults.dedup();
        self
    }

    /// Tries at most this many [I/O errors](CrashTest::io_errors), spread over the workload. Default: 100.
    pub fn max_faults(mut self, faults: usize) -> Self {
        self.faults_max = faults;
        self
    }

    /// Also cuts the power during the recovery from a crash. Default: off.
    ///
    /// The check counts as the recovery, because it starts the program on a crash state. Its writes are recorded under
    /// each model, and the check runs again on every state that a second power cut could leave. So the check must pass
    /// on a disk that it has already checked.
    pub fn recovery(mut self, tests_recovery: bool) -> Self {
        self.tests_recovery = tests_recovery;
        self
    }

    /// Records the [recovery](CrashTest::recovery) from at most this many crash states. States on which the check
    /// writes nothing do not count. Default: 10.
    pub fn max_recoveries(mut self, recoveries: usize) -> Self {
        self.recoveries_max = recoveries;
        self
    }

    /// Continues after the first finding, and reports up to 20 in
    /// [`CrashReport::findings`](super::CrashReport::findings). Default: off.
    ///
    /// Failures of one mode are grouped if their messages have the same words, ignoring numbers. So make the check say
    /// what is wrong, and report every problem that it sees instead of only the first.
    pub fn all_findings(mut self, finds_all: bool) -> Self {
        self.finds_all = finds_all;
        self
    }
}
