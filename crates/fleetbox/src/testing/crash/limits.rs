//! Names the limits that kept a crash test from trying everything that it was asked to.

use super::{CrashReport, RecoveryCoverage};

/// The limits that the report's counts reveal. Each stage adds those that only it can see.
pub(super) fn from_counts(report: &CrashReport) -> Vec<String> {
    let mut limits = Vec::new();
    if report.checked < report.states {
        let unchecked = report.states - report.checked;
        limits.push(format!("{unchecked} of {} states were not checked", report.states));
    }
    for coverage in report.models.iter().filter(|it| !it.has_all_subsets) {
        let model = coverage.model;
        limits.push(format!(
            "only some subsets of the unflushed blocks were tried in the {model} model"
        ));
    }
    limits.extend(report.recovery.iter().flat_map(recovery_limits));
    for coverage in report.faults.iter().filter(|it| it.checked < it.points) {
        let unchecked = coverage.points - coverage.checked;
        let points = coverage.points;
        limits.push(format!("{unchecked} of {points} `{}` faults were not checked", coverage.kind));
    }
    limits
}

fn recovery_limits(coverage: &RecoveryCoverage) -> Vec<String> {
    let RecoveryCoverage { untried, states, checked, .. } = coverage;
    let mut limits = Vec::new();
    if *untried > 0 {
        limits.push(format!(
            "the recovery from {untried} states was not recorded (see --max-recoveries)"
        ));
    }
    if checked < states {
        let unchecked = states - checked;
        limits.push(format!("{unchecked} of {states} states of recoveries were not checked"));
    }
    limits
}
