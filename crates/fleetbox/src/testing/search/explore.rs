//! Runs plans until one fails, and then stores, shrinks and repeats that plan.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures_util::future::LocalBoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use serde_json::Value;

use super::forks::MemberLog;
use super::history::{History, OperationOutcome};
use super::page::{StoredFinding, TestDescription};
use super::parallel::{OVERLOAD_ANOMALIES, OVERLOAD_WARNINGS, PlanProgress};
use super::report::{FailingPlan, RunFailure, SearchReport, SearchWarning, SearchWarningKind};
use super::smaller::smaller_plans;
use crate::api::cluster::FaultPlan;
use crate::base::env;
use crate::base::erased::sort::Sort;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::mutex::unpoisoned;
use crate::testing::shrink::{ShrinkAttempt, shrink};
use crate::testing::trial::{self, ProgressReporter};

const WARNINGS_PER_KIND_MAX: usize = 3;

pub(super) type LatestReport = Arc<Mutex<Option<SearchReport>>>;
/// Runs a plan on a new fork. The number is that of the job, which decides on the host.
type RunPlan<'a> = &'a dyn Fn(FaultPlan, usize) -> LocalBoxFuture<'a, Result<RunResult>>;

#[derive(Debug)]
pub(super) struct SearchSettings {
    /// Names the directory of the findings.
    pub title: String,
    /// The number of random plans.
    pub plans_max: usize,
    pub time_max: Duration,
    pub shrink_runs: usize,
    pub repeats: usize,
    /// Replaces all other plans.
    pub plan: Option<FaultPlan>,
    pub is_strict: bool,
    pub allowed: Vec<String>,
    pub progress: ProgressReporter,
    /// The user's commands by their names, for the page.
    pub commands: BTreeMap<String, String>,
    /// A shell command that runs the test again.
    pub command_line: Option<String>,
    pub latest_report: LatestReport,
}

impl SearchSettings {
    /// Adds the command to the page, and returns it.
    pub(super) fn record_command(&mut self, name: &str, line: String) -> String {
        self.commands.insert(name.to_owned(), line.clone());
        line
    }

    pub(super) fn publish(&self, report: &SearchReport) {
        *unpoisoned(&self.latest_report) = Some(report.clone());
    }

    pub(super) fn new(kind: &str) -> Self {
        Self {
            title: match std::thread::current().name() {
                None | Some("main") => kind.to_owned(),
                Some(test) => format!("{kind}::{test}"),
            },
            plans_max: 3,
            time_max: Duration::MAX,
            shrink_runs: 5,
            repeats: 3,
            plan: None,
            is_strict: env::is_strict(),
            allowed: Vec::new(),
            progress: ProgressReporter::of_test(),
            commands: BTreeMap::new(),
            command_line: None,
            latest_report: Arc::default(),
        }
    }
}

pub(super) struct NamedPlan {
    pub origin: String,
    pub scenario: Option<&'static str>,
    pub plan: FaultPlan,
}

impl NamedPlan {
    pub(super) fn random(number: usize, seed: u64, plan: FaultPlan) -> Self {
        Self { origin: format!("plan {number} with seed {seed}"), scenario: None, plan }
    }
}

pub(super) struct RunResult {
    pub history: History,
    pub failure: Option<RunFailure>,
    /// Why the run does not count as a pass.
    pub inconclusive: Option<SearchWarning>,
    pub warnings: Vec<SearchWarning>,
    pub unobserved_faults: usize,
    pub server_exits: usize,
    /// A server has ended itself in a fork before the first fault, without a known reason.
    pub has_exited_in_fork: bool,
    pub restarts: usize,
    pub largest_lag: Option<usize>,
    pub damaged_files: Vec<String>,
    pub not_tested: Vec<String>,
    /// Only collected after a failure.
    pub logs: Vec<MemberLog>,
}

impl RunResult {
    pub(super) fn has_passed(&self) -> bool {
        self.failure.is_none() && self.inconclusive.is_none()
    }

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
}

struct FinishedRun {
    named: NamedPlan,
    job: usize,
    time: Duration,
    result: Result<RunResult>,
}

pub(super) struct Exploration<'a> {
    pub settings: &'a SearchSettings,
    pub run: RunPlan<'a>,
    /// How many plans may run at once.
    pub jobs: usize,
    /// When the whole search began.
    pub began: Instant,
    /// What a fault test has measured, to be stored with a finding.
    pub measurements: Option<Value>,
    pub report: SearchReport,
}

impl<'a> Exploration<'a> {
    pub(super) fn new(
        settings: &'a SearchSettings,
        run: RunPlan<'a>,
        began: Instant,
        report: SearchReport,
    ) -> Self {
        Self { settings, run, jobs: 1, began, measurements: None, report }
    }

    pub(super) async fn run_all(
        mut self,
        plans: &mut dyn Iterator<Item = Result<NamedPlan>>,
    ) -> Result<SearchReport> {
        let settings = self.settings;
        // Runs are not deterministic, so one pass does not prove a fix.
        let runs = settings.repeats.max(1);
        let mut given = (1..=runs).filter_map(|run| {
            let origin = format!("the given plan, run {run} of {runs}");
            Some(Ok(NamedPlan { origin, scenario: None, plan: settings.plan.clone()? }))
        });
        let plans: &mut dyn Iterator<Item = _> =
            if settings.plan.is_some() { &mut given } else { plans };
        let mut progress =
            PlanProgress::new(plans.size_hint().1, self.jobs, self.began, settings.time_max);
        loop {
            let mut suspects = self.run_while_passing(plans, &mut progress).await?;
            if suspects.is_empty() {
                return Ok(self.report);
            }
            // An error on one host must not cost the finding of another.
            suspects.order_by_key(|run| !run.result.as_ref().is_ok_and(|it| it.failure.is_some()));
            for FinishedRun { named, result, .. } in suspects {
                let result = self.confirm(&named, result).await?;
                self.add_to_report(&named, &result);
                if result.failure.is_some() {
                    return self.investigate(named, result).await;
                }
            }
        }
    }

    /// Keeps all jobs busy until a run does not pass. Returns such runs once no other is under way.
    async fn run_while_passing(
        &mut self,
        plans: &mut dyn Iterator<Item = Result<NamedPlan>>,
        progress: &mut PlanProgress,
    ) -> Result<Vec<FinishedRun>> {
        let mut idle: Vec<_> = (0..self.jobs).rev().collect();
        let mut running = FuturesUnordered::new();
        let mut suspects = Vec::new();
        loop {
            while suspects.is_empty()
                && let Some(job) = idle.pop()
                && let Some(named) = self.next_plan(plans, progress)?
            {
                self.settings.progress.say(&progress.start(&named.origin));
                let began = Instant::now();
                let run = (self.run)(named.plan.clone(), job);
                running.push(run.map(move |result| FinishedRun {
                    named,
                    job,
                    time: began.elapsed(),
                    result,
                }));
            }
            let Some(run) = running.next().await else { return Ok(suspects) };
            idle.push(run.job);
            progress.finish(run.time);
            match &run.result {
                Ok(result) if result.has_passed() => self.add_to_report(&run.named, result),
                _ => suspects.push(run),
            }
        }
    }

    fn next_plan(
        &mut self,
        plans: &mut dyn Iterator<Item = Result<NamedPlan>>,
        progress: &mut PlanProgress,
    ) -> Result<Option<NamedPlan>> {
        if progress.has_stopped {
            return Ok(None);
        }
        let Some(named) = plans.next().transpose()? else { return Ok(None) };
        if !progress.is_out_of_time() {
            return Ok(Some(named));
        }
        progress.has_stopped = true;
        if named.scenario.is_some() || self.settings.plan.is_some() {
            let message = format!("the time ran out before {}", named.origin);
            self.report.warnings.push(SearchWarning::new(
                SearchWarningKind::Unfinished,
                message,
                "raise --max-time",
            ));
        }
        Ok(None)
    }

    /// Runs the plan again, alone, if load may have caused its result. That could also be a rare bug, so it is never forgotten.
    async fn confirm(&self, named: &NamedPlan, first: Result<RunResult>) -> Result<RunResult> {
        let again = async |why: &str| {
            self.settings.progress.say(&format!("{why}; running {} again", named.origin));
            (self.run)(named.plan.clone(), 0).await
        };
        let first = match first {
            Err(e) if self.jobs > 1 && e.kind() != ErrorKind::HostUnreachable => {
                return again(&e.line()).await;
            }
            first => first?,
        };
        let doubt = first.inconclusive.as_ref().filter(|why| OVERLOAD_WARNINGS.contains(&why.kind));
        // A busy host is enough to delay a fault once.
        if doubt.is_some_and(|why| why.kind == SearchWarningKind::LateFault) {
            return again("a fault was late").await;
        }
        let failure = first.failure.as_ref().filter(|it| OVERLOAD_ANOMALIES.contains(&it.kind));
        let message = failure.map(|it| &it.message).or(doubt.map(|it| &it.message));
        let Some(message) = message.filter(|_| self.jobs > 1) else { return Ok(first) };
        let mut second = again("the parallel runs may have overloaded the host").await?;
        let message =
            format!("{message}\nthis happened beside other runs, and not in a run by itself");
        let overload = SearchWarning::new(SearchWarningKind::Overload, message, "lower --jobs");
        if second.has_passed() && failure.is_some() {
            second.inconclusive = Some(overload);
        } else if second.has_passed() {
            second.warnings.push(overload);
        }
        Ok(second)
    }

    pub(super) fn add_to_report(&mut self, named: &NamedPlan, result: &RunResult) {
        let SearchReport { plans, coverage, warnings, inconclusive, .. } = &mut self.report;
        let log = result.history.log();
        *plans += 1;
        coverage.ok += log.count(OperationOutcome::Ok);
        coverage.failed += log.count(OperationOutcome::Failed);
        coverage.unknown += log.count(OperationOutcome::Unknown);
        coverage.faults += log.faults.iter().filter(|fault| fault.purpose.is_none()).count();
        coverage.leader_changes += log.new_leaders().skip(1).count();
        coverage.unobserved_faults += result.unobserved_faults;
        coverage.server_exits += result.server_exits;
        coverage.restarts += result.restarts;
        coverage.largest_lag = coverage.largest_lag.max(result.largest_lag);
        coverage.forked_runs += usize::from(log.inherited > 0);
        for what in BTreeSet::from_iter(&result.not_tested) {
            // Some systems lose a worker in every run.
            let ending = format!(", {what}");
            let before = coverage.not_tested.len();
            coverage.not_tested.retain(|known| !known.ends_with(&ending));
            let others = if coverage.not_tested.len() < before { " and earlier runs" } else { "" };
            coverage.not_tested.insert(format!("in {}{others}{ending}", named.origin));
        }
        let placed = |warning: &SearchWarning| SearchWarning {
            message: format!("in {}, {}", named.origin, warning.message),
            ..warning.clone()
        };
        if let Some(why) = &result.inconclusive {
            inconclusive.push(placed(why));
        } else {
            // Some scenarios consist of several plans.
            let new =
                named.scenario.map(str::to_owned).filter(|it| !coverage.scenarios.contains(it));
            coverage.scenarios.extend(new);
            coverage.damaged_files.extend(result.damaged_files.iter().cloned());
        }
        for warning in &result.warnings {
            if warnings.iter().filter(|known| known.kind == warning.kind).count()
                < WARNINGS_PER_KIND_MAX
            {
                warnings.push(placed(warning));
            }
        }
        self.settings.publish(&self.report);
    }

    /// Turns a failed run into the report's finding. No later error loses it.
    pub(super) async fn investigate(
        mut self,
        named: NamedPlan,
        result: RunResult,
    ) -> Result<SearchReport> {
        let Some(failure) = result.failure else { return Ok(self.report) };
        let finding = FailingPlan {
            drawn: named.plan.clone(),
            plan: named.plan,
            message: String::new(),
            history: result.history.clone(),
            repeats: 0,
            failures: 0,
            kind: failure.kind,
            origin: named.origin,
            operations: Vec::new(),
            page: None,
            plan_file: None,
        };
        let test = TestDescription {
            title: self.settings.title.clone(),
            commands: self.settings.commands.clone(),
            command_line: self.settings.command_line.clone(),
            has_plan: self.settings.plan.is_some(),
            measurements: self.measurements.clone(),
        };
        let mut stored = StoredFinding::new(test, trial::unique("finding")?, finding);
        stored.set_failing_run(failure, result.history, result.logs);
        let mut written = stored.write();
        self.settings.publish(&SearchReport {
            finding: Some(stored.finding.clone()),
            ..self.report.clone()
        });
        let has_budget = self.settings.shrink_runs > 0 || self.settings.repeats > 0;
        if has_budget && self.settings.plan.is_none() && !stored.finding.plan.steps().is_empty() {
            if let Some(page) = &stored.finding.page {
                self.settings.progress.say(&format!(
                    "found {}; it is saved in {}",
                    stored.finding.kind,
                    page.display()
                ));
            }
            if let Err(e) = self.shrink_and_repeat(&mut stored).await {
                self.warn_unfinished("cannot shrink and repeat the finding", &e);
            }
            written = stored.write();
        }
        if let Err(e) = written {
            self.warn_unfinished("cannot store the finding", &e);
        }
        self.report.finding = Some(stored.finding);
        Ok(self.report)
    }

    fn warn_unfinished(&mut self, what: &str, error: &Error) {
        let message = format!("{what}: {}", error.report());
        self.report.warnings.push(SearchWarning::new(
            SearchWarningKind::Unfinished,
            message,
            "the reported plan did fail, and you can run it again with --plan",
        ));
    }

    async fn shrink_and_repeat(&self, stored: &mut StoredFinding) -> Result<()> {
        let SearchSettings { progress, shrink_runs, repeats, .. } = self.settings;
        let drawn = stored.finding.drawn.clone();
        let mut runs = 1..=*shrink_runs;
        let attempt = async |plan: &FaultPlan| {
            let Some(run) = runs.next() else { return Ok(ShrinkAttempt::OutOfBudget) };
            progress
                .say(&format!("a plan failed; shrinking it, run {run} of at most {shrink_runs}"));
            let result = (self.run)(plan.clone(), 0).await?;
            let Some(failure) =
                result.failure.filter(|failure| failure.kind == stored.finding.kind)
            else {
                return Ok(ShrinkAttempt::Passes);
            };
            stored.finding.plan = plan.clone();
            stored.set_failing_run(failure, result.history, result.logs);
            Ok(ShrinkAttempt::Fails)
        };
        shrink(drawn, smaller_plans, attempt).await?;
        let finding = &mut stored.finding;
        for run in 1..=*repeats {
            progress.say(&format!("measuring the failure rate, run {run} of {repeats}"));
            let failure = (self.run)(finding.plan.clone(), 0).await?.failure;
            finding.failures += usize::from(failure.is_some_and(|it| it.kind == finding.kind));
            finding.repeats += 1;
        }
        Ok(())
    }
}
