//! Runs plans until one fails, and then stores, shrinks and repeats that plan.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures_util::future::LocalBoxFuture;

use super::forks::MemberLog;
use super::history::{History, OperationOutcome};
use super::page::{StoredFinding, TestDescription};
use super::report::{FailingPlan, RunFailure, SearchReport, SearchWarning, SearchWarningKind};
use super::smaller::smaller;
use crate::api::cluster::FaultPlan;
use crate::base::env;
use crate::base::error::{Error, Result};
use crate::testing::shrink::{ShrinkAttempt, shrink};
use crate::testing::trial::{self, ProgressReporter};

const WARNINGS_OF_A_KIND_MAX: usize = 3;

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
    pub commands: BTreeMap<&'static str, String>,
    /// A shell command that runs the test again.
    pub command_line: Option<String>,
}

impl SearchSettings {
    /// Adds the command to the page, and returns it.
    pub(super) fn show_command(&mut self, name: &'static str, line: String) -> String {
        self.commands.insert(name, line.clone());
        line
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
    pub damaged_files: Vec<String>,
    /// Only collected after a failure.
    pub logs: Vec<MemberLog>,
}

impl RunResult {
    pub(super) fn of(history: History) -> Self {
        Self {
            history,
            failure: None,
            inconclusive: None,
            warnings: Vec::new(),
            unobserved_faults: 0,
            server_exits: 0,
            damaged_files: Vec::new(),
            logs: Vec::new(),
        }
    }
}

pub(super) struct Exploration<'a> {
    pub settings: &'a SearchSettings,
    /// Runs a plan on a new fork.
    pub run: &'a dyn Fn(FaultPlan) -> LocalBoxFuture<'a, Result<RunResult>>,
    pub report: SearchReport,
}

impl Exploration<'_> {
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
        let began = Instant::now();
        for named in plans {
            let named = named?;
            // A search without a single plan would pass without having tried anything.
            if self.report.plans > 0 && began.elapsed() >= settings.time_max {
                if named.scenario.is_some() || settings.plan.is_some() {
                    let message = format!("the time ran out before {}", named.origin);
                    self.report.warnings.push(SearchWarning::new(
                        SearchWarningKind::Unfinished,
                        message,
                        "raise --max-time",
                    ));
                }
                break;
            }
            settings.progress.say(&format!("running {}", named.origin));
            let mut result = (self.run)(named.plan.clone()).await?;
            // A busy host is enough to delay a fault once. Any other reason could be a rare bug, which must not be retried away.
            if result
                .inconclusive
                .as_ref()
                .is_some_and(|why| why.kind == SearchWarningKind::LateFault)
            {
                settings.progress.say("a fault was late; running the plan again");
                result = (self.run)(named.plan.clone()).await?;
            }
            self.count(&named, &result);
            if let Some(failure) = result.failure.take() {
                return self.investigate(named, failure, result).await;
            }
        }
        Ok(self.report)
    }

    fn count(&mut self, named: &NamedPlan, result: &RunResult) {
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
        let placed = |warning: &SearchWarning| SearchWarning {
            message: format!("in {}, {}", named.origin, warning.message),
            ..warning.clone()
        };
        if let Some(why) = &result.inconclusive {
            inconclusive.push(placed(why));
        } else {
            coverage.scenarios.extend(named.scenario.map(str::to_owned));
            // Some scenarios consist of several plans.
            coverage.scenarios.dedup();
            coverage.damaged_files.extend(result.damaged_files.iter().cloned());
        }
        for warning in &result.warnings {
            if warnings.iter().filter(|known| known.kind == warning.kind).count()
                < WARNINGS_OF_A_KIND_MAX
            {
                warnings.push(placed(warning));
            }
        }
    }

    /// Turns a failed run into the report's finding. No later error loses it.
    pub(super) async fn investigate(
        mut self,
        named: NamedPlan,
        failure: RunFailure,
        result: RunResult,
    ) -> Result<SearchReport> {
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
        };
        let mut stored = StoredFinding::new(test, trial::unique("finding")?, finding);
        stored.show_run(failure, result.history, result.logs);
        let mut written = stored.write();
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
            let result = (self.run)(plan.clone()).await?;
            let Some(failure) =
                result.failure.filter(|failure| failure.kind == stored.finding.kind)
            else {
                return Ok(ShrinkAttempt::Passes);
            };
            stored.finding.plan = plan.clone();
            stored.show_run(failure, result.history, result.logs);
            Ok(ShrinkAttempt::Fails)
        };
        shrink(drawn, smaller, attempt).await?;
        let finding = &mut stored.finding;
        for run in 1..=*repeats {
            progress.say(&format!("measuring the failure rate, run {run} of {repeats}"));
            let failure = (self.run)(finding.plan.clone()).await?.failure;
            finding.failures += usize::from(failure.is_some_and(|it| it.kind == finding.kind));
            finding.repeats += 1;
        }
        Ok(())
    }
}
