//! The main loop of fault searches and fault tests. It runs plans until one fails, and turns that run into a *finding*,
//! a failure that is stored for the user.
//!
//! 1. Plans, which are schedules of faults, run in parallel for as long as they pass. Each parallel slot is a *job*.
//!    Each result is added to the report.
//! 2. When a run does not pass, no new run starts. If the load of the other runs could explain the result, the plan is
//!    run again by itself.
//! 3. After an *inconclusive* run, which has shown no bug but has tested too little to pass, the search continues. A
//!    failed run ends it: the run is stored at once, its plan is *shrunk* to a smaller plan that fails in the same way,
//!    and that plan is repeated to measure how often it fails.
//!
//! The caller supplies the plans and a function that runs one, so nothing here deals with VMs.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use futures_util::future::LocalBoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use serde_json::Value;

use super::history::OperationOutcome;
use super::page::{StoredFinding, TestDescription};
use super::parallel::{OVERLOAD_ANOMALIES, OVERLOAD_WARNINGS, PlanProgress};
use super::report::{FailingPlan, SearchCoverage, SearchReport, SearchWarning, SearchWarningKind};
use super::run_result::RunResult;
use super::settings::SearchSettings;
use super::smaller::smaller_plans;
use crate::api::cluster::FaultPlan;
use crate::base::erased::sort::Sort;
use crate::base::error::{Error, ErrorKind, Result};
use crate::testing::shrink::{ShrinkAttempt, shrink};
use crate::testing::trial;

const WARNINGS_PER_KIND_MAX: usize = 3;
/// The job for a run that has the hosts to itself.
const SOLO_JOB: usize = 0;

/// Runs a plan on a new *fork*, a copy of the cluster restored from a snapshot. The second argument is the number of
/// the job, which determines the host.
type RunPlan<'a> = &'a dyn Fn(FaultPlan, usize) -> LocalBoxFuture<'a, Result<RunResult>>;

pub(super) struct NamedPlan {
    /// Names the plan in messages, for example `scenario isolate-leader`.
    pub origin: String,
    /// The name of the scenario that the plan belongs to, if any.
    pub scenario: Option<&'static str>,
    pub plan: FaultPlan,
}

impl NamedPlan {
    pub(super) fn random(number: usize, seed: u64, plan: FaultPlan) -> Self {
        Self { origin: format!("plan {number} with seed {seed}"), scenario: None, plan }
    }
}

struct FinishedRun {
    named: NamedPlan,
    job: usize,
    duration: Duration,
    result: Result<RunResult>,
}

impl FinishedRun {
    /// Whether the run has shown a bug, as opposed to being inconclusive or ending with an error.
    fn has_failure(&self) -> bool {
        self.result.as_ref().is_ok_and(|result| result.failure.is_some())
    }
}

/// A search in progress.
pub(super) struct Exploration<'a> {
    pub settings: &'a SearchSettings,
    pub run: RunPlan<'a>,
    /// How many plans may run at once.
    pub jobs: usize,
    /// When the whole search began. The time limit counts from here.
    pub began: Instant,
    /// What a fault test has measured about the system. It is stored with a finding.
    pub measurements: Option<Value>,
    /// The report so far.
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

    /// Runs the plans until one fails or none is left, and returns the report. If the user has given a plan, that plan
    /// is run instead of `plans`.
    pub(super) async fn run_all(
        mut self,
        plans: &mut dyn Iterator<Item = Result<NamedPlan>>,
    ) -> Result<SearchReport> {
        let settings = self.settings;

        // Runs are not deterministic, so one pass does not prove a fix, and the user's plan runs several times.
        let repeats = settings.repeats.max(1);
        let mut given_plans = (1..=repeats).filter_map(|number| {
            let plan = settings.plan.clone()?;
            let origin = format!("the given plan, run {number} of {repeats}");
            Some(Ok(NamedPlan { origin, scenario: None, plan }))
        });
        let plans: &mut dyn Iterator<Item = _> =
            if settings.plan.is_some() { &mut given_plans } else { plans };

        let (_, plan_count) = plans.size_hint();
        let mut progress = PlanProgress::new(plan_count, self.jobs, self.began, settings.time_max);
        loop {
            let mut not_passed = self.run_while_passing(plans, &mut progress).await?;
            if not_passed.is_empty() {
                return Ok(self.report);
            }

            // An error ends the search, so failures are handled first. Otherwise an error on one host could discard a
            // finding from another.
            not_passed.order_by_key(|run| !run.has_failure());
            for FinishedRun { named, result, .. } in not_passed {
                let result = self.confirm(&named, result).await?;
                self.add_to_report(&named, &result);
                if result.failure.is_some() {
                    return self.investigate(named, result).await;
                }
            }
        }
    }

    /// Keeps all jobs busy until a run does not pass, and then waits for the remaining runs to finish. Returns the runs
    /// that did not pass. An empty list means that the plans or the time have run out.
    async fn run_while_passing(
        &mut self,
        plans: &mut dyn Iterator<Item = Result<NamedPlan>>,
        progress: &mut PlanProgress,
    ) -> Result<Vec<FinishedRun>> {
        // This is a stack with job 0 on top.
        let mut idle_jobs: Vec<_> = (0..self.jobs).rev().collect();
        let mut running = FuturesUnordered::new();
        let mut not_passed = Vec::new();
        loop {
            while not_passed.is_empty()
                && let Some(job) = idle_jobs.pop()
                && let Some(named) = self.next_plan(plans, progress)?
            {
                self.settings.progress.say(&progress.start(&named.origin));
                let began = Instant::now();
                let run = (self.run)(named.plan.clone(), job);
                running.push(run.map(move |result| FinishedRun {
                    named,
                    job,
                    duration: began.elapsed(),
                    result,
                }));
            }

            let Some(run) = running.next().await else { return Ok(not_passed) };
            idle_jobs.push(run.job);
            progress.finish(run.duration);
            match &run.result {
                Ok(result) if result.has_passed() => self.add_to_report(&run.named, result),
                _ => not_passed.push(run),
            }
        }
    }

    /// Returns the next plan, unless the plans or the time have run out.
    fn next_plan(
        &mut self,
        plans: &mut dyn Iterator<Item = Result<NamedPlan>>,
        progress: &mut PlanProgress,
    ) -> Result<Option<NamedPlan>> {
        if progress.has_stopped {
            return Ok(None);
        }
        // The plan is fetched before the time is checked, to find out whether the limit makes the search skip anything.
        let Some(named) = plans.next().transpose()? else { return Ok(None) };
        if !progress.is_out_of_time() {
            return Ok(Some(named));
        }

        // Skipping the user's own plan or a scenario (one of the built-in sequences of faults) leaves out something
        // that was asked for, and causes a warning. Random plans are only a sample, so skipping them does not.
        progress.has_stopped = true;
        if named.scenario.is_some() || self.settings.plan.is_some() {
            let message = format!("the time ran out before {}", named.origin);
            let warning =
                SearchWarning::new(SearchWarningKind::Unfinished, message, "raise --max-time");
            self.report.warnings.push(warning);
        }
        Ok(None)
    }

    /// Returns the result that counts for a run that did not pass.
    ///
    /// Parallel runs can overload a host until a correct system times out. If that could explain the `first` result,
    /// the plan runs again while nothing else is running.
    async fn confirm(&self, named: &NamedPlan, first: Result<RunResult>) -> Result<RunResult> {
        let was_parallel = self.jobs > 1;
        let first = match first {
            Ok(result) => result,
            // Overload can also end a run with an error, but it does not explain an unreachable host.
            Err(error) if was_parallel && error.kind() != ErrorKind::HostUnreachable => {
                return self.run_again(named, &error.line()).await;
            }
            Err(error) => return Err(error),
        };

        // Even without parallel runs, a busy host is enough to delay a fault once.
        let overload_warning =
            first.inconclusive.as_ref().filter(|warning| OVERLOAD_WARNINGS.contains(&warning.kind));
        if overload_warning.is_some_and(|warning| warning.kind == SearchWarningKind::LateFault) {
            return self.run_again(named, "a fault was late").await;
        }
        if !was_parallel {
            return Ok(first);
        }

        // These are the failures that depend on a timeout, such as a missing recovery. Overload cannot lose data or
        // crash a server, so any other failure counts at once.
        let overload_failure =
            first.failure.as_ref().filter(|failure| OVERLOAD_ANOMALIES.contains(&failure.kind));
        let first_message = match (overload_failure, overload_warning) {
            (Some(failure), _) => &failure.message,
            (None, Some(warning)) => &warning.message,
            (None, None) => return Ok(first),
        };
        let mut second =
            self.run_again(named, "the parallel runs may have overloaded the host").await?;

        // The first result could also have been a rare bug, so it stays in the report. An unrepeated failure makes the
        // test inconclusive, and an unrepeated inconclusive run becomes a warning.
        if second.has_passed() {
            let message = format!(
                "{first_message}\nthis happened beside other runs, and not in a run by itself"
            );
            let overload = SearchWarning::new(SearchWarningKind::Overload, message, "lower --jobs");
            if overload_failure.is_some() {
                second.inconclusive = Some(overload);
            } else {
                second.warnings.push(overload);
            }
        }
        Ok(second)
    }

    async fn run_again(&self, named: &NamedPlan, reason: &str) -> Result<RunResult> {
        self.settings.progress.say(&format!("{reason}; running {} again", named.origin));
        (self.run)(named.plan.clone(), SOLO_JOB).await
    }

    /// Adds a run's totals and warnings to the report. A failure is left to [`Exploration::investigate`].
    pub(super) fn add_to_report(&mut self, named: &NamedPlan, result: &RunResult) {
        let SearchReport { plans, coverage, warnings, inconclusive, .. } = &mut self.report;
        *plans += 1;
        add_totals(coverage, result);
        for gap in BTreeSet::from_iter(&result.not_tested) {
            add_not_tested(coverage, &named.origin, gap);
        }

        let with_origin = |warning: &SearchWarning| SearchWarning {
            message: format!("in {}, {}", named.origin, warning.message),
            ..warning.clone()
        };
        if let Some(reason) = &result.inconclusive {
            inconclusive.push(with_origin(reason));
        } else {
            // Some scenarios consist of several plans, but each scenario is listed once.
            if let Some(scenario) = named.scenario
                && !coverage.scenarios.iter().any(|listed| listed == scenario)
            {
                coverage.scenarios.push(scenario.to_owned());
            }
            coverage.damaged_files.extend(result.damaged_files.iter().cloned());
        }

        for warning in &result.warnings {
            let same_kind_count =
                warnings.iter().filter(|listed| listed.kind == warning.kind).count();
            if same_kind_count < WARNINGS_PER_KIND_MAX {
                warnings.push(with_origin(warning));
            }
        }
        self.settings.publish(&self.report);
    }

    /// Turns a failed run into the report's finding, and returns the final report.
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
            was_given_plan: self.settings.plan.is_some(),
            measurements: self.measurements.clone(),
        };

        // Shrinking takes many more runs, which may fail or be interrupted. So the finding is first stored, and
        // published in the interim report that an interrupted search leaves, and every later error only becomes a
        // warning.
        let mut stored = StoredFinding::new(test, trial::unique("finding")?, finding);
        stored.set_failing_run(failure, result.history, result.logs);
        let mut write_result = stored.write();
        self.settings.publish(&SearchReport {
            finding: Some(stored.finding.clone()),
            ..self.report.clone()
        });

        // A plan that the user has given is reported as it is, and an empty plan has nothing to shrink.
        let has_budget = self.settings.shrink_runs > 0 || self.settings.repeats > 0;
        let has_faults = !stored.finding.plan.steps().is_empty();
        if has_budget && has_faults && self.settings.plan.is_none() {
            if let Some(page) = &stored.finding.page {
                let message =
                    format!("found {}; it is saved in {}", stored.finding.kind, page.display());
                self.settings.progress.say(&message);
            }
            if let Err(e) = self.shrink_and_repeat(&mut stored).await {
                self.warn_unfinished("cannot shrink and repeat the finding", &e);
            }
            write_result = stored.write();
        }

        if let Err(e) = write_result {
            self.warn_unfinished("cannot store the finding", &e);
        }
        self.report.finding = Some(stored.finding);
        Ok(self.report)
    }

    fn warn_unfinished(&mut self, context: &str, error: &Error) {
        let message = format!("{context}: {}", error.report());
        self.report.warnings.push(SearchWarning::new(
            SearchWarningKind::Unfinished,
            message,
            "the reported plan did fail, and you can run it again with --plan",
        ));
    }

    /// Replaces the finding's plan with the smallest one that fails in the same way, and measures its failure rate.
    /// `stored` is updated after each run, so an error loses no progress.
    async fn shrink_and_repeat(&self, stored: &mut StoredFinding) -> Result<()> {
        let SearchSettings { progress, shrink_runs, repeats, .. } = self.settings;

        let original_plan = stored.finding.drawn.clone();
        let mut run_numbers = 1..=*shrink_runs;
        let try_plan = async |plan: &FaultPlan| {
            let Some(number) = run_numbers.next() else { return Ok(ShrinkAttempt::OutOfBudget) };
            progress.say(&format!(
                "a plan failed; shrinking it, run {number} of at most {shrink_runs}"
            ));
            let result = (self.run)(plan.clone(), SOLO_JOB).await?;

            // A failure of another kind does not reproduce this finding.
            let same_failure = result.failure.filter(|failure| failure.kind == stored.finding.kind);
            let Some(failure) = same_failure else { return Ok(ShrinkAttempt::Passes) };
            stored.finding.plan = plan.clone();
            stored.set_failing_run(failure, result.history, result.logs);
            Ok(ShrinkAttempt::Fails)
        };
        shrink(original_plan, smaller_plans, try_plan).await?;

        let finding = &mut stored.finding;
        for number in 1..=*repeats {
            progress.say(&format!("measuring the failure rate, run {number} of {repeats}"));
            let result = (self.run)(finding.plan.clone(), SOLO_JOB).await?;
            if result.failure.is_some_and(|failure| failure.kind == finding.kind) {
                finding.failures += 1;
            }
            finding.repeats += 1;
        }
        Ok(())
    }
}

fn add_totals(coverage: &mut SearchCoverage, result: &RunResult) {
    let log = result.history.log();
    coverage.ok += log.count(OperationOutcome::Ok);
    coverage.failed += log.count(OperationOutcome::Failed);
    coverage.unknown += log.count(OperationOutcome::Unknown);
    // Only the plan's own faults count, not those with a `purpose`, which the test has added for its checks. Likewise,
    // the first leader is not a change.
    coverage.faults += log.faults.iter().filter(|fault| fault.purpose.is_none()).count();
    coverage.leader_changes += log.new_leaders().skip(1).count();
    coverage.unobserved_faults += result.unobserved_faults;
    coverage.server_exits += result.server_exits;
    coverage.restarts += result.restarts;
    coverage.largest_lag = coverage.largest_lag.max(result.largest_lag);
    if log.inherited > 0 {
        coverage.forked_runs += 1;
    }
}

/// Adds the line `in ORIGIN, GAP` to the list of what was not tested.
///
/// The same gap can occur in every run, for example in a system that routinely loses a worker. An earlier run's line
/// for that gap is therefore merged into the new one.
fn add_not_tested(coverage: &mut SearchCoverage, origin: &str, gap: &str) {
    let suffix = format!(", {gap}");
    let count_before = coverage.not_tested.len();
    coverage.not_tested.retain(|line| !line.ends_with(&suffix));
    let earlier_runs =
        if coverage.not_tested.len() < count_before { " and earlier runs" } else { "" };
    coverage.not_tested.insert(format!("in {origin}{earlier_runs}{suffix}"));
}
