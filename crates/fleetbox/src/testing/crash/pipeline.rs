//! Owns the course of a crash test, from the setup to the report.

use std::time::Instant;

use futures_util::future::LocalBoxFuture;

use super::controls::{self, NegativeControl};
use super::explain::explain;
use super::forks::{self, ForkPool};
use super::layout::{DiskLayout, is_journal_ordered};
use super::page::FindingPage;
use super::prepare::prepare;
use super::record::{WorkloadRecorder, WorkloadRun};
use super::saved::SavedSetup;
use super::search::{ConfirmedFailure, CrashSearch, PointVerdict};
use super::states::StateRules;
use super::{
    CrashCheck, CrashReplay, CrashReport, CrashTest, CrashWarning, CrashWarningKind, CrashWorkload,
    minimize,
};
use crate::api::health::check::{AllowedHealth, HealthCheck};
use crate::api::vm::Vm;
use crate::base::env;
use crate::base::error::{Error, Result};
use crate::engine::HostPool;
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
        return CrashReplay::on(&HostPool::of(vm.engine()), &name).await?.check(check).await;
    }

    let settings = test.stored_settings();
    let allowed = AllowedHealth::new(&test.allowed)?;
    let health = HealthCheck::of_kernel(vm, &allowed).await?;
    let disk = prepare(test, &settings, vm, setup).await?;
    test.progress.say("saving the VM");
    let (name, _claim) = trial::claim(vm.engine(), "crash").await?;
    let snapshot = vm.snapshot(name.as_str()).await?;
    let saved = SavedSetup { name, snapshot, settings, allowed, has_agent: true };

    let pool = ForkPool::new(&saved, check, &test.progress);
    if test.fresh_forks {
        pool.stop_reusing_forks().await;
    }
    let stages = async {
        let mut recorder = WorkloadRecorder { test, saved: &saved, workload, expected_flushes: 0 };
        let first_run = recorder.record(test.chosen_models()[0], vm, disk.agent, &health).await?;
        recorder.expected_flushes = first_run.count(DiskEvent::is_barrier);
        let report = CrashReport { is_strict: test.is_strict, ..CrashReport::of(&first_run) };
        CrashPipeline { test, pool: &pool, recorder, layout: &disk.layout, report }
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

struct CrashPipeline<'a, 'c, 'w> {
    test: &'a CrashTest,
    pool: &'a ForkPool<'a, 'c>,
    recorder: WorkloadRecorder<'a, 'w>,
    layout: &'a DiskLayout,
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
            self.search(&runs, &control).await?;
            searched = 1;
        }
        if self.report.finding.is_none() {
            for model in &self.test.chosen_models()[1..] {
                runs.extend(Box::pin(self.record_in_fork(*model)).await?);
            }
            self.search(&runs[searched..], &control).await?;
        }

        if self.report.checked == 0 {
            return Err(Error::refused("no crash state was checked", "raise the budget"));
        }
        // A finding shows that the test can fail, and ends it early.
        if self.report.finding.is_none() {
            self.report.warnings.splice(0..0, controls::warnings(&control, &runs));
            self.warn_about_gaps();
        }
        Ok(self.report)
    }

    /// Runs the workload again, from the same setup. If that fails, the test goes on without this model, with a warning.
    async fn record_in_fork(&mut self, model: CrashModel) -> Result<Option<WorkloadRun>> {
        let saved = self.pool.saved;
        let vm = self.pool.start_vm().await?;
        let health = HealthCheck::of_kernel(&vm, &saved.allowed).await?;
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

    async fn search(&mut self, runs: &[WorkloadRun], control: &NegativeControl) -> Result<()> {
        if runs.is_empty() {
            return Ok(());
        }
        let test = self.test;
        // Whoever tears blocks into sectors is testing the file system, too.
        let trusts_journal = is_journal_ordered(&test.mount_options) && !test.by_sector;
        let grouped = if trusts_journal { self.layout } else { &DiskLayout::default() };
        let rules = StateRules {
            samples: test.subsets,
            seed: test.seed,
            by_sector: test.by_sector,
            grouped,
        };
        let began = Instant::now();
        let mut search = CrashSearch::new(test, self.pool, rules, runs, self.report.models.first());
        let found = Box::pin(search.run(control, &mut self.report)).await?;
        self.report.checking += began.elapsed();
        if let Some(found) = found {
            let verdicts = search.verdicts(found.run.model);
            Box::pin(self.report_finding(found, &verdicts)).await?;
        }
        Ok(())
    }

    async fn report_finding(
        &mut self,
        mut found: ConfirmedFailure<'_>,
        verdicts: &[PointVerdict],
    ) -> Result<()> {
        let saved = self.pool.saved;
        self.test.progress.say("shrinking and explaining the finding");
        let is_shrunk = minimize::lose_fewest_blocks(self.pool, &mut found).await?;
        let explained = explain(self.pool, &found, is_shrunk).await?;
        saved.keep(found.run.model, &found.state, &explained.finding.causes).await?;
        self.report.finding = Some(explained.finding);
        let page = FindingPage {
            run: found.run,
            state: &found.state,
            verdicts,
            owners: &explained.owners,
            layout: self.layout,
        };
        match page.write(saved, &self.report).await {
            Ok(path) => self.report.page = Some(path),
            Err(e) => self
                .test
                .progress
                .say(&format!("cannot write the finding's failure page: {}", e.report())),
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
