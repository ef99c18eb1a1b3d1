//! Owns [`FaultSearch`]: running seeded fault plans on forks of one cluster, and shrinking one that fails.

mod history;
mod smaller;

use std::fmt;
use std::time::{Duration, Instant};

use futures_util::future::LocalBoxFuture;

pub use self::history::{History, Operation};
use super::machines::sealed::Take;
use super::shrink::{ShrinkAttempt, shrink};
use super::start::TestStart;
use super::trial::{self, ProgressReporter, failure_of, overdue};
use crate::api::cluster::{Cluster, FaultPlan, FaultPlanBuilder};
use crate::api::health::Finding;
use crate::api::health::check::{AllowedHealth, HealthCheck, health_report};
use crate::api::snapshot::Snapshot;
use crate::api::vm::Vm;
use crate::base::erased::join::try_join_all;
use crate::base::error::{Error, Result};
use crate::model::record::SavedMember;

type SearchPart<'a> = &'a dyn Fn(Cluster, History) -> LocalBoxFuture<'a, Result<()>>;

/// Uses randomized fault injection to find a fault plan that makes a cluster fail a check.
///
/// Each run forks the cluster, executes a [`FaultPlan`] while your workload runs, and then calls your check. When a
/// plan fails, the search shrinks it. Runs are not deterministic, so the report also says how often the shrunk plan
/// fails.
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
    plans_max: usize,
    time_max: Duration,
    shrink_runs: usize,
    repeats: usize,
    timeout: Duration,
    ready: Option<String>,
    allowed: Vec<String>,
    progress: ProgressReporter,
}

/// The result of a [`FaultSearch`]. If a plan failed, `Display` prints it in the format that `fleetbox fault replay`
/// accepts.
///
/// ```no_run
/// # fn example(report: fleetbox::testing::SearchReport) -> std::io::Result<()> {
/// if let Some(finding) = &report.finding {
///     std::fs::write("failing.plan", report.to_string())?;
///     std::fs::write("history.json", finding.history.to_json())?;
/// }
/// report.assert_passed();
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
#[must_use = "a finding fails no test until `assert_passed`"]
#[non_exhaustive]
pub struct SearchReport {
    /// The number of generated plans that were run.
    pub plans: usize,
    /// The plan that failed, if any.
    pub finding: Option<FailingPlan>,
}

/// A fault plan that caused the workload or the check to fail.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct FailingPlan {
    /// The plan as originally generated, before shrinking.
    pub drawn: FaultPlan,
    /// The smallest plan that failed.
    pub plan: FaultPlan,
    /// The failure message from the smallest plan.
    pub message: String,
    /// The history of the smallest plan's failing run.
    pub history: History,
    /// The number of times the smallest plan was rerun.
    pub repeats: usize,
    /// The number of reruns that failed.
    pub failures: usize,
}

impl FaultSearch {
    /// Creates a search that generates plans from this builder, using consecutive seeds that start at the builder's
    /// seed. If the builder lists no members, the plans apply to all members.
    pub fn new(plans: FaultPlanBuilder) -> Self {
        Self {
            plans,
            plans_max: 20,
            time_max: Duration::MAX,
            shrink_runs: 20,
            repeats: 10,
            timeout: Duration::from_mins(5),
            ready: None,
            allowed: Vec::new(),
            progress: ProgressReporter::of_test(),
        }
    }

    /// Sets the maximum number of plans to generate. Default: 20.
    pub fn max_plans(mut self, plans: usize) -> Self {
        self.plans_max = plans;
        self
    }

    /// Stops generating new plans after this much time. The first plan always runs. Default: unlimited.
    pub fn max_time(mut self, time: Duration) -> Self {
        self.time_max = time;
        self
    }

    /// Sets how many runs may be spent on shrinking. Default: 20.
    pub fn shrink_runs(mut self, runs: usize) -> Self {
        self.shrink_runs = runs;
        self
    }

    /// Sets how many times the shrunk plan is rerun to measure its failure rate. Default: 10.
    pub fn repeats(mut self, repeats: usize) -> Self {
        self.repeats = repeats;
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

    /// Ignores [kernel failures](Finding::is_kernel_failure) that match this regular expression. Any other kernel
    /// failure fails the run.
    pub fn allow_health(mut self, pattern: impl Into<String>) -> Self {
        self.allowed.push(pattern.into());
        self
    }

    /// Calls `f` with each progress message. By default, progress is printed to standard error.
    pub fn on_progress(mut self, f: impl Fn(&str) + Send + Sync + 'static) -> Self {
        self.progress = ProgressReporter::new(f);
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
        let labels: Vec<_> = cluster.iter().map(|vm| vm.label().to_owned()).collect();
        AllowedHealth::new(&self.allowed)?;
        cluster.check_plan(&self.plans.nth(0, &labels)?).await?;
        let (name, _claim) = trial::claim(cluster.engine(), "search").await?;
        let snapshot = cluster.snapshot(name.as_str()).await?;
        let report = self.run_from(&snapshot, workload, check).await;
        trial::discard(&snapshot);
        report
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
        let (workload, check) = (&workload, &check);
        let runs = SearchRuns {
            search: &self,
            allowed: AllowedHealth::new(&self.allowed)?,
            snapshot,
            workload: &|cluster, history| {
                Box::pin(async move { workload(&cluster, &history).await })
            },
            check: &|cluster, history| Box::pin(async move { check(&cluster, &history).await }),
        };
        Box::pin(runs.all()).await
    }
}

struct SearchRuns<'a> {
    search: &'a FaultSearch,
    allowed: AllowedHealth,
    snapshot: &'a Snapshot,
    workload: SearchPart<'a>,
    check: SearchPart<'a>,
}

impl SearchRuns<'_> {
    async fn all(&self) -> Result<SearchReport> {
        let FaultSearch { plans, plans_max, time_max, progress, .. } = self.search;
        let labels: Vec<_> =
            self.snapshot.record().members.iter().map(|it| it.record.label().to_string()).collect();
        let drawn = (0..*plans_max as u64).map(|number| plans.nth(number, &labels));
        let drawn = drawn.filter(|plan| !plan.as_ref().is_ok_and(|plan| plan.steps().is_empty()));
        let first = drawn.clone().next().ok_or_else(|| {
            Error::refused(
                "none of the generated plans contains a fault",
                "generate more plans, or longer ones",
            )
        })??;
        progress.say("running once without faults");
        if let Some((why, _)) = self.one(&FaultPlan::of([])?, first.span()).await? {
            return Err(Error::refused(
                "the run without faults fails",
                "make sure that the workload and the check pass on a healthy cluster",
            )
            .detail(why));
        }
        let (mut report, began) = (SearchReport { plans: 0, finding: None }, Instant::now());
        for plan in drawn {
            // A search without a single plan would pass without having tried anything.
            if report.plans > 0 && began.elapsed() >= *time_max {
                break;
            }
            let plan = plan?;
            report.plans += 1;
            progress.say(&format!(
                "running plan {} with seed {}",
                report.plans,
                plan.seed().unwrap_or_default()
            ));
            if let Some((message, history)) = self.one(&plan, Duration::ZERO).await? {
                let found = FailingPlan {
                    drawn: plan.clone(),
                    plan,
                    message,
                    history,
                    repeats: self.search.repeats,
                    failures: 0,
                };
                report.finding = Some(self.shrunk(found).await?);
                break;
            }
        }
        Ok(report)
    }

    async fn shrunk(&self, mut found: FailingPlan) -> Result<FailingPlan> {
        let FaultSearch { progress, shrink_runs, .. } = self.search;
        let mut runs = 1..=*shrink_runs;
        let attempt = async |plan: &FaultPlan| {
            let Some(run) = runs.next() else { return Ok(ShrinkAttempt::OutOfBudget) };
            progress
                .say(&format!("a plan failed; shrinking it, run {run} of at most {shrink_runs}"));
            let Some((message, history)) = self.one(plan, Duration::ZERO).await? else {
                return Ok(ShrinkAttempt::Passes);
            };
            found.message = message;
            found.history = history;
            Ok(ShrinkAttempt::Fails)
        };
        found.plan = shrink(found.drawn.clone(), smaller::smaller, attempt).await?.smallest;
        for run in 1..=found.repeats {
            progress.say(&format!("measuring the failure rate, run {run} of {}", found.repeats));
            found.failures += usize::from(self.one(&found.plan, Duration::ZERO).await?.is_some());
        }
        Ok(found)
    }

    /// Runs the plan on a new fork, and lets the workload go on for the `calm` time after it. Returns why that has failed.
    async fn one(&self, plan: &FaultPlan, calm: Duration) -> Result<Option<(String, History)>> {
        let builder = |saved: &SavedMember| {
            Vm::builder("fork")
                .on(&self.snapshot.engine)
                .labelled(saved.record.label().clone())
                .ephemeral(true)
        };
        let members: Vec<_> = self.snapshot.record().members.iter().map(builder).collect();
        let every = Some(Vm::builder("fork").on(&self.snapshot.engine).ephemeral(true));
        let cluster = Cluster::take(
            Box::pin(
                TestStart { every, members, from: Some(self.snapshot.clone()) }.fleet("search"),
            )
            .await?,
        );
        let history = History::new();
        let failed = match Box::pin(self.judge(&cluster, &history, plan, calm)).await {
            Ok(None) => self.kernel_failures(&cluster).await,
            failed => failed,
        };
        let destroyed = cluster.destroy().await;
        let failed = failed?;
        destroyed.map(|()| failed.map(|why| (why, history)))
    }

    async fn judge(
        &self,
        cluster: &Cluster,
        history: &History,
        plan: &FaultPlan,
        calm: Duration,
    ) -> Result<Option<String>> {
        let (timeout, noted, healed) =
            (self.search.timeout, history.clone(), tokio::sync::Notify::new());
        if let Some(line) = &self.search.ready {
            let ready = cluster.iter().map(async |vm| vm.shell(line).timeout(timeout).run().await);
            try_join_all(ready)
                .await
                .map_err(|e| e.within("the ready command failed in a fork"))?;
        }
        let faults = async {
            cluster.run_plan_with(plan, move |event| noted.fault(event)).await?;
            tokio::time::sleep(calm).await;
            history.end_faults();
            healed.notify_one();
            Ok(())
        };
        let late = async {
            healed.notified().await;
            tokio::time::sleep(timeout).await;
        };
        let work = async {
            tokio::select! {
                done = failure_of((self.workload)(cluster.clone(), history.clone())) => done,
                () = late => Ok(Some(overdue("the workload", timeout))),
            }
        };
        if let ((), Some(why)) = tokio::try_join!(faults, work)? {
            return Ok(Some(why));
        }
        let checked = tokio::time::timeout(
            timeout,
            failure_of((self.check)(cluster.clone(), history.clone())),
        );
        checked.await.unwrap_or_else(|_| Ok(Some(overdue("the check", timeout))))
    }

    /// Only kernel failures count, because the faults themselves cause I/O errors, failed units and silent guests.
    async fn kernel_failures(&self, cluster: &Cluster) -> Result<Option<String>> {
        let looks = cluster.iter().map(async |vm| {
            HealthCheck::of_whole_console(&vm, &self.allowed).findings_at_hand().await
        });
        let mut findings = self.allowed.unexpected(&try_join_all(looks).await?.concat());
        findings.retain(Finding::is_kernel_failure);
        Ok((!findings.is_empty())
            .then(|| format!("a guest kernel failed:\n{}", health_report(&findings))))
    }
}

impl SearchReport {
    /// Asserts that no plan failed.
    ///
    /// # Panics
    /// Panics with the full report if there is a finding.
    #[track_caller]
    pub fn assert_passed(&self) {
        assert!(self.finding.is_none(), "{self}");
    }
}

impl fmt::Display for SearchReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(FailingPlan { drawn, plan, message, repeats, failures, .. }) = &self.finding
        else {
            return write!(f, "none of the {} fault plans failed", self.plans);
        };
        writeln!(
            f,
            "{plan}# failed in {failures} of {repeats} repeats; shrunk from plan {}, with seed {}",
            self.plans,
            drawn.seed().unwrap_or_default()
        )?;
        message.lines().try_for_each(|line| writeln!(f, "# | {line}"))
    }
}
