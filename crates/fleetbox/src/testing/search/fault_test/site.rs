//! Provides the runs on one host, a *site*, with clusters whose servers are already running.
//!
//! Starting the servers and preloading their data is slow. A site therefore does it once, saves the running cluster,
//! and gives each run a *fork*, a cluster restored from that snapshot. The fallback is *fresh servers*: the run gets
//! VMs without running servers, and starts and preloads its own. That happens if the VMs cannot be saved, or if forking
//! keeps *disturbing* the system, for example by making a server exit or the leader change before any fault.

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

/// The site falls back to fresh servers once this many forks in a row have been disturbed.
const ATTEMPTS_MAX: usize = 3;

pub(super) struct TestSite<'a> {
    test: &'a FaultTest,
    /// Starts clusters in which the test has not started the servers yet.
    pub forks: ForkSource,
    /// Unset until the first attempt to save the running cluster, and `None` if that attempt has failed.
    saved: OnceCell<Option<SavedCluster>>,
    /// A failure that occurred while this site was preparing the cluster to save. Its first run returns that result.
    early_finding: Cell<Option<RunResult>>,
    /// A line for the report about each fork that was discarded as disturbed.
    pub discarded: RefCell<Vec<String>>,
}

/// A temporary snapshot of the cluster with its servers running.
struct SavedCluster {
    snapshot: Snapshot,
    run: SavedRun,
    /// Its forks were disturbed, so all further runs use fresh servers.
    is_abandoned: Cell<bool>,
    /// Keeps the snapshot from being removed as a leftover.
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

    /// Saves this run's cluster, so that all later runs on this host are forks of it. The run cannot continue
    /// afterwards.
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
        // Each fork later checks that it still has this leader.
        let leader = match profile.leader {
            Some(command) => run.clients.probe(command).await.pop(),
            None => None,
        };

        let (name, claim) = trial::claim(run.fork.engine(), "search").await?;
        let saved_run = run.park(leader).await?;
        let mut snapshot = run.fork.snapshot(name.as_str()).await?;
        // If possible, the forks' wall clocks continue from the snapshot's time, since a jump would be an unplanned
        // fault.
        snapshot.forking =
            if keeps_snapshot_time(run.fork) { Forking::RestoreInPast } else { Forking::Restore };
        Ok(Some(SavedCluster {
            snapshot,
            run: saved_run,
            is_abandoned: Cell::new(false),
            _claim: claim,
        }))
    }

    /// Turns an error from saving into a progress message, because the test can continue with fresh servers.
    fn report_save_error(&self, saved: Result<Option<SavedCluster>>) -> Option<SavedCluster> {
        match saved {
            Ok(saved) => saved,
            Err(error) => {
                let reason = error.line();
                self.test.settings.progress.say(&format!(
                    "each run starts its own servers, because they cannot be saved: {reason}"
                ));
                None
            }
        }
    }

    /// Starts a cluster and its servers just to save them. A snapshot stays on its host, so every site has to do this,
    /// except the one that has saved the test's first run.
    async fn start_and_save(&self, profile: &SystemProfile) -> Result<Option<SavedCluster>> {
        let no_faults = FaultPlan::of([])?;
        self.forks
            .with_fork(async |fork| {
                let run = TestRun::new(self.test, fork, profile, &no_faults, None)?;
                run.start_servers().await?;
                let Some(early_result) = run.warm_up().await? else {
                    return self.save_run(&run, profile).await;
                };
                // A failure must not be lost. Any other problem is left to the runs with fresh servers to report.
                if early_result.failure.is_some() {
                    self.early_finding.set(Some(early_result));
                }
                Ok(None)
            })
            .await
    }

    /// Calls `work` with a new run whose servers are running, and returns its result.
    ///
    /// If the run is a fork of the saved cluster and stops before it is ready for faults, forking may be to blame. That
    /// attempt is discarded, and `work` is called again with another fork, or finally with fresh servers.
    pub(super) async fn with_run(
        &self,
        profile: &SystemProfile,
        plan: &FaultPlan,
        mut work: impl AsyncFnMut(&TestRun<'_>) -> Result<RunResult>,
    ) -> Result<RunResult> {
        // Only the site's first run saves the cluster. Parallel runs wait for it here.
        if profile.can_be_saved {
            let save =
                async || self.report_save_error(Box::pin(self.start_and_save(profile)).await);
            self.saved.get_or_init(save).await;
        }
        if let Some(result) = self.early_finding.take() {
            return Ok(result);
        }

        // Set while a server has exited in one discarded fork, and that has not happened a second time.
        let mut exit_warning: Option<SearchWarning> = None;
        for attempt in 1.. {
            // `None` means fresh servers. Such an attempt is never discarded, so it ends the loop.
            let saved = self.saved_cluster().filter(|saved| !saved.is_abandoned.get());
            let saved_source =
                saved.map(|saved| ForkSource::new(self.forks.start.forked(saved.snapshot.clone())));
            let source = saved_source.as_ref().unwrap_or(&self.forks);

            // A run has *settled* once its cluster works and its faults may begin.
            let mut has_settled = false;
            let try_run = source.with_fork(async |fork| {
                let saved_run = saved.map(|saved| &saved.run);
                let run = TestRun::new(self.test, fork, profile, plan, saved_run)?;
                run.start_servers().await?;
                let result = work(&run).await;
                has_settled = run.clients.history.log().has_settled();
                result
            });
            let mut result = try_run.await;

            // A failure counts even before the first fault, since no correct server answers a fork with a crash or a
            // wrong read. Any other early stop, even an error, may be the fork's fault. If it is not, it will recur
            // with fresh servers, and be returned then.
            let has_finding = result.as_ref().is_ok_and(|result| result.failure.is_some());
            if let Some(saved) = saved
                && !has_settled
                && !has_finding
            {
                self.discard_attempt(saved, attempt, &result, &mut exit_warning);
                continue;
            }

            // Forking does not explain an exit that has not recurred, so it may be a rare bug. Further runs use fresh
            // servers, where such an exit fails the test.
            if let Ok(result) = &mut result
                && let Some(warning) = exit_warning
            {
                if let Some(saved) = self.saved_cluster() {
                    saved.is_abandoned.set(true);
                }
                result.warnings.push(warning);
            }
            return result;
        }
        unreachable!("the attempts end with fresh servers")
    }

    /// Reports a disturbed fork, and decides whether the next attempt gets another fork or fresh servers.
    fn discard_attempt(
        &self,
        saved: &SavedCluster,
        attempt: usize,
        result: &Result<RunResult>,
        exit_warning: &mut Option<SearchWarning>,
    ) {
        let reason = match result {
            Ok(result) => {
                result.inconclusive.as_ref().map_or_default(|warning| warning.message.clone())
            }
            Err(error) => error.line(),
        };
        // The report only gets the first clause, without the server's output.
        let short_reason = reason.split([';', '\n']).next().unwrap_or_default();
        self.discarded
            .borrow_mut()
            .push(format!("a fork that was discarded before its faults: {short_reason}"));

        let mut gives_up = attempt == ATTEMPTS_MAX;
        if let Ok(result) = result {
            // An exit with a known reason, such as an allowed exit code, needs no second fork to confirm it.
            if result.server_exits > 0 {
                gives_up = true;
            }
            // Any other exit gets one more fork. If forking causes the exit, it happens there too.
            if result.has_exited_in_fork {
                // A second exit shows that forking is the cause, so the warning about the first is withdrawn.
                if exit_warning.is_some() {
                    *exit_warning = None;
                    gives_up = true;
                } else {
                    *exit_warning = Some(unrepeated_exit_warning(&reason));
                }
            }
        }
        if gives_up {
            saved.is_abandoned.set(true);
        }

        let next_step = if gives_up { "each run starts its own servers" } else { "trying again" };
        let line = format!("{next_step}, because forking has disturbed the cluster: {reason}");
        self.test.settings.progress.say(&line);
    }

    fn saved_cluster(&self) -> Option<&SavedCluster> {
        self.saved.get()?.as_ref()
    }

    /// Returns the total number of vCPUs in one fork, if the cluster has been saved.
    pub(super) fn cpus_per_fork(&self) -> Option<usize> {
        let members = &self.saved_cluster()?.snapshot.record().members;
        Some(members.iter().map(|member| member.record.spec.cpus as usize).sum())
    }

    /// Returns how many runs fit on this host's idle cores, and at least 1. Memory needs no check here, because
    /// starting a VM waits until there is enough.
    pub(super) async fn capacity(&self, cpus_per_fork: Option<usize>) -> usize {
        // VMs that cannot be saved may share something, such as a live mount, so their runs must not overlap.
        let Some(cpus) = cpus_per_fork else { return 1 };
        let Ok(engine) = self.forks.start.engine() else { return 1 };
        // A Kubernetes pod sees all cores of its node, although it has only requested enough for one cluster.
        if engine.is_pod() {
            return 1;
        }
        let idle_cores = engine.idle_cores().await.unwrap_or(0);
        (idle_cores / cpus).max(1)
    }
}

fn unrepeated_exit_warning(exit: &str) -> SearchWarning {
    let message = format!("this happened before the first fault, but not in the next fork: {exit}");
    let hint = "with --fresh-servers, such an exit is a finding; if forking causes it, that also avoids it";
    SearchWarning::new(SearchWarningKind::NoServer, message, hint)
}
