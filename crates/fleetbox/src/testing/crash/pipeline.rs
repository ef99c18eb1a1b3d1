//! Runs a crash test from the setup to the report, by calling each stage in turn.
//!
//! The first run of the workload is recorded in the user's VM. Everything after it happens in forks of a snapshot that
//! is taken right after the setup: the runs for the other writeback models, and every check. The first finding ends the
//! test, unless the user has asked for all findings.
//!
//! A *fork* is a VM restored from that snapshot, and a *model* is a policy for when the kernel writes data back. A
//! *crash state* is one of the disk contents that a power cut could leave. A *finding* is a state on which the user's
//! check fails twice. The *budget* is the user's limit on states or time. A *recovery* is the program's restart on a
//! crash state, during which the power can be cut again.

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

/// How many crash states are kept as candidates for each recovery in the budget. The check writes nothing on most
/// states, and they do not count as recoveries.
const STATES_PER_RECOVERY: usize = 10;

/// Runs the test, or only replays a finding if `FLEETBOX_REPLAY` names one.
pub(super) async fn run(
    test: &CrashTest,
    vm: &Vm,
    setup: LocalBoxFuture<'_, Result<()>>,
    workload: CrashWorkload<'_>,
    check: CrashCheck<'_>,
) -> Result<CrashReport> {
    test.validate()?;
    if let Some(name) = env::text(env::REPLAY)? {
        let hosts = HostPool::of(vm.engine());
        let replay = CrashReplay::find_on(&hosts, &name).await?;
        return replay.check(Some(workload), check).await;
    }

    if env::is_strict() && !test.is_strict {
        test.progress.say(
            "FLEETBOX_STRICT does not make a crash test's warnings fail; use --strict or `CrashTest::strict`",
        );
    }
    let settings = test.check_settings();
    let allowed_health = AllowedHealth::new(&test.allowed_health)?.strict_if(test.is_strict);
    // Only the kernel is watched during the setup and the workload, which may crash their programs on purpose.
    let health = HealthCheck::of_kernel(vm, &allowed_health).await?;
    let disk = prepare(test, &settings, vm, setup).await?;

    // The snapshot precedes the workload, so a fork has none of its processes, cached data or files on other disks. A
    // check can only learn about the workload from the crash state and the marks.
    test.progress.say("saving the VM");
    // While the claim is held, no cleanup removes the snapshot as abandoned.
    let (name, _claim) = trial::claim(vm.engine(), "crash").await?;
    let snapshot = vm.snapshot(name.as_str()).await?;
    let saved = SavedSetup {
        name,
        snapshot,
        settings,
        allowed_health,
        // Forks can reconnect to the crash agent (this test's helper in the guest) if the guest agent started it, which
        // runs commands without SSH. Otherwise it was started over SSH, and ends when a fork closes its SSH
        // connections.
        has_waiting_agent: vm.record().agent == AgentState::Running,
        next_recording: AtomicU32::new(0),
    };

    let pool = ForkPool::new(&saved, check, &test.progress);
    if test.fresh_forks {
        pool.stop_reusing_forks().await;
    }

    // The stages have a block of their own, so that the cleanup below also follows an error.
    let stages = async {
        let mut recorder = WorkloadRecorder { test, saved: &saved, workload, expected_flushes: 0 };
        // Unlike in the later models, a failure here ends the test. This is the recording on which the check is tested,
        // and without it there is no sign that the workload works at all.
        let first_model = test.chosen_models()[0];
        let first_run = recorder.record(first_model, vm, disk.agent, &health).await?;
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
    // Findings are stored in the snapshot, so it stays if there is one.
    let has_finding = report.as_ref().is_ok_and(|report| report.finding.is_some());
    if !has_finding {
        trial::discard(&saved.snapshot);
    }
    report
}

/// The stages that follow the first recording, and the results that they accumulate.
struct CrashPipeline<'a, 'c, 'w> {
    test: &'a CrashTest,
    pool: &'a ForkPool<'a, 'c>,
    recorder: WorkloadRecorder<'a, 'w>,
    layout: &'a DiskLayout,
    left_by_setup: &'a VolatileState,
    groups: &'a FindingGroups,
    findings: FindingList<'a, 'c>,
    /// Crash states that have passed the check, and whose recovery may be recorded later.
    passed_states: Vec<PassedState>,
    report: CrashReport,
}

impl CrashPipeline<'_, '_, '_> {
    async fn run(mut self, first_run: WorkloadRun) -> Result<CrashReport> {
        if let Err(error) = Box::pin(self.run_stages(first_run)).await {
            if self.findings.is_empty() {
                return Err(error);
            }
            // The test has failed either way, and returning the error would discard its findings.
            self.report.warnings.push(CrashWarning::ended_early(&error));
        }
        Box::pin(self.findings.finish(self.groups, self.layout, &mut self.report)).await;
        Ok(self.report)
    }

    async fn run_stages(&mut self, first_run: WorkloadRun) -> Result<()> {
        self.test.progress.say(
            "running the check on the uncrashed disk and on the disk from before the workload",
        );
        let began = Instant::now();
        // These two controls test the check itself. It must pass on the disk with every write. It should fail on the
        // disk from before the workload, and `control` says whether it did.
        let is_concurrent = self.test.forks > 1;
        let control = Box::pin(controls::run(self.pool, &first_run, is_concurrent)).await?;
        self.report.checking = began.elapsed();
        self.report.detects_loss = matches!(control, NegativeControl::Failed { .. });

        // Many bugs show up in the first model, so searching it at once often saves recording the others. A budget is
        // shared by all models, though, so a test with a budget records them all and then searches them together.
        let mut runs = vec![first_run];
        let mut searched_runs = 0;
        if !self.test.has_budget() {
            self.search_workload(&runs, &control).await?;
            searched_runs = 1;
        }
        if self.should_continue() {
            for model in &self.test.chosen_models()[1..] {
                if let Some(run) = Box::pin(self.record_in_fork(*model)).await? {
                    runs.push(run);
                }
            }
            self.search_workload(&runs[searched_runs..], &control).await?;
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

        // These warnings say that the test may be unable to fail. A finding proves that it can, so they are then left
        // out.
        if self.findings.is_empty() {
            self.report.warnings.splice(0..0, controls::warnings(&control, &runs));
            let warning = Box::pin(controls::detect_ignored_marks(self.pool, &runs[0])).await?;
            self.report.warnings.extend(warning);
        }
        // A test that has ended at a finding leaves states unchecked on purpose, so it reports no gaps or limits.
        if self.should_continue() {
            self.warn_about_gaps();
            let count_limits = limits::from_counts(&self.report);
            self.report.limits.splice(0..0, count_limits);
        } else {
            self.report.limits.clear();
        }
        self.report.blind_spots.extend(self.pool.restarts.blind_spots(self.left_by_setup));
        Ok(())
    }

    fn should_continue(&self) -> bool {
        self.findings.is_empty() || self.test.finds_all
    }

    /// Records the workload under another model, in a new fork. If that fails, this adds a warning and returns `None`,
    /// and the test continues without the model. The workload has already succeeded once, so it may merely not be
    /// repeatable in a fork.
    async fn record_in_fork(&mut self, model: CrashModel) -> Result<Option<WorkloadRun>> {
        let saved = self.pool.saved;
        let vm = self.pool.start_vm().await?;
        let health = HealthCheck::of_kernel(&vm, &saved.allowed_health).await?;
        let agent = saved.start_agent(&vm).await?;

        // `failure_of` only returns the failure, so the recording leaves the block through this variable.
        let mut run = None;
        let recording = async {
            run = Some(self.recorder.record(model, &vm, agent, &health).await?);
            Ok(())
        };
        if let Some(cause) = failure_of(Box::pin(recording)).await? {
            // If the guest's kernel is broken, a warning is not enough, and the test ends with an error.
            self.recorder.check_health(&health).await?;
            self.report.warnings.push(CrashWarning::model_failed(model, &cause));
        }

        forks::destroy(&vm).await;
        Ok(run)
    }

    /// Searches recordings of the workload, and adds their coverage to the report.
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

    /// Checks the crash states of these recordings, which are either all of the workload or all of one recovery.
    /// Confirmed failures become findings. Returns the coverage of each recording.
    async fn search(
        &mut self,
        runs: &[WorkloadRun],
        control: &NegativeControl,
    ) -> Result<Vec<ModelCoverage>> {
        if runs.is_empty() {
            return Ok(Vec::new());
        }
        let test = self.test;
        for run in runs {
            super::blind_spots::add_to_report(run, test.file_system, &mut self.report);
        }

        // Given the layout, the search treats the file system's own blocks as one, which saves many states. That relies
        // on the journal. A user who tears blocks into sectors is testing the file system too, so the journal is not
        // trusted then.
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
        let failures = Box::pin(search.run(control, &mut self.report)).await?;
        self.report.checking += began.elapsed();

        for failure in failures {
            let verdicts = search.verdicts(failure.run.id);
            Box::pin(self.findings.add(failure, None, verdicts)).await?;
        }

        let is_recovery = runs[0].recovery_start().is_some();
        if test.tests_recovery && !is_recovery {
            let candidates_max = test.recoveries_max.saturating_mul(STATES_PER_RECOVERY);
            self.passed_states.extend(search.passed_states(candidates_max));
        }
        Ok(search.coverage)
    }

    /// Records the recovery from some of the crash states that have passed, and searches each for a failing second
    /// power cut. The check serves as the recovery, so a state on which it fails has none to record.
    async fn search_recoveries(
        &mut self,
        runs: &[WorkloadRun],
        control: &NegativeControl,
    ) -> Result<()> {
        let test = self.test;
        test.progress.say("cutting the power again during recoveries");
        let began = Instant::now();
        let mut coverage = RecoveryCoverage::default();
        let mut unusable_warning = None;
        // The recoveries that count against the budget: all except those in which the check writes nothing.
        let mut attempts = 0;
        let mut announced_attempt = None;

        let crashes = recovery::sort_crash_states(std::mem::take(&mut self.passed_states));
        let crash_count = crashes.len();
        for (index, crash) in crashes.into_iter().enumerate() {
            let is_budget_spent =
                attempts == test.recoveries_max || began.elapsed() >= test.time_max;
            if is_budget_spent || !self.should_continue() {
                break;
            }
            let Some(run) = runs.iter().find(|run| run.id == crash.recording) else { continue };

            let remaining = (test.recoveries_max - attempts).min(crash_count - index);
            let line = recovery::progress_line(attempts, remaining, began.elapsed(), test.time_max);
            // States on which the check writes nothing follow each other quickly and repeat the same number, so only
            // a new number is always printed. The repeats are rate-limited.
            if announced_attempt == Some(attempts) {
                test.progress.count(&line);
            } else {
                test.progress.say(&line);
            }
            announced_attempt = Some(attempts);

            let crash = CheckInput::new(run, crash.state);
            match Box::pin(recovery::record(test, self.pool, run, &crash)).await? {
                RecoveryRecording::WritesNothing => coverage.without_writes += 1,
                RecoveryRecording::Unusable(warning) => {
                    unusable_warning = Some(warning);
                    attempts += 1;
                }
                RecoveryRecording::Recorded(recordings) => {
                    self.search_recovery(&recordings, control, &mut coverage).await?;
                    attempts += 1;
                }
            }
        }

        if self.should_continue() {
            let warning = unusable_warning.or_else(|| recovery::coverage_warning(&coverage));
            self.report.warnings.extend(warning);
        }
        let tried = coverage.recorded + coverage.without_writes;
        coverage.untried = self.report.checked.saturating_sub(tried);
        self.report.recovery = Some(coverage);
        Ok(())
    }

    /// Searches the recordings of one recovery, and then deletes the recordings that no finding needs.
    async fn search_recovery(
        &mut self,
        recordings: &[WorkloadRun],
        control: &NegativeControl,
        coverage: &mut RecoveryCoverage,
    ) -> Result<()> {
        coverage.recorded += 1;
        for model_coverage in self.search(recordings, control).await? {
            coverage.states += model_coverage.states;
            coverage.checked += model_coverage.checked;
            if !model_coverage.has_all_subsets {
                let limit = "a recovery has only some subsets of its unflushed blocks";
                self.report.add_limit(limit.to_owned());
            }
        }

        for recording in recordings {
            if !self.findings.uses_recording(recording.id) {
                self.pool.saved.delete_recording(recording.id).await?;
            }
        }
        Ok(())
    }

    /// Runs the workload with I/O errors. `without_fault` is its first recording, which helps to explain the findings.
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
            let confirmed = failed.as_confirmed();
            Box::pin(self.findings.add(confirmed, Some(failed.fault), Vec::new())).await?;
        }
        Ok(())
    }

    /// Warns about the models and the states that were left out.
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
            let unchecked = report.states - report.checked;
            report.warnings.push(CrashWarning::new(
                CrashWarningKind::Unfinished,
                format!("{unchecked} of {} states were not checked", report.states),
                "shorten the workload, or raise the budget with --max-states or --max-time",
            ));
        }
    }
}
