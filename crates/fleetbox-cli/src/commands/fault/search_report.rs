//! Prints the report of `fleetbox fault test` or `fault search`, as text or JSON, and chooses the exit code.

use std::io::Write;

use fleetbox::testing::{FailingPlan, SearchOutcome, SearchReport, SearchWarning};
use serde_json::{Value, json};

use crate::args::{Format, Output};
use crate::commands::finish_output;
use crate::{exit_code, render};

/// Prints the report as JSON, or else prints `text`. Returns the exit code.
///
/// The caller chooses the text: `fault test` prints a summary, and `fault search` prints what can be saved as a plan
/// file.
pub(super) fn print_report(report: &SearchReport, text: &str, output: &Output) -> u8 {
    let written = match output.output {
        Format::Text => writeln!(std::io::stdout(), "{}", text.trim_end()),
        Format::Json => render::json(&to_json(report)),
    };
    let code = match report.outcome() {
        SearchOutcome::Passed => 0,
        SearchOutcome::Failed => exit_code::FAILED,
        _ => exit_code::INCONCLUSIVE,
    };
    // `finish_output` returns 1 if the report could not be written, so that a pass without a report does not exit with
    // 0.
    finish_output(written).max(code)
}

fn to_json(report: &SearchReport) -> Value {
    let coverage = &report.coverage;
    json!({
        "outcome": report.outcome().as_str(),
        "strict": report.is_strict,
        "plans": report.plans,
        "finding": report.finding.as_ref().map(finding_json),
        "operations": { "ok": coverage.ok, "failed": coverage.failed, "unknown": coverage.unknown },
        "operations_per_s": coverage.operations_per_s,
        "preloaded": coverage.preloaded,
        "forked_runs": coverage.forked_runs,
        "restarts": coverage.restarts,
        "largest_lag": coverage.largest_lag,
        "faults": coverage.faults,
        "unobserved_faults": coverage.unobserved_faults,
        "server_exits": coverage.server_exits,
        "not_tested": coverage.not_tested,
        "leader_changes": coverage.leader_changes,
        "failover_ms": coverage.failover.map(|time| time.as_millis()),
        "requires_majority_progress": coverage.requires_majority_progress,
        "scenarios": coverage.scenarios,
        "damaged_files": coverage.damaged_files,
        "durable": coverage.has_durable_disks,
        "seed": coverage.seed,
        "warnings": report.warnings.iter().map(warning_json).collect::<Value>(),
        "inconclusive": report.inconclusive.iter().map(warning_json).collect::<Value>(),
        "summary": report.summary(),
    })
}

fn finding_json(finding: &FailingPlan) -> Value {
    json!({
        "kind": finding.kind.as_str(),
        "origin": finding.origin,
        "plan": finding.plan.to_string(),
        "seed": finding.drawn.seed(),
        "message": finding.message,
        "operations": finding.operations,
        "repeats": finding.repeats,
        "failures": finding.failures,
        "page": finding.page.as_ref().map(|path| path.to_string_lossy()),
        "plan_file": finding.plan_file.as_ref().map(|path| path.to_string_lossy()),
    })
}

fn warning_json(warning: &SearchWarning) -> Value {
    json!({ "kind": warning.kind.as_str(), "message": warning.message, "hint": warning.hint })
}
