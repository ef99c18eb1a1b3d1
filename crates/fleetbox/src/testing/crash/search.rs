//! Searches the crash states of some recordings for the earliest one on which the user's check fails reproducibly.
//!
//! Parallel workers check the states in the order of their priority. Once a state fails, they only check the earlier
//! states of its recording. A test that wants all findings checks every state, and confirms one failure of each group.
//!
//! For speed, forks are reused and their health checks are deferred (see `forks`). Both shortcuts can give a wrong
//! result. So a failure must repeat in a new fork before it counts, and the passes are verified at the end. If a
//! shortcut turns out to be unsafe, the search starts over without it.
//!
//! A *crash state* is one of the disk contents that a power cut could leave. A *fork* is a copy of the VM, restored
//! from a snapshot, and its *health check* searches its logs for problems. Each recording is made under one *model*, a
//! policy for when the kernel writes data back. The *budget* is the user's limit on states or time.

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

/// How many new forks may try to reproduce a failure.
const CONFIRMATION_ATTEMPTS: usize = 2;
/// Without a budget, each model after the first gets this many states, or as many as the first model has if that is
/// more. The eager model has several states for each system call, so a workload that loads data could take days.
const LATER_MODEL_STATES: usize = 1000;

/// The default limit on the states of one recording. A strict test has none, because it could never pass with unchecked
/// states.
fn states_per_model(test: &CrashTest, first_model: Option<&ModelCoverage>) -> usize {
    match first_model {
        Some(first) if !test.is_strict => first.states.max(LATER_MODEL_STATES),
        _ => usize::MAX,
    }
}

/// One crash state to check.
struct SearchCase {
    /// The index of its recording in `runs`.
    run: usize,
    cut: PowerCut,
    priority: StatePriority,
}

#[derive(Clone)]
enum CaseStatus {
    /// It has not been checked yet, or must be checked again.
    Open,
    Running,
    Passed,
    /// It has failed once, and awaits confirmation.
    Failed {
        failure: Box<CheckFailure>,
        in_used_fork: bool,
        key: Box<FindingKey>,
    },
    /// It has become a finding, or was counted as a duplicate of one.
    Reported,
    /// It has failed once, but passed in new forks.
    Inconclusive,
    /// Its recording is useless, because it fails the check even without a crash.
    Skipped,
}

/// A crash state that has failed again in a new fork.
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

/// The result for one state at a crash point, for the timeline on a finding's page.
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
    /// Sorted by recording, and then chronologically.
    cases: Vec<SearchCase>,
    /// The status of each case. The workers run in one task, so cells are enough to share it.
    statuses: RefCell<Vec<CaseStatus>>,
    /// These two measure how much of the budget is spent. The clock starts with the first state.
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
            let mut states = rules.enumerate(&run.events);
            // A recovery is the program's restart after a first crash. Its recording begins with the writes that this
            // crash has left, and the second power cut must come after them.
            if let Some(start) = run.recovery_start() {
                states.cuts.retain(|cut| cut.point > start);
            }
            coverage.push(ModelCoverage {
                model: run.id.model,
                states: states.cuts.len(),
                checked: 0,
                has_all_subsets: states.is_complete,
            });

            let cut_priorities = priorities(run.id.model, &run.events, &states.cuts);
            let mut chosen = Vec::new();
            for (cut, priority) in states.cuts.into_iter().zip(cut_priorities) {
                chosen.push(SearchCase { run: index, cut, priority });
            }
            // Keep the most promising states, and put them back in chronological order.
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

    /// Runs the search, and returns the confirmed failures. Unconfirmed ones go into the report, and the number of
    /// checked states into `coverage`.
    pub(super) async fn run(
        &mut self,
        control: &NegativeControl,
        report: &mut CrashReport,
    ) -> Result<Vec<ConfirmedFailure<'a>>> {
        self.test.progress.say(&format!("{} states to check", self.cases.len()));
        let mut unattributed_problem = None;
        let mut confirmed = Vec::new();

        // Each round checks the open cases, and then deals with one reason why the result is not final yet. A failure
        // comes first, because once it is confirmed the passes usually no longer matter. Only when none is left are the
        // two shortcuts verified: the deferred health checks, and then the reuse of forks.
        while confirmed.is_empty() || self.test.finds_all {
            self.sweep().await?;
            if let Some(index) = self.earliest_failure() {
                confirmed.extend(self.confirm(index, report).await?);
            } else if let Some(problem) = self.pool.run_deferred_health_checks().await? {
                // Any state that the fork has checked may be the cause, so check the health after each one now.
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

        // If checking again has not produced a finding, the logged problem remains unexplained, which makes the test
        // inconclusive.
        if confirmed.is_empty() {
            report.add_unattributed_problem(unattributed_problem);
        }
        for (case, status) in self.cases.iter().zip(self.statuses.get_mut()) {
            if !matches!(status, CaseStatus::Open | CaseStatus::Skipped) {
                self.coverage[case.run].checked += 1;
            }
        }
        Ok(confirmed)
    }

    fn check_input(&self, index: usize) -> CheckInput {
        let case = &self.cases[index];
        let run = &self.runs[case.run];
        CheckInput::new(run, self.rules.expand(&run.events, &case.cut))
    }

    /// The index of the first case that awaits confirmation.
    fn earliest_failure(&self) -> Option<usize> {
        self.statuses.borrow().iter().position(|status| matches!(status, CaseStatus::Failed { .. }))
    }

    /// The indices of the cases that are still worth checking and fit into the budget, in the order to check them.
    fn open_cases(&self) -> VecDeque<usize> {
        let statuses = self.statuses.borrow();
        let mut open: Vec<_> = (0..self.cases.len())
            .filter(|index| matches!(statuses[*index], CaseStatus::Open))
            .collect();

        if !self.test.finds_all
            && let Some(failed_index) = self.earliest_failure()
        {
            // Only an earlier state of the same recording could make a better finding. These stay in chronological
            // order, so the next one to fail is the earliest.
            let failed = &self.cases[failed_index];
            open.retain(|index| {
                let case = &self.cases[*index];
                case.run == failed.run && case.cut.point < failed.cut.point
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
        try_join_all((0..workers).map(|_| self.run_worker(&queue))).await?;
        Ok(())
    }

    /// Takes cases from the shared queue and checks them, until the queue is empty.
    async fn run_worker(&self, queue: &watch::Sender<VecDeque<usize>>) -> Result<()> {
        let mut remaining = queue.subscribe();
        loop {
            // Get the fork before the case. A new fork may have to wait for memory, and as long as this worker holds no
            // case, the others can finish the queue without it.
            let queue_ends = async { drop(remaining.wait_for(VecDeque::is_empty).await) };
            let Some(fork) = self.pool.any_fork_unless(queue_ends).await? else { return Ok(()) };
            if !fork.is_used && self.needs_fork_for_confirmation() {
                self.pool.put_back(fork);
                return Ok(());
            }
            let Some(index) = self.take_case(queue) else {
                self.pool.put_back(fork);
                return Ok(());
            };

            let in_used_fork = fork.is_used;
            let input = self.check_input(index);
            if let Some(failure) = self.pool.check(fork, &input, HealthTiming::Deferred).await? {
                let is_recovery = self.runs[self.cases[index].run].recovery_start().is_some();
                let mode = if is_recovery { SearchMode::Recovery } else { SearchMode::PowerCut };
                let key = Box::new(FindingKey::new(mode, &failure, input.marks.last()));
                self.statuses.borrow_mut()[index] =
                    CaseStatus::Failed { failure: Box::new(failure), in_used_fork, key };
                // The failure changes which cases are still worth checking.
                queue.send_replace(self.open_cases());
            } else {
                self.statuses.borrow_mut()[index] = CaseStatus::Passed;
            }

            let number = self.started_states.get();
            self.test.progress.count(&format!("checked {number} of {} states", self.cases.len()));
        }
    }

    /// Takes the next case from the queue and charges it to the budget. Once the time is up, this empties the queue.
    fn take_case(&self, queue: &watch::Sender<VecDeque<usize>>) -> Option<usize> {
        if self.started_at.get_or_init(Instant::now).elapsed() >= self.test.time_max {
            queue.send_modify(VecDeque::clear);
        }
        let mut next = None;
        queue.send_modify(|queue| next = queue.pop_front());
        let index = next?;

        self.started_states.update(|count| count + 1);
        self.statuses.borrow_mut()[index] = CaseStatus::Running;
        Some(index)
    }

    /// Whether a new fork should be saved for confirming a failure, which would otherwise have to wait for another one
    /// to start. That requires another worker, which can finish the sweep.
    fn needs_fork_for_confirmation(&self) -> bool {
        let has_other_worker =
            self.statuses.borrow().iter().any(|status| matches!(status, CaseStatus::Running));
        let is_ending = self.earliest_failure().is_some() && !self.test.finds_all;
        is_ending && has_other_worker && self.pool.reuses_forks() && !self.pool.has_unused_fork()
    }

    /// Tries to reproduce a failure in a new fork. Whatever the result, the case no longer awaits confirmation.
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
        // A duplicate of an earlier finding is only counted.
        if self.groups.count_if_known(&key) {
            self.statuses.get_mut()[index] = CaseStatus::Reported;
            return Ok(None);
        }

        self.test.progress.say("a state failed; confirming the failure in a new fork");
        let run = &self.runs[self.cases[index].run];
        let input = self.check_input(index);
        for _ in 0..CONFIRMATION_ATTEMPTS {
            let fork = self.pool.fresh_fork().await?;
            if let Some(failure) = self.pool.check(fork, &input, HealthTiming::Now).await? {
                // The failure proves nothing if the check also fails on this recording without any crash.
                if !self.passes_uncrashed(run, report).await? {
                    return Ok(None);
                }
                self.groups.add(&key);
                self.statuses.get_mut()[index] = CaseStatus::Reported;
                return Ok(Some(ConfirmedFailure { run, state: input.state, failure, key: *key }));
            }
        }

        // The state passes in new forks. Either the check is flaky, or it trips over what an earlier check has left in
        // a used fork. The latter is the case if even the uncrashed disk fails in the fork that has just passed.
        if in_used_fork {
            let used_fork = self.pool.any_fork().await?;
            if self.pool.check_uncrashed(used_fork, run).await?.is_some() {
                // This failure is explained, and its state is checked again. So it is only counted, and does not make
                // the test inconclusive as the one below does.
                report.unconfirmed += 1;
                self.start_over_with_fresh_forks().await;
                return Ok(None);
            }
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

    /// Whether the recording passes the check without a crash. If not, this adds a warning and skips all its states.
    ///
    /// The first model has passed this control before the search. For the others it is put off until a state fails,
    /// because it only guards against false alarms.
    async fn passes_uncrashed(&self, run: &WorkloadRun, report: &mut CrashReport) -> Result<bool> {
        if run.id.model == self.test.chosen_models()[0] {
            return Ok(true);
        }
        let fork = self.pool.fresh_fork().await?;
        let Some(failure) = self.pool.check_uncrashed(fork, run).await? else { return Ok(true) };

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

    /// Repeats the negative control in each idle fork, and returns whether it now passes in any of them.
    ///
    /// The agent cannot undo what a check leaves in the kernel or in a running server. The negative control is the disk
    /// from before the workload, which the check has rightly rejected before. If such leftovers make it pass, they can
    /// make any state pass.
    async fn used_forks_hide_losses(&self, control: &NegativeControl) -> Result<bool> {
        let NegativeControl::Failed { input, kind: CrashFailure::Check } = control else {
            return Ok(false);
        };
        if !self.pool.reuses_forks() {
            return Ok(false);
        }

        let forks = self.pool.take_idle();
        let checks = forks.into_iter().map(|fork| self.pool.check(fork, input, HealthTiming::Now));
        let failures = try_join_all(checks).await?;
        Ok(failures.iter().any(Option::is_none))
    }

    async fn start_over_with_fresh_forks(&mut self) {
        self.pool.stop_reusing_forks().await;
        self.start_over(
            "one check affects the next; checking again with a new fork for each state",
        );
    }

    /// Reopens the passes and the unconfirmed failures, and gives their share of the budget back.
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

    /// Up to `count` of the states that have passed, spread over the recordings and over all classes of states.
    pub(super) fn passed_states(&self, count: usize) -> Vec<PassedState> {
        let statuses = self.statuses.borrow();
        let mut cases = Vec::new();
        for (case, status) in self.cases.iter().zip(statuses.iter()) {
            if matches!(status, CaseStatus::Passed) {
                cases.push(case);
            }
        }
        cases.order_by_key(|case| case.priority.rank_in_class());
        cases.truncate(count);

        let mut states = Vec::new();
        for case in cases {
            let run = &self.runs[case.run];
            let state = self.rules.expand(&run.events, &case.cut);
            states.push(PassedState { recording: run.id, state, priority: case.priority });
        }
        states
    }

    /// The results for the states of one recording that have passed or failed.
    pub(super) fn verdicts(&self, id: RecordingId) -> Vec<PointVerdict> {
        let statuses = self.statuses.borrow();
        let mut verdicts = Vec::new();
        for (case, status) in self.cases.iter().zip(statuses.iter()) {
            let has_passed = match status {
                CaseStatus::Passed => true,
                CaseStatus::Failed { .. } | CaseStatus::Reported => false,
                _ => continue,
            };
            if self.runs[case.run].id == id {
                verdicts.push(PointVerdict { point: case.cut.point, has_passed });
            }
        }
        verdicts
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
