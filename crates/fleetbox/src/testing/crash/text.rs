//! Prints a crash test's report and its findings as plain text.
//!
//! A headline comes first, and then lines that each start with a label in a fixed-width column, such as `likely:`.
//! Messages from the check are quoted below their line. `docs/src/crash-test-reference.md` explains the labels.

use std::fmt;

use super::{
    CrashFinding, CrashOutcome, CrashReport, DifferingFile, FaultCoverage, FileDifference,
    LostBlock, RecoveryCoverage,
};
use crate::model::crash::CrashModel;

/// How many lines with the same label are printed.
const LINES_MAX: usize = 10;

/// Writes a labelled line for each item. Beyond [`LINES_MAX`], the items are only counted.
fn write_list(
    f: &mut fmt::Formatter<'_>,
    label: &str,
    items: impl ExactSizeIterator<Item = impl fmt::Display>,
) -> fmt::Result {
    let omitted = items.len().saturating_sub(LINES_MAX);
    for item in items.take(LINES_MAX) {
        writeln!(f, "{label:<12}{item}")?;
    }
    if omitted > 0 {
        writeln!(f, "{label:<12}and {omitted} more")?;
    }
    Ok(())
}

fn write_quoted(f: &mut fmt::Formatter<'_>, message: &str) -> fmt::Result {
    for line in message.lines() {
        writeln!(f, "  | {line}")?;
    }
    Ok(())
}

/// Names a mark, or returns `fallback` if there is none.
fn describe_mark(mark: Option<&String>, fallback: &str) -> String {
    match mark {
        Some(mark) => format!("the mark {mark:?}"),
        None => fallback.to_owned(),
    }
}

fn describe_model(model: CrashModel) -> &'static str {
    match model {
        CrashModel::Lazy => "the kernel writes data back as late as it can",
        CrashModel::Eager => "each system call reaches the disk before the next",
        CrashModel::Reordered => "the kernel writes data back immediately, and flushes are slow",
        CrashModel::Portable => {
            "ext4's safeguards are turned off; a default ext4 may not produce this state"
        }
    }
}

fn describe_block(LostBlock { offset, bytes, file }: &LostBlock) -> String {
    match file {
        Some(file) => format!("{bytes} bytes at offset {offset}, in {file:?}"),
        None => format!("{bytes} bytes at offset {offset}, in metadata or an unknown file"),
    }
}

fn describe_file(file: &DifferingFile) -> String {
    let path = &file.path;
    let bytes = file.bytes.unwrap_or(0);
    let uncrashed_bytes = file.uncrashed_bytes.unwrap_or(0);
    match file.difference {
        FileDifference::Extra => format!("{path:?} is left over"),
        FileDifference::Truncated => {
            format!("{path:?} is truncated ({bytes} of {uncrashed_bytes} bytes)")
        }
        FileDifference::Zeroed => format!("{path:?} contains only zeros ({bytes} bytes)"),
        other => format!("{path:?} is {other}"),
    }
}

fn describe_recovery(coverage: &RecoveryCoverage) -> String {
    let RecoveryCoverage { recorded, without_writes, states, checked, .. } = coverage;
    format!(
        "checked {checked} of {states} states (recoveries: {recorded}, without writes: {without_writes})"
    )
}

fn describe_faults(coverage: &FaultCoverage) -> String {
    let FaultCoverage { kind, points, checked, unreached, hung, read_only, .. } = coverage;
    let mut parts = vec![format!("{kind} {checked} of {points}")];
    for (count, outcome) in
        [(unreached, "not reached"), (hung, "hung"), (read_only, "left the disk read-only")]
    {
        if *count > 0 {
            parts.push(format!("{count} {outcome}"));
        }
    }
    parts.join(", ")
}

impl fmt::Display for CrashFinding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { failure, when, .. } = self;
        match self.fault {
            None => writeln!(f, "{failure} if the power is cut {when}")?,
            Some(fault) if fault.page_cache_kept => {
                writeln!(f, "{failure} if {fault}, even without a power cut")?;
            }
            Some(fault) => writeln!(f, "{failure} if {fault}, and the power is cut {when}")?,
        }
        write_quoted(f, &self.message)?;

        write_list(f, "likely:", self.causes.iter())?;
        write_list(f, "lost mark:", self.lost_marks.iter().map(|mark| format!("{mark:?}")))?;
        write_list(f, "file:", self.files.iter().map(describe_file))?;
        write_list(f, "files:", self.files_note.iter())?;
        write_list(f, "lost block:", self.lost_blocks.iter().map(describe_block))?;

        let previous_mark = describe_mark(self.marks.last(), "the start");
        let next_mark = describe_mark(self.next_mark.as_ref(), "the end");
        writeln!(f, "between:    {previous_mark} and {next_mark}")?;
        writeln!(f, "model:      {} ({})", self.model, describe_model(self.model))?;
        if self.alike > 0 {
            writeln!(f, "alike:      {} more", self.alike)?;
        }
        if !self.is_shrunk {
            writeln!(
                f,
                "shrinking did not finish, so the failure may also occur with fewer lost blocks"
            )?;
        }
        write!(f, "replay:     {}\nshell:      {}", self.replay, self.shell)
    }
}

/// Writes the findings. Without any, it writes the outcome and the most important reason for it.
fn write_headline(f: &mut fmt::Formatter<'_>, report: &CrashReport) -> fmt::Result {
    if let Some(finding) = &report.finding {
        let count = report.findings.len();
        if count <= 1 {
            return writeln!(f, "{finding}");
        }
        for (index, finding) in report.findings.iter().enumerate() {
            writeln!(f, "finding {} of {count}: {finding}\n", index + 1)?;
        }
        return Ok(());
    }

    let headline = if !report.inconclusive.is_empty() {
        "inconclusive: a failure could not be reproduced in a new fork"
    } else if report.lacks_faults() {
        "inconclusive: no run of the workload reached an I/O error"
    } else if report.outcome() == CrashOutcome::Inconclusive {
        "inconclusive: a strict test must have no warnings"
    } else if report.checked < report.states {
        "no crash state failed within the budget"
    } else {
        "no crash state failed"
    };
    writeln!(f, "{headline}")
}

/// Writes how many states of each model were checked, and what was left out.
fn write_coverage(f: &mut fmt::Formatter<'_>, report: &CrashReport) -> fmt::Result {
    let extent = if report.is_exhaustive() { "exhaustive" } else { "not exhaustive" };
    let mut counts = Vec::new();
    for coverage in &report.models {
        counts.push(format!("{} {} of {}", coverage.model, coverage.checked, coverage.states));
    }
    writeln!(f, "coverage:   {extent} ({})", counts.join(", "))?;
    write_list(f, "limit:", report.limits.iter())?;
    write_list(f, "not tested:", report.blind_spots.iter())
}

impl fmt::Display for CrashReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_headline(f, self)?;
        write_list(f, "page:", self.page.iter().map(|page| page.display()))?;

        for failure in self.inconclusive.iter().take(LINES_MAX) {
            writeln!(f, "only once:  {} if the power is cut {}", failure.failure, failure.when)?;
            write_quoted(f, &failure.message)?;
        }
        for warning in &self.warnings {
            let (first_line, detail) =
                warning.message.split_once('\n').unwrap_or((&warning.message, ""));
            writeln!(f, "WARNING:    {first_line}")?;
            write_quoted(f, detail)?;
            writeln!(f, "  hint:     {}", warning.hint)?;
        }

        // Coverage says how much a pass is worth. It is left out after a finding, and for a replay, which has no
        // models.
        if self.finding.is_none() && !self.models.is_empty() {
            write_coverage(f, self)?;
        }
        write_list(f, "recovery:", self.recovery.iter().map(describe_recovery))?;
        write_list(f, "faults:", self.faults.iter().map(describe_faults))?;

        let Self { writes, flushes, marks, points, states, checked, .. } = self;
        write!(
            f,
            "checked {checked} of {states} states in {:.0} s (crash points: {points}, writes: {writes}, flushes: {flushes}, marks: {marks})",
            self.checking.as_secs_f64()
        )
    }
}
