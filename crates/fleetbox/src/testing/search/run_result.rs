//! The result of running one fault plan. A fault test or a fault search produces it, and `explore` adds it to the
//! search's report.

use super::forks::MemberLog;
use super::history::History;
use super::report::{RunFailure, SearchWarning};

/// A run has failed if `failure` is set. Otherwise it is inconclusive if `inconclusive` is set, or else it has passed.
pub(super) struct RunResult {
    pub history: History,
    pub failure: Option<RunFailure>,
    /// Why the run does not count as a pass, although it has shown no bug.
    pub inconclusive: Option<SearchWarning>,
    /// Doubts for the report that, unlike `inconclusive`, do not keep this run from passing.
    pub warnings: Vec<SearchWarning>,
    /// The number of faults that were too short or too slight to have a measurable effect.
    pub unobserved_faults: usize,
    /// How often a server exited for a known, acceptable reason.
    pub server_exits: usize,
    /// A forked server exited before the first fault, without a known reason. Forking itself may have caused that.
    pub has_exited_in_fork: bool,
    /// How many members were restarted once more after they had caught up.
    pub restarts: usize,
    /// The most writes that a member missed during one fault.
    pub largest_lag: Option<usize>,
    /// The guest paths of the files that the run has damaged.
    pub damaged_files: Vec<String>,
    /// Descriptions of what the run could not check.
    pub not_tested: Vec<String>,
    /// The members' logs. They are only collected after a failure.
    pub logs: Vec<MemberLog>,
}

impl RunResult {
    /// Returns a passing result, to which the caller adds any problems.
    pub(super) fn new(history: History) -> Self {
        Self {
            history,
            failure: None,
            inconclusive: None,
            warnings: Vec::new(),
            unobserved_faults: 0,
            server_exits: 0,
            has_exited_in_fork: false,
            restarts: 0,
            largest_lag: None,
            damaged_files: Vec::new(),
            not_tested: Vec::new(),
            logs: Vec::new(),
        }
    }

    pub(super) fn has_passed(&self) -> bool {
        self.failure.is_none() && self.inconclusive.is_none()
    }
}
