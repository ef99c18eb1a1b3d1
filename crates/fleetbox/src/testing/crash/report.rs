//! The public result of a crash test: its findings, its warnings, and how much it has covered.
//!
//! Each stage of the test adds to one [`CrashReport`]. The outcome is computed from it by the rule in
//! `testing::verdict`, which fault tests share, and `text` prints it.
//!
//! A *crash state* is one of the disk contents that a power cut could leave. A *finding* is a state on which the user's
//! check fails twice. A *mark* is a line with which the workload records that the program has acknowledged a change. A
//! *model* is a policy for when the kernel writes data back.

use std::path::PathBuf;
use std::time::Duration;

use super::record::WorkloadRun;
use super::states::is_crash_point;
use super::{CrashFailure, CrashFinding};
use crate::base::error::Error;
use crate::base::words::words;
use crate::model::crash::{CrashModel, DiskEvent, IoFault};
use crate::testing::verdict::{ReportOutcome, ReportVerdict, WarningText};

/// How many unconfirmed failures a report describes. Further ones are only counted.
const UNREPEATED_LISTED_MAX: usize = 20;

/// The result of a [`CrashTest`](super::CrashTest). `Display` prints the full report.
///
/// ```no_run
/// # fn example(report: fleetbox::testing::CrashReport) {
/// println!("checked {} of {} states", report.checked, report.states);
/// report.assert_passed();
/// # }
/// ```
#[derive(Debug, Clone)]
#[must_use = "a finding fails no test until `assert_passed`"]
#[non_exhaustive]
pub struct CrashReport {
    /// The number of writes and discards in the first recording.
    pub writes: usize,
    /// The number of flushes in the first recording, including the mount before the workload and the sync after it.
    pub flushes: usize,
    /// The number of marks in the first recording.
    pub marks: usize,
    /// The number of crash points in the first recording.
    pub points: usize,
    /// The number of crash states in all recordings. Each state is a distinct combination of disk contents and marks.
    pub states: usize,
    /// The number of states checked before the test produced a finding or used up its budget.
    pub checked: usize,
    /// The state counts for each recorded model. Empty for a replay.
    pub models: Vec<ModelCoverage>,
    /// How many states failed once, but passed in a new fork.
    pub unconfirmed: usize,
    /// The first few unconfirmed failures, excluding any that were traced to leftovers from an earlier check in the
    /// same fork.
    pub inconclusive: Vec<UnrepeatedFailure>,
    /// The negative control: whether the check rejected the disk from before the workload, given the workload's marks.
    pub detects_loss: bool,
    /// The reasons why a pass may prove less than it seems to.
    pub warnings: Vec<CrashWarning>,
    /// The crashes that this workload could meet, but that no model can produce. They do not affect the outcome.
    pub blind_spots: Vec<String>,
    /// The limits that kept the test from being [exhaustive](CrashReport::is_exhaustive), one sentence each. They do
    /// not affect the outcome. Empty if the test ended at a finding.
    pub limits: Vec<String>,
    /// Whether warnings make the outcome inconclusive.
    pub is_strict: bool,
    /// The time spent checking states, excluding recording and shrinking.
    pub checking: Duration,
    /// The earliest failing crash state in the first model that produced a failure.
    pub finding: Option<CrashFinding>,
    /// The path of the finding's failure page.
    pub page: Option<PathBuf>,
    /// All findings, starting with `finding`. There is at most one, unless the test asks for
    /// [all of them](super::CrashTest::all_findings).
    pub findings: Vec<CrashFinding>,
    /// The counts for each kind of [I/O error](super::CrashTest::io_errors) that the test got to.
    pub faults: Vec<FaultCoverage>,
    /// The counts for [crashes during recovery](super::CrashTest::recovery), if the test got to them.
    pub recovery: Option<RecoveryCoverage>,
}

/// How many faults of one kind were tried, each in one run of the workload.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct FaultCoverage {
    /// The kind of fault.
    pub kind: IoFault,
    /// The number of writes, flushes or amounts of free space at which the workload could fail.
    pub points: usize,
    /// The number of them that were tried.
    pub tried: usize,
    /// The runs that reached their fault and were checked.
    pub checked: usize,
    /// The runs that ended before their fault.
    pub unreached: usize,
    /// The runs that had to be stopped.
    pub hung: usize,
    /// The runs after which the file system was read-only. They were only checked after a power cut.
    pub read_only: usize,
}

impl FaultCoverage {
    pub(super) fn new(kind: IoFault, points: usize) -> Self {
        Self { kind, points, tried: 0, checked: 0, unreached: 0, hung: 0, read_only: 0 }
    }
}

/// How many second crashes were checked.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RecoveryCoverage {
    /// The number of crash states whose recovery was recorded.
    pub recorded: usize,
    /// The number of crash states on which the check wrote nothing.
    pub without_writes: usize,
    /// The number of the remaining crash states, whose recovery was not recorded.
    pub untried: usize,
    /// The number of states that a second crash could leave, in all recorded recoveries.
    pub states: usize,
    /// The number of those states that were checked.
    pub checked: usize,
}

words! {
    /// The verdict of a crash test.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    #[non_exhaustive]
    pub enum CrashOutcome {
        /// No crash state failed.
        Passed = "passed",
        /// A crash state failed; see [`CrashReport::finding`].
        Failed = "failed",
        /// A failure could not be reproduced, or a [strict](super::CrashTest::strict) test produced warnings.
        /// It is also the outcome if I/O errors were requested, but no run reached one.
        Inconclusive = "inconclusive",
    }

    /// Returns the name used in JSON output.
    pub fn as_str;
}

/// How much of one model's recording was checked.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ModelCoverage {
    /// The model.
    pub model: CrashModel,
    /// The number of crash states that were enumerated.
    pub states: usize,
    /// The number of states that were checked.
    pub checked: usize,
    /// Whether the enumerated states include every subset of the unflushed blocks at every crash point.
    pub has_all_subsets: bool,
}

/// A failure that could not be reproduced, which means that the check or the program's recovery is not deterministic.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct UnrepeatedFailure {
    /// A description of when the power was cut.
    pub when: String,
    /// How the state failed.
    pub failure: CrashFailure,
    /// The error message from the check, the mount or the guest.
    pub message: String,
}

/// A reason why a pass may prove less than it seems to.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct CrashWarning {
    /// The kind of warning.
    pub kind: CrashWarningKind,
    /// What was observed.
    pub message: String,
    /// What to do about it.
    pub hint: String,
}

words! {
    /// The kind of a [`CrashWarning`].
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    #[non_exhaustive]
    pub enum CrashWarningKind {
        /// The check accepts the disk from before the workload, despite the marks.
        CheckIgnoresLoss = "check_ignores_loss",
        /// The workload made no marks.
        NoMarks = "no_marks",
        /// All marks arrived together at the end of the workload.
        LateMarks = "late_marks",
        /// The workload wrote files outside the recorded disk.
        DataElsewhere = "data_elsewhere",
        /// A model was not recorded, or its recording is incomplete or could not be used.
        ModelNotCovered = "model_not_covered",
        /// The budget ran out before all states, faults or recoveries were checked, or an error ended the test after a
        /// finding.
        Unfinished = "unfinished",
        /// A run of the workload ended before its I/O error.
        FaultNotReached = "fault_not_reached",
        /// A run of the workload with an I/O error did not end by itself.
        WorkloadHung = "workload_hung",
        /// A recovery could not be recorded, or no recovery writes anything.
        RecoveryNotCovered = "recovery_not_covered",
        /// The check verifies the first mark, but not the later ones.
        CheckIgnoresLaterMarks = "check_ignores_later_marks",
    }

    /// Returns the name used in JSON output.
    pub fn as_str;
}

impl CrashWarning {
    pub(super) fn new(kind: CrashWarningKind, message: impl Into<String>, hint: &str) -> Self {
        Self { kind, message: message.into(), hint: hint.to_owned() }
    }

    pub(super) fn text(&self) -> WarningText<'_> {
        WarningText { message: &self.message, hint: &self.hint }
    }

    /// The warning for an error that ended a test which already had a finding.
    pub(super) fn ended_early(error: &Error) -> Self {
        Self::new(
            CrashWarningKind::Unfinished,
            format!("an error ended the test, so there may be more findings\n{}", error.report()),
            "remove the cause of the error, and run the test again",
        )
    }

    /// The warning for a model whose recording failed, or cannot be used.
    pub(super) fn model_failed(model: CrashModel, cause: &str) -> Self {
        Self::new(
            CrashWarningKind::ModelNotCovered,
            format!("the {model} model is not covered\n{cause}"),
            "the workload runs once for each model, in a fork; make it repeatable, or choose the models with --models",
        )
    }
}

impl CrashReport {
    /// A report with the statistics of the first recording, and no results yet.
    pub(super) fn for_run(run: &WorkloadRun) -> Self {
        Self {
            writes: run.count(|event| !event.range().is_empty()),
            flushes: run.count(DiskEvent::is_barrier),
            marks: run.mark_count(),
            points: (0..=run.events.len())
                .filter(|point| is_crash_point(&run.events, *point))
                .count(),
            states: 0,
            checked: 0,
            models: Vec::new(),
            unconfirmed: 0,
            inconclusive: Vec::new(),
            detects_loss: false,
            warnings: Vec::new(),
            blind_spots: Vec::new(),
            limits: Vec::new(),
            is_strict: false,
            checking: Duration::ZERO,
            finding: None,
            page: None,
            findings: Vec::new(),
            faults: Vec::new(),
            recovery: None,
        }
    }

    pub(super) fn add_coverage(&mut self, coverage: ModelCoverage) {
        self.states += coverage.states;
        self.checked += coverage.checked;
        self.models.push(coverage);
    }

    pub(super) fn add_limit(&mut self, limit: String) {
        if !self.limits.contains(&limit) {
            self.limits.push(limit);
        }
    }

    pub(super) fn add_finding(&mut self, finding: CrashFinding) {
        if self.finding.is_none() {
            self.finding = Some(finding.clone());
        }
        self.findings.push(finding);
    }

    /// Adds a failure that could not be reproduced. It makes the test inconclusive, unless there is a finding.
    pub(super) fn add_unrepeated(&mut self, failure: UnrepeatedFailure) {
        self.unconfirmed += 1;
        if self.inconclusive.len() < UNREPEATED_LISTED_MAX {
            self.inconclusive.push(failure);
        }
    }

    /// Adds a health problem that no single state could be blamed for.
    pub(super) fn add_unattributed_problem(&mut self, problem: Option<String>) {
        if let Some(message) = problem {
            let when = "at an unknown point".to_owned();
            self.add_unrepeated(UnrepeatedFailure { when, failure: CrashFailure::Health, message });
        }
    }

    /// Whether I/O errors were requested, but none was tested.
    pub(super) fn lacks_faults(&self) -> bool {
        !self.faults.is_empty() && self.faults.iter().all(|coverage| coverage.checked == 0)
    }

    fn verdict(&self) -> ReportVerdict<'_> {
        ReportVerdict {
            has_finding: self.finding.is_some(),
            // `unconfirmed` also counts failures that were traced to a reused fork. Their states were checked again in
            // new forks, so only the unexplained failures in `inconclusive` cast doubt on a pass.
            lacks_evidence: !self.inconclusive.is_empty() || self.lacks_faults(),
            warnings: self.warnings.iter().map(CrashWarning::text).collect(),
            is_strict: self.is_strict,
        }
    }

    /// Returns whether the test passed, failed or was inconclusive.
    #[must_use]
    pub fn outcome(&self) -> CrashOutcome {
        match self.verdict().outcome() {
            ReportOutcome::Passed => CrashOutcome::Passed,
            ReportOutcome::Failed => CrashOutcome::Failed,
            ReportOutcome::Inconclusive => CrashOutcome::Inconclusive,
        }
    }

    /// Whether every state of every model's recording was checked, and no other [limit](CrashReport::limits) was
    /// reached.
    #[must_use]
    pub fn is_exhaustive(&self) -> bool {
        let lacks_model =
            self.warnings.iter().any(|warning| warning.kind == CrashWarningKind::ModelNotCovered);
        let is_replay = self.models.is_empty();
        self.finding.is_none() && !is_replay && self.limits.is_empty() && !lacks_model
    }

    /// Asserts that the [outcome](CrashReport::outcome) is a pass, and prints any warnings to standard error.
    ///
    /// # Panics
    /// Panics with the full report if the test failed or was inconclusive.
    #[track_caller]
    pub fn assert_passed(&self) {
        self.verdict().assert_passed(|| self.to_string());
    }
}
