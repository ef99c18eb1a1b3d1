//! The rule by which crash tests, fault tests and fault searches pass or fail, and the text form of their warnings.
//!
//! Each report has public outcome and warning types of its own, and converts to and from the ones here.
//!
//! A *finding* is a failure that the test has found and saved. A *strict* test is one whose user has asked that any
//! warning rule out a pass.

use std::fmt;

use super::trial::ProgressReporter;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReportOutcome {
    Passed,
    Failed,
    Inconclusive,
}

/// A reason why a pass may prove less than it seems to.
pub(super) struct WarningText<'a> {
    pub message: &'a str,
    pub hint: &'a str,
}

impl fmt::Display for WarningText<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}\n  hint: {}", self.message.replace('\n', "\n  "), self.hint)
    }
}

/// The parts of a report that decide its outcome.
pub(super) struct ReportVerdict<'a> {
    pub has_finding: bool,
    /// Something rules out a pass even if the test is not strict, such as a fault that was never applied.
    pub lacks_evidence: bool,
    pub warnings: Vec<WarningText<'a>>,
    pub is_strict: bool,
}

impl ReportVerdict<'_> {
    pub(super) fn outcome(&self) -> ReportOutcome {
        // A finding stands, whatever else could not be tested.
        if self.has_finding {
            ReportOutcome::Failed
        } else if self.lacks_evidence || (self.is_strict && !self.warnings.is_empty()) {
            ReportOutcome::Inconclusive
        } else {
            ReportOutcome::Passed
        }
    }

    #[track_caller]
    pub(super) fn assert_passed(&self, full_report: impl FnOnce() -> String) {
        assert!(self.outcome() == ReportOutcome::Passed, "{}", full_report());
        // The harness hides the output of a test that passes, so the warnings go through the reporter, whose output is
        // not captured.
        for warning in &self.warnings {
            ProgressReporter::of_test().say(&format!("WARNING: {warning}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn clean() -> ReportVerdict<'static> {
        ReportVerdict {
            has_finding: false,
            lacks_evidence: false,
            warnings: Vec::new(),
            is_strict: false,
        }
    }

    #[test]
    fn a_warning_only_stops_a_strict_test() {
        let warned =
            ReportVerdict { warnings: vec![WarningText { message: "a", hint: "b" }], ..clean() };
        assert_eq!(warned.outcome(), ReportOutcome::Passed);
        assert_eq!(
            ReportVerdict { is_strict: true, ..warned }.outcome(),
            ReportOutcome::Inconclusive
        );
        assert_eq!(ReportVerdict { is_strict: true, ..clean() }.outcome(), ReportOutcome::Passed);
    }

    #[test]
    fn missing_evidence_stops_a_pass_but_not_a_finding() {
        let unproven = ReportVerdict { lacks_evidence: true, ..clean() };
        assert_eq!(unproven.outcome(), ReportOutcome::Inconclusive);
        assert_eq!(
            ReportVerdict { has_finding: true, ..unproven }.outcome(),
            ReportOutcome::Failed
        );
    }
}
