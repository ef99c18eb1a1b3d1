//! The public report of a fault search or a fault test: its verdict, its finding, its warnings and what it has covered.
//!
//! A search *fails* if it has a finding, which is a plan that showed a bug. Without a finding it is *inconclusive* if
//! it has tested too little to count as a pass, and otherwise it *passes*. `explore` fills in the report, and `text`
//! formats it.

use std::collections::BTreeSet;
use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use super::History;
use crate::api::cluster::FaultPlan;
use crate::base::words::words;
use crate::testing::verdict::{ReportOutcome, ReportVerdict, WarningText};

/// The number of acknowledged operations that shows that a cluster works. A run with fewer proves too little.
pub(super) const ACKNOWLEDGEMENTS_MIN: usize = 5;

/// The result of a [`FaultSearch`](super::FaultSearch) or a [`FaultTest`](super::FaultTest). If a plan failed,
/// `Display` prints it as a plan file. [`SearchReport::summary`] is the full report.
///
/// ```no_run
/// # fn example(report: fleetbox::testing::SearchReport) -> std::io::Result<()> {
/// if let Some(finding) = &report.finding {
///     std::fs::write("failing.plan", report.to_string())?;
///     std::fs::write("history.json", finding.history.to_json())?;
/// }
/// report.assert_passed();
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
#[must_use = "a finding fails no test until `assert_passed`"]
#[non_exhaustive]
pub struct SearchReport {
    /// The number of plans that were run, including scenarios.
    pub plans: usize,
    /// The plan that failed, if any.
    pub finding: Option<FailingPlan>,
    /// What the runs have covered.
    pub coverage: SearchCoverage,
    /// The reasons why a pass may prove less than it seems to.
    pub warnings: Vec<SearchWarning>,
    /// The reasons why a fault test cannot pass, even without a finding.
    pub inconclusive: Vec<SearchWarning>,
    /// Whether warnings make the outcome inconclusive.
    pub is_strict: bool,
}

/// A fault plan that caused the workload or the check to fail.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct FailingPlan {
    /// The plan as originally generated, before shrinking.
    pub drawn: FaultPlan,
    /// The smallest plan that failed.
    pub plan: FaultPlan,
    /// The failure message from the smallest plan.
    pub message: String,
    /// The history of the smallest plan's failing run.
    pub history: History,
    /// The number of times the smallest plan was rerun.
    pub repeats: usize,
    /// The number of reruns that failed in the same way.
    pub failures: usize,
    /// What went wrong.
    pub kind: Anomaly,
    /// Where the plan came from, such as `scenario isolate-leader`.
    pub origin: String,
    /// The operations that contradict each other, one line for each.
    pub operations: Vec<String>,
    /// The finding's page. Its directory also contains the history and the servers' logs.
    pub page: Option<PathBuf>,
    /// The file that contains the smallest plan. It is `None` if the run without faults failed.
    pub plan_file: Option<PathBuf>,
}

/// Totals over the runs with faults. The runs that shrink and repeat a finding are not counted.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SearchCoverage {
    /// The operations that succeeded.
    pub ok: usize,
    /// The operations that definitely had no effect, including failed reads.
    pub failed: usize,
    /// The operations whose outcome is unknown.
    pub unknown: usize,
    /// The faults that were injected.
    pub faults: usize,
    /// How often a fault test saw another member become the leader.
    pub leader_changes: usize,
    /// The names of the scenarios that ran to a verdict.
    pub scenarios: Vec<String>,
    /// The seed of a fault test's first random plan.
    pub seed: Option<u64>,
    /// How long the cluster took to replace an isolated leader, if it did.
    pub failover: Option<Duration>,
    /// Whether a fault test required progress while a majority could communicate.
    pub requires_majority_progress: bool,
    /// How many operations per second a fault test's clients completed without faults.
    pub operations_per_s: usize,
    /// The guest paths of the files that a fault test has damaged.
    pub damaged_files: BTreeSet<String>,
    /// Whether the members of a fault test have durable disks. Power cuts at a flush or an acknowledgement need them.
    pub has_durable_disks: bool,
    /// How many of a fault test's faults were too short or too slight to have a measurable effect.
    pub unobserved_faults: usize,
    /// How often a server exited for a known reason: the exit was allowed, or a fault caused it.
    pub server_exits: usize,
    /// What a fault test did not check, each with its reason and the option that requires it.
    pub not_tested: BTreeSet<String>,
    /// How many of a fault test's runs were forks of its running cluster. The others started their own servers.
    pub forked_runs: usize,
    /// How many writes had been acknowledged at the end of a fault test's preload.
    pub preloaded: usize,
    /// How often a fault test checked a member's stored data by restarting it once more, after it had recovered from a
    /// kill or a power cut.
    pub restarts: usize,
    /// The most writes that a member of a fault test missed while it was killed, isolated or powered off. It is `None`
    /// if there was no such fault.
    pub largest_lag: Option<usize>,
}

words! {
    /// The verdict of a fault search or a fault test.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    #[non_exhaustive]
    pub enum SearchOutcome {
        /// No plan failed.
        Passed = "passed",
        /// A plan failed; see [`SearchReport::finding`].
        Failed = "failed",
        /// See [`SearchReport::inconclusive`], and in strict mode [`SearchReport::warnings`].
        Inconclusive = "inconclusive",
    }

    /// Returns the name used in JSON output.
    pub fn as_str;
}

words! {
    /// The way in which a run failed. Shrinking only accepts plans that fail in the same way.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    #[non_exhaustive]
    pub enum Anomaly {
        /// A value is missing on some or all members after the cluster has recovered.
        Lost = "lost" => "lost writes",
        /// A read returned a value twice.
        Duplicated = "duplicated" => "a duplicated value",
        /// A read returned a value that no write explains.
        Unexpected = "unexpected" => "an unexpected value",
        /// A read missed a value that had already been acknowledged or read.
        Stale = "stale" => "a stale read",
        /// No order of the operations explains a register's values.
        NotLinearizable = "not_linearizable" => "a linearizability violation",
        /// The cluster did not work again after all faults were healed.
        NoRecovery = "no_recovery" => "no recovery",
        /// No write succeeded although a majority could communicate.
        Unavailable = "unavailable" => "an unavailable majority",
        /// A server exited by itself, or a process crashed.
        Crash = "crash" => "a crash",
        /// A guest kernel failed.
        Kernel = "kernel" => "a kernel failure",
        /// Your workload failed.
        Workload = "workload" => "a failing workload",
        /// Your check failed.
        Check = "check" => "a failing check",
        /// Your workload or check did not finish in time.
        Timeout = "timeout" => "a timeout",
        /// The members never agreed on a write whose outcome was unknown.
        Diverged = "diverged" => "diverged members",
    }

    /// Returns the name used in JSON output.
    pub fn as_str;
}

/// A reason why a pass may prove less than it seems to.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct SearchWarning {
    /// The kind of warning.
    pub kind: SearchWarningKind,
    /// What was observed.
    pub message: String,
    /// What to do about it.
    pub hint: String,
}

words! {
    /// The kind of a [`SearchWarning`].
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    #[non_exhaustive]
    pub enum SearchWarningKind {
        /// Too few operations were acknowledged.
        FewOperations = "few_operations",
        /// Nothing was acknowledged after the faults were healed.
        NoRecovery = "no_recovery",
        /// An operation succeeded while the cluster was stopped.
        WrongCluster = "wrong_cluster",
        /// The check accepts an operation that never ran.
        CheckIgnoresLoss = "check_ignores_loss",
        /// A fault began late.
        LateFault = "late_fault",
        /// A fault could not be injected or healed.
        FaultNotApplied = "fault_not_applied",
        /// There was no leader, or more than one.
        NoSingleLeader = "no_single_leader",
        /// A server could not be found, or has gone.
        NoServer = "no_server",
        /// A guest stopped answering, or a process in it crashed.
        UnhealthyGuest = "unhealthy_guest",
        /// The host or the cluster does not support a scenario.
        NotCovered = "not_covered",
        /// Time or memory ran out, or a finding could not be shrunk or stored.
        Unfinished = "unfinished",
        /// Isolating the leader to measure a failover caused a failure, but the test leaves out that scenario.
        FailoverAnomaly = "failover_anomaly",
        /// The command of a `run` step failed, or did not end.
        StepFailed = "step_failed",
        /// A plan timed out while other plans were running in parallel, but passed when it ran alone.
        Overload = "overload",
    }

    /// Returns the name used in JSON output.
    pub fn as_str;
}

impl SearchWarning {
    /// Creates a warning. Use it to add the result of your own sanity check to [`SearchReport::warnings`].
    pub fn new(kind: SearchWarningKind, message: impl Into<String>, hint: &str) -> Self {
        Self { kind, message: message.into(), hint: hint.to_owned() }
    }

    pub(super) fn text(&self) -> WarningText<'_> {
        WarningText { message: &self.message, hint: &self.hint }
    }
}

impl fmt::Display for SearchWarning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.text().fmt(f)
    }
}

/// Why one run failed.
#[derive(Debug, Clone)]
pub(super) struct RunFailure {
    pub kind: Anomaly,
    pub message: String,
    /// The indexes of the operations that contradict each other.
    pub evidence: BTreeSet<usize>,
}

impl RunFailure {
    pub(super) fn new(kind: Anomaly, message: String) -> Self {
        Self { kind, message, evidence: BTreeSet::new() }
    }

    /// Sets the indexes of the operations that show the failure.
    pub(super) fn with_evidence(self, operations: impl IntoIterator<Item = usize>) -> Self {
        Self { evidence: operations.into_iter().collect(), ..self }
    }

    /// The failure of a read that returned a value which no client has tried to write.
    pub(super) fn never_written(value: impl fmt::Display, read_index: usize) -> Self {
        let message = format!("a read returned {value}, which was never written");
        Self::new(Anomaly::Unexpected, message).with_evidence([read_index])
    }
}

impl SearchReport {
    pub(super) fn new(is_strict: bool) -> Self {
        Self {
            plans: 0,
            finding: None,
            coverage: SearchCoverage::default(),
            warnings: Vec::new(),
            inconclusive: Vec::new(),
            is_strict,
        }
    }

    /// Converts the report for the rule that decides the outcome, which crash tests use too.
    fn verdict(&self) -> ReportVerdict<'_> {
        ReportVerdict {
            has_finding: self.finding.is_some(),
            lacks_evidence: !self.inconclusive.is_empty(),
            warnings: self.warnings.iter().map(SearchWarning::text).collect(),
            is_strict: self.is_strict,
        }
    }

    /// Returns whether the search passed, failed or was inconclusive.
    #[must_use]
    pub fn outcome(&self) -> SearchOutcome {
        match self.verdict().outcome() {
            ReportOutcome::Passed => SearchOutcome::Passed,
            ReportOutcome::Failed => SearchOutcome::Failed,
            ReportOutcome::Inconclusive => SearchOutcome::Inconclusive,
        }
    }

    /// Asserts that the [outcome](SearchReport::outcome) is a pass, and prints any warnings to standard error.
    ///
    /// # Panics
    /// Panics with the full report if a plan failed or the search was inconclusive.
    #[track_caller]
    pub fn assert_passed(&self) {
        self.verdict().assert_passed(|| format!("{self}\n{}", self.summary()));
    }
}
