//! Writes the `limit` lines of a crash test's report, which say where the test tried less than everything.
//!
//! This file covers the limits that follow from the report's counts, such as unchecked states. Each stage adds the
//! limits that only it can see. A limit keeps a test from being called exhaustive, but does not change its outcome.

use super::{CrashReport, RecoveryCoverage};

/// Returns one sentence for each kind of count in the report that falls short.
pub(super) fn from_counts(report: &CrashReport) -> Vec<String> {
    let mut limits = Vec::new();
    if report.checked < report.states {
        let unchecked = report.states - report.checked;
        limits.push(format!("{unchecked} of {} states were not checked", report.states));
    }

    for coverage in &report.models {
        if !coverage.has_all_subsets {
            let model = coverage.model;
            limits.push(format!(
                "only some subsets of the unflushed blocks were tried in the {model} model"
            ));
        }
    }

    if let Some(coverage) = &report.recovery {
        limits.extend(recovery_limits(coverage));
    }

    for coverage in &report.faults {
        if coverage.checked < coverage.points {
            let unchecked = coverage.points - coverage.checked;
            let points = coverage.points;
            let kind = coverage.kind;
            limits.push(format!("{unchecked} of {points} `{kind}` faults were not checked"));
        }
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
