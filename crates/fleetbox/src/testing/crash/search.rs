//! Owns the search through the states of some recordings for the earliest one that fails twice.
//!
//! States are checked in the order of their priority. Once one fails, only earlier states of its recording are checked. The
//! earliest failure is then repeated in a new fork. If nothing fails, the passes are verified before they count.
//!
//! A test that wants all findings checks every state, and repeats the earliest failure of each group.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::VecDeque;
use std::time::Instant;

use tokio::sync::watch;

use super::controls::NegativeControl;
use super::explain::describe_moment;
use super::forks::{CheckFailure, CheckInput, ForkPool, HealthTiming};
use super::groups::{FindingGroups, FindingKey, SearchMode};
use super::order::{StatePriority, priorities};
use super::record::WorkloadRun;
use super::states::{PowerCut, StateRules};
use super::{CrashFailure, CrashReport, CrashTest, CrashWarning, ModelCoverage, UnrepeatedFailure};
use crate::base::erased::join::try_join_all;
use crate::base::erased::sort::Sort;
use crate::base::error::Result;
use crate::model::crash::{CrashState, RecordingId};

/// How many new forks may try to repeat a failure.
const CONFIRMATION_ATTEMPTS: usize = 2;
/// Without a budget, an added model gets this many states, or as many as the first model has. The eager model has several
/// states for each system call, so a workload that loads data could take days.
const LATER_MODEL_STATES: usize = 1000;

/// The limit that applies besides the user's own budget. A strict test has none, because it could never pass with
/// unchecked states.
fn states_per_model(test: &CrashTest, first_model: Option<&ModelCoverage>) -> usize {
    match first_model {
        Some(first) if !test.is_strict => first.states.max(LATER_MODEL_STATES),
        _ => usize::MAX,
    }
}

/// A state to check.
struct SearchCase {
    /// The index of its recording.
    run: usize,
    cut: PowerCut,
    priority: StatePriority,
}

#[derive(Clone)]
enum CaseStatus {
    Open,
    Running,
    Passed,
    Failed {
        failure: Box<CheckFailure>,
        in_used_fork: bool,
        key: Box<FindingKey>,
    },
    /// It has failed, and is a finding or like one.
    Reported,
    Inconclusive,
    /// Its recording has turned out to be useless.
    Skipped,
}

pub(super) struct ConfirmedFailure<'a> {
    pub run: &'a WorkloadRun,
    pub state: CrashState,
    pub failure: CheckFailure,
    pub key: FindingKey,
}

/// A state that the check has accepted.
pub(super) struct PassedState {
    pub recording: RecordingId,
    pub state: CrashState,
    pub priority: StatePriority,
}

/// The verdict on one state, for the page.
pub(super) struct PointVerdict {
    pub point: usize,
    pub has_passed: bool,
}

pub(super) struct CrashSearch<'a, 'c> {
    test: &'a CrashTest,
    pool: &'a ForkPool<'a, 'c>,
    rules: StateRules<'a>,
    groups: &'a FindingGroups,
    runs: &'a [WorkloadRun],
    pub coverage: Vec<ModelCoverage>,
    /// Sorted by recording, then by time.
    cases: Vec<SearchCase>,
    statuses: RefCell<Vec<CaseStatus>>,
    /// How much of the budget is spent. The clock starts with the first state.
    started_states: Cell<usize>,
    started_at: OnceCell<Instant>,
}

impl<'a, 'c> CrashSearch<'a, 'c> {
    /// `first_model` is the coverage of the test's first model, if an earlier search has checked it.
    pub(super) fn new(
        test: &'a CrashTest,
        pool: &'a ForkPool<'a, 'c>,
        rules: StateRules<'a>,
        groups: &'a FindingGroups,
        runs: &'a [WorkloadRun],
        first_model: Option<&ModelCoverage>,
    ) -> Self {
        let states_max = states_per_model(test, first_model);
        let mut cases = Vec::new();
        let mut coverage = Vec::new();
        for (index, run) in runs.iter().enumerate() {
            let mut found = rules.enumerate(&run.events);
            if let Some(start) = run.recovery_start() {
                found.cuts.retain(|cut| cut.point > start);
            }
            coverage.push(ModelCoverage {
                model: run.id.model,
                states: found.cuts.len(),
                checked: 0,
                has_all_subsets: found.is_complete,
            });
            let ranked =
                priorities(run.id.model, &run.events, &found.cuts).into_iter().zip(found.cuts);
            let mut chosen: Vec<_> =
                ranked.map(|(priority, cut)| SearchCase { run: index, cut, priority }).collect();
            chosen.order_by_key(|case| case.priority);
            chosen.truncate(states_max);
            chosen.order_by_key(|case| case.cut.point);
            cases.extend(chosen);
        }
        let statuses = RefCell::new(vec![CaseStatus::Open; cases.len()]);
        Self {
            test,
            pool,
            rules,
            groups,
            runs,
            coverage,
            cases,
            statuses,
            started_states: Cell::new(0),
            started_at: OnceCell::new(),
        }
    }

    /// Adds what stays in doubt to the report, and what was checked to `coverage`.
    pub(super) async fn run(
        &mut self,
        control: &NegativeControl,
        report: &mut CrashReport,
    ) -> Result<Vec<ConfirmedFailure<'a>>> {
        self.test.progress.say(&format!("{} states to check", self.cases.len()));
        let mut unattributed_problem = None;
        let mut found = Vec::new();
        while found.is_empty() || self.test.finds_all {
            self.sweep().await?;
            if let Some(index) = self.earliest_failure() {
                found.extend(self.confirm(index, report).await?);
            } else if let Some(problem) = self.pool.run_deferred_health_checks().await? {
                self.pool.stop_deferring_health().await;
                self.start_over(
                    "a guest has logged a problem; checking again to find the state that causes it",
                );
                unattributed_problem = Some(problem);
            } else if self.used_forks_hide_losses(control).await? {
                self.start_over_with_fresh_forks().await;
            } else {
                break;
            }
        }
        report.add_unattributed_problem(unattributed_problem.filter(|_| found.is_empty()));
        for (case, status) in self.cases.iter().zip(self.statuses.get_mut()) {
            self.coverage[case.run].checked +=
                usize::from(!matches!(status, CaseStatus::Open | CaseStatus::Skipped));
        }
        Ok(found)
    }

    fn check_input(&self, index: usize) -> CheckInput {
        let case = &self.cases[index];
        let run = &self.runs[case.run];
        CheckInput::new(run, self.rules.expand(&run.events, &case.cut))
    }

    fn earliest_failure(&self) -> Option<usize> {
        self.statuses.borrow().iter().position(|status| matches!(status, CaseStatus::Failed { .. }))
    }

    /// The cases that are still worth checking, in the order to check them.
    fn open_cases(&self) -> VecDeque<usize> {
        let statuses = self.statuses.borrow();
        let mut open: Vec<_> = (0..self.cases.len())
            .filter(|index| matches!(statuses[*index], CaseStatus::Open))
            .collect();
        let limit = self.earliest_failure().filter(|_| !self.test.finds_all);
        if let Some(failed) = limit.map(|index| &self.cases[index]) {
            // In the order of time, the next failure is the earliest one.
            open.retain(|index| {
                self.cases[*index].run == failed.run
                    && self.cases[*index].cut.point < failed.cut.point
            });
        } else {
            open.order_by_key(|index| self.cases[*index].priority);
        }
        open.truncate(self.test.states_max.saturating_sub(self.started_states.get()));
        open.into()
    }

    /// Checks open cases in parallel, until none is left or the budget ends.
    async fn sweep(&self) -> Result<()> {
        let queue = watch::Sender::new(self.open_cases());
        let workers = self.test.forks.min(queue.borrow().len());
        try_join_all((0..workers).map(|_| self.run_worker(&queue))).await.map(drop)
    }

    async fn run_worker(&self, queue: &watch::Sender<VecDeque<usize>>) -> Result<()> {
        let mut remaining = queue.subscribe();
        loop {
            // Get the fork first: a worker that waits for memory holds no case, so the others can finish without it.
            let queue_ends = async { drop(remaining.wait_for(VecDeque::is_empty).await) };
            let Some(fork) = self.pool.any_fork_unless(queue_ends).await? else { return Ok(()) };
            if !fork.is_used && self.needs_fork_for_confirmation() {
                self.pool.put_back(fork);
                return Ok(());
            }
            if self.started_at.get_or_init(Instant::now).elapsed() >= self.test.time_max {
                queue.send_modify(VecDeque::clear);
            }
            let mut next = None;
            queue.send_modify(|queue| next = queue.pop_front());
            let Some(index) = next else {
                self.pool.put_back(fork);
                return Ok(());
            };
            self.started_states.update(|count| count + 1);
            self.statuses.borrow_mut()[index] = CaseStatus::Running;
            let in_used_fork = fork.is_used;
            let input = self.check_input(index);
            if let Some(failure) = self.pool.check(fork, &input, HealthTiming::Deferred).await? {
                let is_recovery = self.runs[self.cases[index].run].recovery_start().is_some();
                let mode = if is_recovery { SearchMode::Recovery } else { SearchMode::PowerCut };
                let key = Box::new(FindingKey::new(mode, &failure, input.marks.last()));
                self.statuses.borrow_mut()[index] =
                    CaseStatus::Failed { failure: Box::new(failure), in_used_fork, key };
                queue.send_replace(self.open_cases());
            } else {
                self.statuses.borrow_mut()[index] = CaseStatus::Passed;
            }
            let number = self.started_states.get();
            self.test.progress.count(&format!("checked {number} of {} states", self.cases.len()));
        }
    }

    /// Whether a failure will need an unused fork, while another worker can finish the sweep.
    fn needs_fork_for_confirmation(&self) -> bool {
        let has_other_worker =
            self.statuses.borrow().iter().any(|it| matches!(it, CaseStatus::Running));
        let is_ending = self.earliest_failure().is_some() && !self.test.finds_all;
        is_ending && has_other_worker && self.pool.reuses_forks() && !self.pool.has_unused_fork()
    }

    /// Repeats a failure in a new fork. If the result is `None`, the case no longer counts as failed.
    async fn confirm(
        &mut self,
        index: usize,
        report: &mut CrashReport,
    ) -> Result<Option<ConfirmedFailure<'a>>> {
        let CaseStatus::Failed { failure: first_failure, in_used_fork, key } =
            self.statuses.get_mut()[index].clone()
        else {
            return Ok(None);
        };
        if self.groups.count_if_known(&key) {
            self.statuses.get_mut()[index] = CaseStatus::Reported;
            return Ok(None);
        }
        self.test.progress.say("a state failed; confirming the failure in a new fork");
        let run = &self.runs[self.cases[index].run];
        let input = self.check_input(index);
        for _ in 0..CONFIRMATION_ATTEMPTS {
            if let Some(failure) =
                self.pool.check(self.pool.fresh_fork().await?, &input, HealthTiming::Now).await?
            {
                if !self.passes_uncrashed(run, report).await? {
                    return Ok(None);
                }
                self.groups.add(&key);
                self.statuses.get_mut()[index] = CaseStatus::Reported;
                return Ok(Some(ConfirmedFailure { run, state: input.state, failure, key: *key }));
            }
        }
        // If even the uncrashed disk fails in the fork that has just passed, the check trips over its own traces.
        if in_used_fork
            && self.pool.check_uncrashed(self.pool.any_fork().await?, run).await?.is_some()
        {
            report.unconfirmed += 1;
            self.start_over_with_fresh_forks().await;
            return Ok(None);
        }
        self.statuses.get_mut()[index] = CaseStatus::Inconclusive;
        let moment = describe_moment(&run.events, input.state.point);
        report.add_unrepeated(UnrepeatedFailure {
            when: format!("{moment} ({} model)", run.id.model),
            failure: first_failure.kind,
            message: first_failure.message,
        });
        Ok(None)
    }

    /// The positive control of an added recording. It only guards against false alarms, so it can wait for a failure.
    async fn passes_uncrashed(&self, run: &WorkloadRun, report: &mut CrashReport) -> Result<bool> {
        if run.id.model == self.test.chosen_models()[0] {
            return Ok(true);
        }
        let Some(failure) = self.pool.check_uncrashed(self.pool.fresh_fork().await?, run).await?
        else {
            return Ok(true);
        };
        let cause = format!(
            "the check fails on this run of the workload without a crash: {}",
            failure.message
        );
        report.warnings.push(CrashWarning::model_failed(run.id.model, &cause));
        for (case, status) in self.cases.iter().zip(self.statuses.borrow_mut().iter_mut()) {
            if self.runs[case.run].id == run.id {
                *status = CaseStatus::Skipped;
            }
        }
        Ok(false)
    }

    /// The agent cannot see what a check leaves in the kernel or in a running server. If that makes the negative control pass
    /// in a used fork, it can make any state pass.
    async fn used_forks_hide_losses(&self, control: &NegativeControl) -> Result<bool> {
        let NegativeControl::Failed { input, kind: CrashFailure::Check } = control else {
            return Ok(false);
        };
        if !self.pool.reuses_forks() {
            return Ok(false);
        }
        let checks = self
            .pool
            .take_idle()
            .into_iter()
            .map(|fork| self.pool.check(fork, input, HealthTiming::Now));
        Ok(try_join_all(checks).await?.iter().any(Option::is_none))
    }

    async fn start_over_with_fresh_forks(&mut self) {
        self.pool.stop_reusing_forks().await;
        self.start_over(
            "one check affects the next; checking again with a new fork for each state",
        );
    }

    fn start_over(&mut self, reason: &str) {
        self.test.progress.say(reason);
        for status in self.statuses.get_mut() {
            if matches!(status, CaseStatus::Passed | CaseStatus::Failed { .. }) {
                *status = CaseStatus::Open;
                self.started_states.update(|count| count - 1);
            }
        }
        self.started_at.take();
    }

    /// Up to `count` of the accepted states, spread over the recordings.
    pub(super) fn passed_states(&self, count: usize) -> Vec<PassedState> {
        let statuses = self.statuses.borrow();
        let cases = self.cases.iter().zip(statuses.iter());
        let mut passed: Vec<_> = cases
            .filter_map(|(case, status)| matches!(status, CaseStatus::Passed).then_some(case))
            .collect();
        passed.order_by_key(|case| case.priority.rank_in_class());
        let describe = |case: &SearchCase| {
            let run = &self.runs[case.run];
            PassedState {
                recording: run.id,
                state: self.rules.expand(&run.events, &case.cut),
                priority: case.priority,
            }
        };
        passed.into_iter().take(count).map(describe).collect()
    }

    pub(super) fn verdicts(&self, id: RecordingId) -> Vec<PointVerdict> {
        let statuses = self.statuses.borrow();
        let of_model =
            self.cases.iter().zip(statuses.iter()).filter(|(case, _)| self.runs[case.run].id == id);
        of_model
            .filter(|(_, status)| {
                matches!(
                    status,
                    CaseStatus::Passed | CaseStatus::Failed { .. } | CaseStatus::Reported
                )
            })
            .map(|(case, status)| PointVerdict {
                point: case.cut.point,
                has_passed: matches!(status, CaseStatus::Passed),
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::crash::CrashModel;

    #[test]
    fn no_default_limit_makes_a_strict_test_inconclusive() {
        let first = ModelCoverage {
            model: CrashModel::Lazy,
            states: 300,
            checked: 300,
            has_all_subsets: true,
        };
        assert_eq!(states_per_model(&CrashTest::new(), Some(&first)), 1000);
        assert_eq!(states_per_model(&CrashTest::new().strict(true), Some(&first)), usize::MAX);
    }
}
