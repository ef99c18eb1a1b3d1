//! A host on which a fault test runs. It saves the running cluster once, and gives each run a fork of that.
//!
//! If the VMs cannot be saved, or the system does not survive a fork, a run starts and preloads its own servers instead.

use std::cell::{Cell, RefCell};

use tokio::sync::OnceCell;

use super::FaultTest;
use super::profile::SystemProfile;
use super::run::{SavedRun, TestRun};
use crate::api::cluster::FaultPlan;
use crate::api::snapshot::Snapshot;
use crate::base::error::Result;
use crate::engine::answer::Leased;
use crate::model::request::Forking;
use crate::testing::search::fork_clock::keeps_snapshot_time;
use crate::testing::search::forks::ForkSource;
use crate::testing::search::run_result::RunResult;
use crate::testing::search::{SearchWarning, SearchWarningKind};
use crate::testing::trial;

/// Forking is given up once this many forks in a row have been disturbed.
const ATTEMPTS_MAX: usize = 3;

pub(super) struct TestSite<'a> {
    test: &'a FaultTest,
    /// Of the VMs without running servers.
    pub forks: ForkSource,
    saved: OnceCell<Option<SavedCluster>>,
    /// What went wrong while this host prepared its cluster. The first run here reports it.
    early_finding: Cell<Option<RunResult>>,
    /// A line of the report for each discarded fork.
    pub discarded: RefCell<Vec<String>>,
}

struct SavedCluster {
    snapshot: Snapshot,
    run: SavedRun,
    is_abandoned: Cell<bool>,
    _claim: Leased<()>,
}

impl Drop for SavedCluster {
    fn drop(&mut self) {
        trial::discard(&self.snapshot);
    }
}

impl<'a> TestSite<'a> {
    pub(super) fn new(test: &'a FaultTest, forks: ForkSource) -> Self {
        Self {
            test,
            forks,
            saved: OnceCell::new(),
            early_finding: Cell::default(),
            discarded: RefCell::default(),
        }
    }

    /// Makes this run the origin of all later ones. It cannot go on afterwards.
    pub(super) async fn save(&self, run: &TestRun<'_>, profile: &SystemProfile) {
        self.saved
            .get_or_init(async || self.report_save_error(self.save_run(run, profile).await))
            .await;
    }

    async fn save_run(
        &self,
        run: &TestRun<'_>,
        profile: &SystemProfile,
    ) -> Result<Option<SavedCluster>> {
        self.test.settings.progress.say("saving the running cluster");
        let leader = match profile.leader {
            Some(command) => run.clients.probe(command).await.pop(),
            None => None,
        };
        let (name, claim) = trial::claim(run.fork.engine(), "search").await?;
        let parked = run.park(leader).await?;
        let mut snapshot = run.fork.snapshot(name.as_str()).await?;
        snapshot.forking =
            if keeps_snapshot_time(run.fork) { Forking::RestoreInPast } else { Forking::Restore };
        Ok(Some(SavedCluster {
            snapshot,
            run: parked,
            is_abandoned: Cell::new(false),
            _claim: claim,
        }))
    }

    fn report_save_error(&self, saved: Result<Option<SavedCluster>>) -> Option<SavedCluster> {
        saved.unwrap_or_else(|e| {
            let why = e.line();
            self.test.settings.progress.say(&format!(
                "each run starts its own servers, because they cannot be saved: {why}"
            ));
            None
        })
    }

    /// A snapshot stays on its host, so each further host makes its own.
    async fn start_and_save(&self, profile: &SystemProfile) -> Result<Option<SavedCluster>> {
        let no_faults = FaultPlan::of([])?;
        self.forks
            .with_fork(async |fork| {
                let run = TestRun::new(self.test, fork, profile, &no_faults, None)?;
                run.start_servers().await?;
                let Some(stopped) = run.warm_up().await? else {
                    return self.save_run(&run, profile).await;
                };
                // The runs that then start their own servers report any other problem.
                self.early_finding.set(stopped.failure.is_some().then_some(stopped));
                Ok(None)
            })
            .await
    }

    /// Calls `work` with a run whose servers are running. If forking has disturbed them, it does so again.
    pub(super) async fn with_run(
        &self,
        profile: &SystemProfile,
        plan: &FaultPlan,
        mut work: impl AsyncFnMut(&TestRun<'_>) -> Result<RunResult>,
    ) -> Result<RunResult> {
        if profile.can_be_saved {
            let save =
                async || self.report_save_error(Box::pin(self.start_and_save(profile)).await);
            self.saved.get_or_init(save).await;
        }
        if let Some(result) = self.early_finding.take() {
            return Ok(result);
        }
        // An exit in an earlier fork of this call.
        let mut exit: Option<SearchWarning> = None;
        for attempt in 1.. {
            let saved = self.saved_cluster().filter(|saved| !saved.is_abandoned.get());
            let of_saved =
                saved.map(|saved| ForkSource::new(self.forks.start.forked(saved.snapshot.clone())));
            let mut has_settled = false;
            let try_run = of_saved.as_ref().unwrap_or(&self.forks).with_fork(async |fork| {
                let run = TestRun::new(self.test, fork, profile, plan, saved.map(|it| &it.run))?;
                run.start_servers().await?;
                let result = work(&run).await;
                has_settled = run.clients.history.log().has_settled();
                result
            });
            let mut result = try_run.await;
            let has_finding = result.as_ref().is_ok_and(|result| result.failure.is_some());
            let Some(saved) = saved.filter(|_| !has_settled && !has_finding) else {
                if let (Ok(result), Some(exit)) = (&mut result, exit) {
                    self.saved_cluster().inspect(|saved| saved.is_abandoned.set(true));
                    result.warnings.push(exit);
                }
                return result;
            };

            let why = match &result {
                Ok(result) => result.inconclusive.as_ref().map(|it| it.message.clone()),
                Err(error) => Some(error.line()),
            };
            let why = why.unwrap_or_default();
            let cause = why.split([';', '\n']).next().unwrap_or_default();
            self.discarded
                .borrow_mut()
                .push(format!("a fork that was discarded before its faults: {cause}"));
            let mut gives_up =
                attempt == ATTEMPTS_MAX || result.as_ref().is_ok_and(|it| it.server_exits > 0);
            // An exit that forking causes happens in the next fork too. Otherwise it may be a rare bug.
            if result.is_ok_and(|result| result.has_exited_in_fork) {
                let is_repeated = exit.take().is_some();
                gives_up |= is_repeated;
                exit = (!is_repeated).then(|| unrepeated_exit_warning(&why));
            }
            saved.is_abandoned.update(|is_abandoned| is_abandoned || gives_up);
            let next = if gives_up { "each run starts its own servers" } else { "trying again" };
            let line = format!("{next}, because forking has disturbed the cluster: {why}");
            self.test.settings.progress.say(&line);
        }
        unreachable!("the attempts end with fresh servers")
    }

    fn saved_cluster(&self) -> Option<&SavedCluster> {
        self.saved.get()?.as_ref()
    }

    /// The vCPUs of one fork, if the cluster has been saved.
    pub(super) fn cpus_per_fork(&self) -> Option<usize> {
        let members = &self.saved_cluster()?.snapshot.record().members;
        Some(members.iter().map(|member| member.record.spec.cpus as usize).sum())
    }

    /// How many forks have idle cores on this host. A start waits for its memory by itself.
    pub(super) async fn capacity(&self, cpus_per_fork: Option<usize>) -> usize {
        // VMs that cannot be saved may share something, such as a live mount.
        let Some(cpus) = cpus_per_fork else { return 1 };
        let Ok(engine) = self.forks.start.engine() else { return 1 };
        // A pod sees all cores of its node, although it has only requested those of one cluster.
        if engine.is_pod() {
            return 1;
        }
        (engine.idle_cores().await.unwrap_or(0) / cpus).max(1)
    }
}

fn unrepeated_exit_warning(why: &str) -> SearchWarning {
    let message = format!("this happened before the first fault, but not in the next fork: {why}");
    let hint = "with --fresh-servers, such an exit is a finding; if forking causes it, that also avoids it";
    SearchWarning::new(SearchWarningKind::NoServer, message, hint)
}
