//! Owns the course of a crash test, from the setup to the report.

use std::cell::RefCell;
use std::sync::atomic::AtomicU32;
use std::time::Instant;

use futures_util::future::LocalBoxFuture;

use super::controls::{self, NegativeControl};
use super::fault_run::FaultRunner;
use super::faults::FaultSweep;
use super::findings::FindingList;
use super::forks::{self, CheckInput, ForkPool};
use super::groups::FindingGroups;
use super::layout::{DiskLayout, is_journal_ordered};
use super::prepare::prepare;
use super::record::{WorkloadRecorder, WorkloadRun};
use super::recovery::{self, RecoveryRecording};
use super::restart::VolatileState;
use super::saved::SavedSetup;
use super::search::{CrashSearch, PassedState};
use super::states::StateRules;
use super::{
    CrashCheck, CrashReplay, CrashReport, CrashTest, CrashWarning, CrashWarningKind, CrashWorkload,
    ModelCoverage, RecoveryCoverage, limits,
};
use crate::api::health::check::{AllowedHealth, HealthCheck};
use crate::api::vm::Vm;
use crate::base::env;
use crate::base::error::{Error, Result};
use crate::engine::HostPool;
use crate::model::agent::AgentState;
use crate::model::crash::{CrashModel, DiskEvent};
use crate::testing::trial::{self, failure_of};

pub(super) async fn run(
    test: &CrashTest,
    vm: &Vm,
    setup: LocalBoxFuture<'_, Result<()>>,
    workload: CrashWorkload<'_>,
    check: CrashCheck<'_>,
) -> Result<CrashReport> {
    test.validate()?;
    if let Some(name) = env::text(env::REPLAY)? {
        return CrashReplay::find_on(&HostPool::of(vm.engine()), &name)
            .await?
            .check(Some(workload), check)
            .await;
    }

    if env::is_strict() && !test.is_strict {
        test.progress.say(
            "FLEETBOX_STRICT does not make a crash test's warnings fail; use --strict or `CrashTest::strict`",
        );
    }
    let settings = test.check_settings();
    let allowed_health = AllowedHealth::new(&test.allowed_health)?.strict_if(test.is_strict);
    let health = HealthCheck::of_kernel(vm, &allowed_health).await?;
    let disk = prepare(test, &settings, vm, setup).await?;
    test.progress.say("saving the VM");
    let (name, _claim) = trial::claim(vm.engine(), "crash").await?;
    let snapshot = vm.snapshot(name.as_str()).await?;
    let saved = SavedSetup {
        name,
        snapshot,
        settings,
        allowed_health,
        // A fork closes its SSH connections, which ends an agent that was started over one.
        has_waiting_agent: vm.record().agent == AgentState::Running,
        next_recording: AtomicU32::new(0),
    };

    let pool = ForkPool::new(&saved, check, &test.progress);
    if test.fresh_forks {
        pool.stop_reusing_forks().await;
    }
    let stages = async {
        let mut recorder = WorkloadRecorder { test, saved: &saved, workload, expected_flushes: 0 };
        let first_run = recorder.record(test.chosen_models()[0], vm, disk.agent, &health).await?;
        recorder.expected_flushes = first_run.count(DiskEvent::is_barrier);
        let report = CrashReport { is_strict: test.is_strict, ..CrashReport::for_run(&first_run) };
        let groups = FindingGroups::default();
        let findings = FindingList::new(test, &pool);
        let layout = &disk.layout;
        CrashPipeline {
            test,
            pool: &pool,
            recorder,
            layout,
            left_by_setup: &disk.left_by_setup,
            groups: &groups,
            findings,
            passed_states: Vec::new(),
            report,
        }
        .run(first_run)
        .await
    };
    let report = Box::pin(stages).await;
    pool.destroy_idle().await;
    if !report.as_ref().is_ok_and(|report| report.finding.is_some()) {
        trial::discard(&saved.snapshot);
    }
    report
}

/// How many crash states may be tried for each recovery in the budget, because a check writes nothing on most.
const STATES_PER_RECOVERY: usize = 10;

struct CrashPipeline<'a, 'c, 'w> {
    test: &'a CrashTest,
    pool: &'a ForkPool<'a, 'c>,
    recorder: WorkloadRecorder<'a, 'w>,
    layout: &'a DiskLayout,
    left_by_setup: &'a VolatileState,
    groups: &'a FindingGroups,
    findings: FindingList<'a, 'c>,
    /// The crash states whose recovery may be recorded.
    passed_states: Vec<PassedState>,
    report: CrashReport,
}

impl CrashPipeline<'_, '_, '_> {
    async fn run(mut self, first_run: WorkloadRun) -> Result<CrashReport> {
        self.test.progress.say(
            "running the check on the uncrashed disk and on the disk from before the workload",
        );
        let began = Instant::now();
        let control = Box::pin(controls::run(self.pool, &first_run, self.test.forks > 1)).await?;
        self.report.checking = began.elapsed();
        self.report.detects_loss = matches!(control, NegativeControl::Failed { .. });

        let mut runs = vec![first_run];
        // Many bugs show in the first model, and then the others need not be recorded. But a budget is shared by all.
        let mut searched = 0;
        if !self.test.has_budget() {
            self.search_workload(&runs, &control).await?;
            searched = 1;
        }
        if self.should_continue() {
            for model in &self.test.chosen_models()[1..] {
                runs.extend(Box::pin(self.record_in_fork(*model)).await?);
            }
            self.search_workload(&runs[searched..], &control).await?;
        }

        if self.report.checked == 0 {
            return Err(Error::refused("no crash state was checked", "raise the budget"));
        }
        if self.test.tests_recovery && self.should_continue() {
            Box::pin(self.search_recoveries(&runs, &control)).await?;
        }
        if !self.test.io_faults.is_empty() && self.should_continue() {
            Box::pin(self.search_faults(&runs[0])).await?;
        }
        // A finding shows that the test can fail, and usually ends it early.
        if self.findings.is_empty() {
            self.report.warnings.splice(0..0, controls::warnings(&control, &runs));
            self.report
                .warnings
                .extend(Box::pin(controls::detect_ignored_marks(self.pool, &runs[0])).await?);
        }
        if self.should_continue() {
            self.warn_about_gaps();
            let counted = limits::from_counts(&self.report);
            self.report.limits.splice(0..0, counted);
        } else {
            self.report.limits.clear();
        }
        self.report.blind_spots.extend(self.pool.restarts.blind_spots(self.left_by_setup));
        Box::pin(self.findings.finish(self.groups, self.layout, &mut self.report)).await;
        Ok(self.report)
    }

    fn should_continue(&self) -> bool {
        self.findings.is_empty() || self.test.finds_all
    }

    /// Runs the workload again, from the same setup. If that fails, the test goes on without this model, with a warning.
    async fn record_in_fork(&mut self, model: CrashModel) -> Result<Option<WorkloadRun>> {
        let saved = self.pool.saved;
        let vm = self.pool.start_vm().await?;
        let health = HealthCheck::of_kernel(&vm, &saved.allowed_health).await?;
        let agent = saved.start_agent(&vm).await?;
        let mut run = None;
        let recorded = async {
            run = Some(self.recorder.record(model, &vm, agent, &health).await?);
            Ok(())
        };
        if let Some(cause) = failure_of(Box::pin(recorded)).await? {
            // A broken kernel is more than a gap in the coverage.
            self.recorder.check_health(&health).await?;
            self.report.warnings.push(CrashWarning::model_failed(model, &cause));
        }
        forks::destroy(&vm).await;
        Ok(run)
    }

    async fn search_workload(
        &mut self,
        runs: &[WorkloadRun],
        control: &NegativeControl,
    ) -> Result<()> {
        for coverage in self.search(runs, control).await? {
            self.report.add_coverage(coverage);
        }
        Ok(())
    }

    async fn search(
        &mut self,
        runs: &[WorkloadRun],
        control: &NegativeControl,
    ) -> Result<Vec<ModelCoverage>> {
        if runs.is_empty() {
            return Ok(Vec::new());
        }
        for run in runs {
            super::blind_spots::add_to_report(run, self.test.file_system, &mut self.report);
        }
        let test = self.test;
        // Whoever tears blocks into sectors is testing the file system, too.
        let trusts_journal = is_journal_ordered(&test.mount_options) && !test.by_sector;
        let layout = if trusts_journal { self.layout } else { &DiskLayout::default() };
        let rules = StateRules {
            samples: test.subsets,
            seed: test.seed,
            by_sector: test.by_sector,
            layout,
        };
        let began = Instant::now();
        let mut search =
            CrashSearch::new(test, self.pool, rules, self.groups, runs, self.report.models.first());
        let found = Box::pin(search.run(control, &mut self.report)).await?;
        self.report.checking += began.elapsed();
        for found in found {
            let verdicts = search.verdicts(found.run.id);
            Box::pin(self.findings.add(found, None, verdicts)).await?;
        }
        if test.tests_recovery && runs[0].recovery_start().is_none() {
            self.passed_states.extend(
                search.passed_states(test.recoveries_max.saturating_mul(STATES_PER_RECOVERY)),
            );
        }
        Ok(search.coverage)
    }

    async fn search_recoveries(
        &mut self,
        runs: &[WorkloadRun],
        control: &NegativeControl,
    ) -> Result<()> {
        let test = self.test;
        test.progress.say("cutting the power again during recoveries");
        let began = Instant::now();
        let mut coverage = RecoveryCoverage::default();
        let mut unusable = None;
        let mut attempts = 0;
        let mut announced = None;
        let crashes = recovery::sort_crash_states(std::mem::take(&mut self.passed_states));
        let crash_count = crashes.len();
        for (index, crash) in crashes.into_iter().enumerate() {
            if attempts == test.recoveries_max
                || began.elapsed() >= test.time_max
                || !self.should_continue()
            {
                break;
            }
            let Some(run) = runs.iter().find(|run| run.id == crash.recording) else { continue };
            let left = (test.recoveries_max - attempts).min(crash_count - index);
            let line = recovery::progress_line(attempts, left, began.elapsed(), test.time_max);
            // States on which the check writes nothing follow each other quickly, and have the same number.
            if announced.replace(attempts) == Some(attempts) {
                test.progress.count(&line);
            } else {
                test.progress.say(&line);
            }
            let crash = CheckInput::new(run, crash.state);
            match Box::pin(recovery::record(test, self.pool, run, &crash)).await? {
                RecoveryRecording::WritesNothing => {
                    coverage.without_writes += 1;
                    continue;
                }
                RecoveryRecording::Unusable(warning) => unusable = Some(warning),
                RecoveryRecording::Recorded(recoveries) => {
                    coverage.recorded += 1;
                    for of_model in self.search(&recoveries, control).await? {
                        coverage.states += of_model.states;
                        coverage.checked += of_model.checked;
                        if !of_model.has_all_subsets {
                            let limit = "a recovery has only some subsets of its unflushed blocks";
                            self.report.add_limit(limit.to_owned());
                        }
                    }
                    for recovery in
                        recoveries.iter().filter(|it| !self.findings.uses_recording(it.id))
                    {
                        self.pool.saved.delete_recording(recovery.id).await?;
                    }
                }
            }
            attempts += 1;
        }
        if self.should_continue() {
            self.report.warnings.extend(unusable.or_else(|| recovery::coverage_warning(&coverage)));
        }
        let tried = coverage.recorded + coverage.without_writes;
        coverage.untried = self.report.checked.saturating_sub(tried);
        self.report.recovery = Some(coverage);
        Ok(())
    }

    async fn search_faults(&mut self, without_fault: &WorkloadRun) -> Result<()> {
        let test = self.test;
        let runner = FaultRunner {
            pool: self.pool,
            workload: self.recorder.workload,
            timeout: test.workload_timeout,
            limit_mib: test.limit_mib,
        };
        let sweep = FaultSweep {
            test,
            runner,
            groups: self.groups,
            report: RefCell::new(&mut self.report),
            found: RefCell::default(),
        };
        for mut failed in Box::pin(sweep.run(self.layout)).await? {
            failed.run.borrow_file_changes(without_fault);
            Box::pin(self.findings.add(failed.as_confirmed(), Some(failed.fault), Vec::new()))
                .await?;
        }
        Ok(())
    }

    fn warn_about_gaps(&mut self) {
        let report = &mut self.report;
        if self.test.runs_once && self.test.models.is_none() {
            report.warnings.push(CrashWarning::new(
                CrashWarningKind::ModelNotCovered,
                "the eager and reordered models are not covered, so crashes between two system calls were not tested",
                "use `CrashTest::run_all`, which runs the workload once for each model",
            ));
        }
        if report.checked < report.states {
            report.warnings.push(CrashWarning::new(
                CrashWarningKind::Unfinished,
                format!(
                    "{} of {} states were not checked",
                    report.states - report.checked,
                    report.states
                ),
                "shorten the workload, or raise the budget with --max-states or --max-time",
            ));
        }
    }
}
