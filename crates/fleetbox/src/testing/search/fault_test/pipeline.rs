//! Drives a fault test from start to finish.
//!
//! 1. If the user's plan comes from a *finding*, the stored failure of an earlier test, it runs at once, and ends the
//!    test if it still fails.
//! 2. The *baseline* checks the commands without faults, and measures the system. The results are its *profile*.
//! 3. The *scenarios* (built-in plans) and the random plans, or else the user's plan, run until one fails (`explore`).
//! 4. If none has failed, any problem that occurred during the baseline's measurements is reported.
//!
//! A *site* is the test's state on one host. It gives each run a *fork*, a copy of the cluster restored from a
//! snapshot. To *investigate* a failed run is to store it as a finding, shrink its plan, and measure how often that
//! plan fails.

use std::cell::Cell;
use std::time::Instant;

use futures_util::FutureExt;
use serde_json::json;

use super::baseline::BaselineResult;
use super::profile::SystemProfile;
use super::rerun::StoredMeasurements;
use super::run::TestRun;
use super::scenarios::{FaultScenario, PlanMaker, with_implied_lag};
use super::site::TestSite;
use super::{Availability, FaultTest};
use crate::api::cluster::{Cluster, FaultPlan};
use crate::base::erased::join::join_all;
use crate::base::error::{Error, Result};
use crate::sys::random;
use crate::testing::Test;
use crate::testing::external::{HostSpread, with_started};
use crate::testing::machines::sealed::Take;
use crate::testing::search::explore::{Exploration, NamedPlan};
use crate::testing::search::forks::{ForkSource, SearchCallback};
use crate::testing::search::history::AwaitedState;
use crate::testing::search::parallel::assign_jobs_to_hosts;
use crate::testing::search::run_result::RunResult;
use crate::testing::search::{Anomaly, History, SearchReport, SearchWarning, SearchWarningKind};

/// Starts the VMs that `vms` describes, on one or more hosts, and runs the fault test on them. It blocks this thread.
pub fn run_fault_test(
    vms: Test,
    command_line: Option<String>,
    test: &FaultTest,
    check: &impl AsyncFn(&Cluster, &History) -> Result<()>,
) -> Result<SearchReport> {
    let began = Instant::now();
    test.validate()?;

    // Each host has to run the setup, so a host that would get no plan is not worth using. Extra Kubernetes pods are
    // only created as hosts if the user has set the number of parallel jobs.
    let spread = HostSpread {
        hosts_max: test.load.jobs.unwrap_or(usize::MAX).min(test.estimated_plan_count()),
        adds_pods: test.load.jobs.is_some(),
    };
    with_started(vms, command_line, spread, |running, starts| {
        let sources: Vec<_> = starts.into_iter().map(ForkSource::new).collect();
        // The first host's VMs are already running, so its first run uses them. `Take::take` wraps them in a `Cluster`.
        sources[0].already_running.set(Some(Cluster::take(running.fleet)));
        running.runtime.block_on(test.run_on(sources, began, check))
    })
}

impl FaultTest {
    /// Estimates the number of plans before the baseline has run, by counting one for each scenario.
    fn estimated_plan_count(&self) -> usize {
        if self.settings.plan.is_some() {
            return self.settings.repeats;
        }
        let scenario_count = match &self.scenarios {
            Some(chosen) => chosen.len(),
            None => FaultScenario::all().count(),
        };
        scenario_count.saturating_add(self.settings.plans_max)
    }

    /// Runs the test. `sources` contains one entry for each host, and `began` is the start of the whole test.
    pub(super) async fn run_on(
        &self,
        sources: Vec<ForkSource>,
        began: Instant,
        check: &impl AsyncFn(&Cluster, &History) -> Result<()>,
    ) -> Result<SearchReport> {
        let sites: Vec<_> = sources.into_iter().map(|forks| TestSite::new(self, forks)).collect();
        let check: SearchCallback<'_> =
            &|fork, history| Box::pin(async move { check(&fork, &history).await });
        let mut report = SearchReport::new(self.settings.is_strict);
        self.settings.publish(&report);

        if let Some(failed_report) =
            Box::pin(self.rerun_finding(&sites[0], began, check, &mut report)).await?
        {
            return Ok(failed_report);
        }
        Box::pin(self.run_stages(&sites, began, check, report)).await
    }

    /// If the user's plan contains a finding's measurements, runs it with those measurements instead of a baseline.
    /// Returns the test's final report if it fails. Otherwise only the run's warnings are added to `report`.
    async fn rerun_finding(
        &self,
        site: &TestSite<'_>,
        began: Instant,
        check: SearchCallback<'_>,
        report: &mut SearchReport,
    ) -> Result<Option<SearchReport>> {
        let settings = &self.settings;
        let Some(plan) = &settings.plan else { return Ok(None) };
        let Some(stored) = StoredMeasurements::from_plan(plan, self) else { return Ok(None) };

        let origin = "the given plan, with the finding's measurements".to_owned();
        settings.progress.say(&format!("running {origin}"));
        let run = |plan, _job| self.run_plan(plan, site, &stored.system, check).boxed_local();
        let mut result = run(plan.clone(), 0).await?;

        // The timeouts come from the finding's measurements, and may be too short for this host or program. A failure
        // that a timeout can explain is therefore only a warning, unless the finding was of the same kind.
        if let Some(outage) = result.failure.take_if(|failure| !stored.is_conclusive(failure)) {
            let message = format!("in {origin}, {}", outage.message);
            let hint = "if those are outdated, delete the line `# measured` from the plan";
            result.warnings.push(SearchWarning::new(SearchWarningKind::NoRecovery, message, hint));
        }
        if result.failure.is_none() {
            report.warnings.append(&mut result.warnings);
            return Ok(None);
        }

        let mut exploration = Exploration::new(settings, &run, began, report.clone());
        exploration.measurements = Some(json!(stored.system));
        let named = NamedPlan { origin, scenario: None, plan: plan.clone() };
        exploration.add_to_report(&named, &result);
        exploration.investigate(named, result).await.map(Some)
    }

    /// Runs the baseline on the first host, and then the plans on all hosts.
    async fn run_stages(
        &self,
        sites: &[TestSite<'_>],
        began: Instant,
        check: SearchCallback<'_>,
        mut report: SearchReport,
    ) -> Result<SearchReport> {
        let settings = &self.settings;
        let mut profile = SystemProfile::default();
        settings.progress.say("running once without faults");
        let BaselineResult { mut without_faults, failover_run } =
            Box::pin(self.baseline(&sites[0], check, &mut profile, &mut report)).await?;
        report.coverage.has_durable_disks = profile.has_durable_disks();
        report.coverage.failover = profile.failover;
        report.coverage.requires_majority_progress = profile.needs_majority_progress;
        report.warnings.append(&mut without_faults.warnings);

        // A *job* is a slot that runs one plan after another on one host. Spread the jobs over the hosts' idle cores.
        let profile = &profile;
        let cpus_per_fork = sites[0].cpus_per_fork();
        let capacities = join_all(sites.iter().map(|site| site.capacity(cpus_per_fork))).await;
        let host_of_job = assign_jobs_to_hosts(&capacities, self.load.jobs);
        let run = |plan, job: usize| {
            self.run_plan(plan, &sites[host_of_job[job]], profile, check).boxed_local()
        };
        let new_exploration = |report| Exploration {
            jobs: host_of_job.len(),
            measurements: Some(json!(profile)),
            ..Exploration::new(settings, &run, began, report)
        };

        // No plan runs unless the baseline has passed.
        if without_faults.failure.is_some() {
            let origin = "the run without faults".to_owned();
            let named = NamedPlan { origin, scenario: None, plan: FaultPlan::of([])? };
            return new_exploration(report).investigate(named, without_faults).await;
        }
        if let Some(reason) = without_faults.inconclusive {
            report.inconclusive.push(reason);
            return Ok(report);
        }
        if profile.leader.is_none() && settings.plan.as_ref().is_some_and(FaultPlan::has_roles) {
            let message = "the plan names roles, but the leader is unknown";
            return Err(Error::refused(message, "add --leader"));
        }

        // A seed of only four bytes is easy to copy from the report.
        let first_seed = self.seed.unwrap_or(u32::from_ne_bytes(random::bytes()?).into());
        report.coverage.seed = Some(first_seed);
        let maker = PlanMaker::new(self, profile);
        let scenario_plans = match settings.plan {
            None => self.scenario_plans(&maker, profile, &mut report)?,
            Some(_) => Vec::new(),
        };
        // The plans are generated lazily, since a test with a time limit may allow practically any number of them.
        let random_plans = (0..settings.plans_max).map(|index| {
            let seed = first_seed.wrapping_add(index as u64);
            Ok(NamedPlan::random(index + 1, seed, maker.random(seed, &profile.kinds)?))
        });
        let mut plans = scenario_plans.into_iter().map(Ok).chain(random_plans);
        let mut report = new_exploration(report).run_all(&mut plans).await?;

        report.coverage.not_tested.extend(profile.not_tested(self.availability));
        // List the forks that were discarded because forking itself disturbed the cluster, for example by changing its
        // leader.
        for site in sites {
            report.coverage.not_tested.extend(site.discarded.take());
        }

        // A failure during the baseline's measurements is only reported if no plan has failed. A plan's finding is
        // preferred, because it comes from a complete run.
        match failover_run {
            Some(result) if report.finding.is_none() => {
                self.report_failover_run(result, &maker, new_exploration(report)).await
            }
            _ => Ok(report),
        }
    }

    /// Runs the plan on a new fork. If that run accuses a member of not having rejoined the cluster, a control run may
    /// follow to check the accusation.
    async fn run_plan(
        &self,
        plan: FaultPlan,
        site: &TestSite<'_>,
        profile: &SystemProfile,
        check: SearchCallback<'_>,
    ) -> Result<RunResult> {
        // Plan files from before `--until` existed must keep their meaning: if the clients write at full speed, a long
        // kill of a follower that overlaps no other fault lasts until the follower has missed many writes.
        // `with_implied_lag` adds that end condition to such kills. Throttled clients would not reach that number of
        // writes in time, and a single member has no follower.
        let can_lag = self.is_unthrottled() && profile.members.len() > 1;
        let plan = if can_lag { with_implied_lag(&plan)? } else { plan };
        let member_count = Cell::new(0);
        let run_once = async |plan: &FaultPlan| {
            let work = async |run: &TestRun<'_>| {
                member_count.set(run.vms.len());
                run.run_plan(check).await
            };
            site.with_run(profile, plan, work).await
        };

        let result = run_once(&plan).await?;
        if !has_failed_rejoin_proof(&result) {
            return Ok(result);
        }

        // After the faults, the *rejoin proof* (`run/proof.rs`) checks that the affected members are back: it isolates
        // others until only the smallest possible majority is left, and expects a write. Some correct systems cannot do
        // that: five members that keep three copies of each value survive the loss of any one member, but not of any
        // two. So the failure only stands if a healthy cluster passes the proof, or if the user has promised that any
        // one of three members may be missing. With three members, the proof demands no more than that promise.
        let is_promised = self.availability == Availability::Majority && member_count.get() == 3;
        if is_promised || profile.works_with_bare_majority.get() == Some(&true) {
            return Ok(result);
        }

        let progress = &self.settings.progress;
        progress.say("control: a bare majority of a healthy cluster should accept writes");
        // A run with an empty plan applies the proof to every member. If it fails in some other way, it has found a bug
        // of its own, which is reported instead.
        let mut control = run_once(&FaultPlan::of([])?).await?;
        let control_passes_proof = !has_failed_rejoin_proof(&control);
        if control_passes_proof && let Some(failure) = &mut control.failure {
            failure.message += "\nthis happened in a control run, without the faults of the plan";
            return Ok(control);
        }

        // A parallel run may have finished its own control first, and that answer then counts.
        let works_with_bare_majority =
            *profile.works_with_bare_majority.get_or_init(|| control_passes_proof);
        if works_with_bare_majority {
            return Ok(result);
        }
        // The proof ended the first run early. Runs skip the proof now that `works_with_bare_majority` is false, so run
        // the plan again for a full verdict.
        run_once(&plan).await
    }

    /// Reports any problem from the part of the baseline that measured a failover, and returns the final report.
    async fn report_failover_run(
        &self,
        mut result: RunResult,
        maker: &PlanMaker,
        mut exploration: Exploration<'_>,
    ) -> Result<SearchReport> {
        let report = &mut exploration.report;
        report.inconclusive.extend(result.inconclusive.take());
        let Some(failure) = &result.failure else { return Ok(exploration.report) };

        // The measurement isolates the leader. A user who has left out that scenario does not claim that the system
        // survives it, so the failure is only a warning.
        let has_isolated = !result.history.log().faults.is_empty();
        let tests_isolation =
            self.includes(FaultScenario::IsolateLeader) && self.settings.plan.is_none();
        if has_isolated && !tests_isolation {
            let message =
                format!("measuring a failover caused {}: {}", failure.kind, failure.message);
            let hint = "scenario isolate-leader repeats that fault";
            report.warnings.push(SearchWarning::new(
                SearchWarningKind::FailoverAnomaly,
                message,
                hint,
            ));
            return Ok(exploration.report);
        }

        // The measurement has no plan of its own, so the finding gets the plan that comes closest.
        let plan = if has_isolated {
            FaultScenario::IsolateLeader.plans(maker)?.remove(0)
        } else {
            FaultPlan::of([])?
        };
        let origin = "the measurements of the first run".to_owned();
        exploration.investigate(NamedPlan { origin, scenario: None, plan }, result).await
    }
}

/// Whether the run failed because no write succeeded while a recovered member was needed for the majority.
fn has_failed_rejoin_proof(result: &RunResult) -> bool {
    result.history.log().has_stalled(AwaitedState::BareMajorityWrite)
        && result.failure.as_ref().is_some_and(|failure| failure.kind == Anomaly::NoRecovery)
}
