//! Owns the text of a crash test's report.

use std::fmt;

use super::{
    CrashFinding, CrashOutcome, CrashReport, DifferingFile, FaultCoverage, FileDifference,
    LostBlock, RecoveryCoverage,
};
use crate::model::crash::CrashModel;

/// How many lines of one kind are printed.
const LINES_MAX: usize = 10;

fn write_list(
    f: &mut fmt::Formatter<'_>,
    title: &str,
    lines: impl ExactSizeIterator<Item = impl fmt::Display>,
) -> fmt::Result {
    let more = lines.len().saturating_sub(LINES_MAX);
    for line in lines.take(LINES_MAX) {
        writeln!(f, "{title:<12}{line}")?;
    }
    if more > 0 {
        writeln!(f, "{title:<12}and {more} more")?;
    }
    Ok(())
}

fn write_quoted(f: &mut fmt::Formatter<'_>, message: &str) -> fmt::Result {
    message.lines().try_for_each(|line| writeln!(f, "  | {line}"))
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
    for (count, what) in
        [(unreached, "not reached"), (hung, "hung"), (read_only, "left the disk read-only")]
    {
        parts.extend((*count > 0).then(|| format!("{count} {what}")));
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
        let mark_or = |mark: Option<&String>, other: &str| {
            mark.map_or_else(|| other.to_owned(), |mark| format!("the mark {mark:?}"))
        };
        writeln!(
            f,
            "between:    {} and {}",
            mark_or(self.marks.last(), "the start"),
            mark_or(self.next_mark.as_ref(), "the end")
        )?;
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

impl fmt::Display for CrashReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { writes, flushes, marks, points, states, checked, .. } = self;
        match &self.finding {
            Some(_) if self.findings.len() > 1 => {
                for (index, finding) in self.findings.iter().enumerate() {
                    writeln!(f, "finding {} of {}: {finding}\n", index + 1, self.findings.len())?;
                }
            }
            Some(finding) => writeln!(f, "{finding}")?,
            None if !self.inconclusive.is_empty() => {
                writeln!(f, "inconclusive: a failure could not be reproduced in a new fork")?;
            }
            None if self.lacks_faults() => {
                writeln!(f, "inconclusive: no run of the workload reached an I/O error")?;
            }
            None if self.outcome() == CrashOutcome::Inconclusive => {
                writeln!(f, "inconclusive: a strict test must have no warnings")?;
            }
            None if checked < states => writeln!(f, "no crash state failed within the budget")?,
            None => writeln!(f, "no crash state failed")?,
        }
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
        if self.finding.is_none() && !self.models.is_empty() {
            let extent = if self.is_exhaustive() { "exhaustive" } else { "not exhaustive" };
            let counts: Vec<_> = self
                .models
                .iter()
                .map(|it| format!("{} {} of {}", it.model, it.checked, it.states))
                .collect();
            writeln!(f, "coverage:   {extent} ({})", counts.join(", "))?;
            write_list(f, "limit:", self.limits.iter())?;
            write_list(f, "not tested:", self.blind_spots.iter())?;
        }
        write_list(f, "recovery:", self.recovery.iter().map(describe_recovery))?;
        write_list(f, "faults:", self.faults.iter().map(describe_faults))?;
        write!(
            f,
            "checked {checked} of {states} states in {:.0} s (crash points: {points}, writes: {writes}, flushes: {flushes}, marks: {marks})",
            self.checking.as_secs_f64()
        )
    }
}
