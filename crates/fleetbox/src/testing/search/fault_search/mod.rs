//! The public builder [`FaultSearch`], which runs random fault plans against the user's own workload and check.
//!
//! The *workload* is a Rust closure that uses the cluster while faults are injected, and the *check* is a closure that
//! inspects the cluster afterwards. This file collects the settings and takes the snapshot. `run` then runs each plan
//! on a *fork*, a new cluster restored from that snapshot.

mod run;

use std::time::Duration;

use self::run::SearchRuns;
use super::forks::{ForkSource, with_snapshot};
use super::settings::SearchSettings;
use super::{History, SearchReport};
use crate::api::cluster::{Cluster, FaultPlan, FaultPlanBuilder};
use crate::api::health::check::AllowedHealth;
use crate::api::snapshot::Snapshot;
use crate::base::error::Result;
use crate::testing::trial::ProgressReporter;

/// Uses randomized fault injection to find a fault plan that makes a cluster fail a check.
///
/// Each run forks the cluster, executes a [`FaultPlan`] while your workload runs, and then calls your check. When a
/// plan fails, the search shrinks it. Runs are not deterministic, so the report also says how often the shrunk plan
/// fails.
///
/// If shell commands can write to your system and read from it, a [`FaultTest`](super::FaultTest) needs less code and
/// checks more.
///
/// ```no_run
/// # use fleetbox::{Cluster, FaultPlan, Result, testing::FaultSearch};
/// # async fn example(cluster: Cluster) -> Result<()> {
/// let report = FaultSearch::new(FaultPlan::builder(1)).run(
///     &cluster,
///     async |cluster, history| {
///         for number in (0..).take_while(|_| !history.faults_are_over()) {
///             let add = history.invoke(0, "add", number.to_string());
///             if cluster.vm("node-1")?.ssh(&format!("store add {number}")).await.is_ok() {
///                 add.ok();
///             }
///         }
///         Ok(())
///     },
///     async |cluster, history| {
///         let present = cluster.vm("node-2")?.ssh("store list").await?;
///         assert_eq!(history.lost("add", present.lines()), [""; 0]);
///         Ok(())
///     },
/// );
/// report.await?.assert_passed();
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
#[must_use = "nothing happens until `run`"]
pub struct FaultSearch {
    plans: FaultPlanBuilder,
    settings: SearchSettings,
    timeout: Duration,
    ready: Option<String>,
    start: Option<String>,
    /// Whether to check that the workload acknowledges nothing on a paused fork.
    has_control: bool,
}

impl FaultSearch {
    /// Creates a search that generates plans from this builder, using consecutive seeds that start at the builder's
    /// seed. If the builder lists no members, the plans apply to all members.
    pub fn new(plans: FaultPlanBuilder) -> Self {
        Self {
            plans,
            settings: SearchSettings {
                plans_max: 20,
                shrink_runs: 20,
                repeats: 10,
                ..SearchSettings::new("fault-search")
            },
            timeout: Duration::from_mins(5),
            ready: None,
            start: None,
            has_control: false,
        }
    }

    /// Sets the maximum number of plans to generate. Default: 20.
    pub fn max_plans(mut self, plans: usize) -> Self {
        self.settings.plans_max = plans;
        self
    }

    /// Stops generating new plans after this much time. The first plan always runs. Default: unlimited.
    pub fn max_time(mut self, time: Duration) -> Self {
        self.settings.time_max = time;
        self
    }

    /// Sets how many runs may be spent on shrinking. Default: 20.
    pub fn shrink_runs(mut self, runs: usize) -> Self {
        self.settings.shrink_runs = runs;
        self
    }

    /// Sets how many times the shrunk plan is rerun to measure its failure rate. Default: 10.
    pub fn repeats(mut self, repeats: usize) -> Self {
        self.settings.repeats = repeats;
        self
    }

    /// Sets how long the workload may keep running after the faults are healed. The same timeout applies to the check
    /// and to [`FaultSearch::ready`]. Default: 5 minutes.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Runs a shell command in every VM of each fork before the plan and the workload start. Use it to wait for
    /// programs that need time to recover from the clock jump in a new fork. Default: none.
    pub fn ready(mut self, line: impl Into<String>) -> Self {
        self.ready = Some(line.into());
        self
    }

    /// Runs a shell command in a VM that has booted after a power cut, to start its server again. The same rules apply
    /// as for [`FaultTest::start`](super::FaultTest::start). Default: none.
    pub fn start(mut self, line: impl Into<String>) -> Self {
        self.start = Some(line.into());
        self
    }

    /// Runs only this plan, as many times as [`FaultSearch::repeats`] says. Use it to test the fix for a finding.
    pub fn plan(mut self, plan: FaultPlan) -> Self {
        self.settings.plan = Some(plan);
        self
    }

    /// Makes the search inconclusive if it has [warnings](SearchReport::warnings). Default: `FLEETBOX_STRICT`.
    pub fn strict(mut self, is_strict: bool) -> Self {
        self.settings.is_strict = is_strict;
        self
    }

    /// Runs the workload for a few more seconds on a paused fork, and warns if anything is acknowledged. This detects a
    /// workload that talks to another cluster. The workload must not block its thread. Default: only in strict mode.
    pub fn control(mut self, has_control: bool) -> Self {
        self.has_control = has_control;
        self
    }

    /// Ignores [kernel failures](crate::Finding::is_kernel_failure) that match this regular expression. Any other
    /// kernel failure fails the run.
    pub fn allow_health(mut self, pattern: impl Into<String>) -> Self {
        self.settings.allowed.push(pattern.into());
        self
    }

    /// Calls `f` with each progress message. By default, progress is printed to standard error.
    pub fn on_progress(mut self, f: impl Fn(&str) + Send + Sync + 'static) -> Self {
        self.settings.progress = ProgressReporter::new(f);
        self
    }

    /// Takes a snapshot of the cluster and passes it to [`FaultSearch::run_from`]. The cluster's VMs cannot be
    /// [reverted](crate::Vm::revert) afterwards.
    ///
    /// # Errors
    /// Same as [`Cluster::snapshot`] and [`FaultSearch::run_from`].
    pub async fn run(
        self,
        cluster: &Cluster,
        workload: impl AsyncFn(&Cluster, &History) -> Result<()>,
        check: impl AsyncFn(&Cluster, &History) -> Result<()>,
    ) -> Result<SearchReport> {
        // Reject invalid settings before the snapshot is taken.
        let labels: Vec<_> = cluster.iter().map(|vm| vm.label().to_owned()).collect();
        AllowedHealth::new(&self.settings.allowed)?;
        let first_plan = match &self.settings.plan {
            Some(plan) => plan.clone(),
            None => self.plans.nth(0, &labels)?,
        };
        first_plan.refuse_fault_test_steps()?;
        cluster.check_plan(&first_plan).await?;

        with_snapshot(cluster, async |snapshot| self.run_from(snapshot, workload, check).await)
            .await
    }

    /// Runs the search on forks of a snapshot. The forked VMs keep their [labels](crate::Vm::label).
    ///
    /// The first run injects no faults. A run fails if the workload or the check returns an error, panics or times out.
    ///
    /// # Errors
    /// A failing plan is returned in the report, not as an error.
    ///
    /// Returns [`ErrorKind::InvalidSpec`](crate::ErrorKind::InvalidSpec) if the run without faults fails, or if no plan
    /// contains a fault. Errors from [`FaultPlanBuilder::build`], from starting a fork and from [`Cluster::run_plan`]
    /// are propagated.
    pub async fn run_from(
        self,
        snapshot: &Snapshot,
        workload: impl AsyncFn(&Cluster, &History) -> Result<()>,
        check: impl AsyncFn(&Cluster, &History) -> Result<()>,
    ) -> Result<SearchReport> {
        // Each run's future captures a copy of these references. Boxing the futures keeps `SearchRuns` non-generic.
        let workload = &workload;
        let check = &check;
        let saved_members = &snapshot.record().members;
        let runs = SearchRuns {
            search: &self,
            allowed: AllowedHealth::new(&self.settings.allowed)?,
            forks: ForkSource::from_snapshot(snapshot),
            labels: saved_members.iter().map(|member| member.record.label().to_string()).collect(),
            workload: &|cluster, history| {
                Box::pin(async move { workload(&cluster, &history).await })
            },
            check: &|cluster, history| Box::pin(async move { check(&cluster, &history).await }),
        };
        Box::pin(runs.run_all()).await
    }
}
