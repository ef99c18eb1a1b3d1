//! The stages of a fault test: the baseline, then the scenarios, then random plans.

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
use crate::api::cluster::{Cluster, FaultPlan, MemberRole};
use crate::api::vm::Vm;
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

/// Runs a fault test on this thread. Each run gets the VMs that the body of `vms` would get.
pub fn run_fault_test(
    vms: Test,
    command_line: Option<String>,
    test: &FaultTest,
    check: &impl AsyncFn(&Cluster, &History) -> Result<()>,
) -> Result<SearchReport> {
    let began = Instant::now();
    test.validate()?;
    let spread = HostSpread {
        hosts_max: test.load.jobs.unwrap_or(usize::MAX).min(test.plans_at_most()),
        adds_pods: test.load.jobs.is_some(),
    };
    with_started(vms, command_line, spread, |running, starts| {
        let sources: Vec<_> = starts.into_iter().map(ForkSource::new).collect();
        sources[0].already_running.set(Some(Cluster::take(running.fleet)));
        running.runtime.block_on(test.run_on(sources, began, check))
    })
}

impl FaultTest {
    /// A bound on how many hosts are worth a setup.
    fn plans_at_most(&self) -> usize {
        match &self.scenarios {
            _ if self.settings.plan.is_some() => self.settings.repeats,
            Some(chosen) => chosen.len().saturating_add(self.settings.plans_max),
            None => FaultScenario::all().count().saturating_add(self.settings.plans_max),
        }
    }

    /// `sources` has one entry for each host. `began` is the start of the whole test.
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
        if let Some(failed) =
            Box::pin(self.rerun_finding(&sites[0], began, check, &mut report)).await?
        {
            return Ok(failed);
        }
        Box::pin(self.run_stages(&sites, began, check, report)).await
    }

    /// Returns the whole report, if the plan of a stored finding still fails with that finding's measurements.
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
        let run = |plan, _| self.run_plan(plan, site, &stored.system, check).boxed_local();
        let mut result = run(plan.clone(), 0).await?;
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

        let profile = &profile;
        let cpus = sites[0].cpus_per_fork();
        let capacities = join_all(sites.iter().map(|site| site.capacity(cpus))).await;
        let hosts = assign_jobs_to_hosts(&capacities, self.load.jobs);
        let run = |plan, job: usize| {
            self.run_plan(plan, &sites[hosts[job]], profile, check).boxed_local()
        };
        let explore = |report| Exploration {
            jobs: hosts.len(),
            measurements: Some(json!(profile)),
            ..Exploration::new(settings, &run, began, report)
        };
        if without_faults.failure.is_some() {
            let origin = "the run without faults".to_owned();
            let named = NamedPlan { origin, scenario: None, plan: FaultPlan::of([])? };
            return explore(report).investigate(named, without_faults).await;
        }
        if let Some(why) = without_faults.inconclusive {
            report.inconclusive.push(why);
            return Ok(report);
        }
        if profile.leader.is_none() && settings.plan.as_ref().is_some_and(FaultPlan::has_roles) {
            let message = "the plan names roles, but the leader is unknown";
            return Err(Error::refused(message, "add --leader"));
        }

        // Four bytes make a seed that is easy to copy.
        let seed = self.seed.unwrap_or(u32::from_ne_bytes(random::bytes()?).into());
        report.coverage.seed = Some(seed);
        let maker = PlanMaker::new(self, profile);
        let scenarios = match settings.plan {
            None => self.scenario_plans(&maker, profile, &mut report)?,
            Some(_) => Vec::new(),
        };
        let random = (0..settings.plans_max).map(|number| {
            let seed = seed.wrapping_add(number as u64);
            Ok(NamedPlan::random(number + 1, seed, maker.random(seed, &profile.kinds)?))
        });
        let mut plans = scenarios.into_iter().map(Ok).chain(random);
        let mut report = explore(report).run_all(&mut plans).await?;
        report.coverage.not_tested.extend(profile.not_tested(self.availability));
        report.coverage.not_tested.extend(sites.iter().flat_map(|site| site.discarded.take()));
        match failover_run.filter(|_| report.finding.is_none()) {
            Some(result) => self.report_measurements(result, &maker, explore(report)).await,
            None => Ok(report),
        }
    }

    /// Runs the plan on a new fork.
    async fn run_plan(
        &self,
        plan: FaultPlan,
        site: &TestSite<'_>,
        profile: &SystemProfile,
        check: SearchCallback<'_>,
    ) -> Result<RunResult> {
        let can_lag = self.is_unthrottled() && profile.members.len() > 1;
        let plan = if can_lag { with_implied_lag(&plan)? } else { plan };
        let members = Cell::new(0);
        let run_once = async |plan: &FaultPlan| {
            let work = async |run: &TestRun<'_>| {
                members.set(run.vms.len());
                run.run_plan(check).await
            };
            site.with_run(profile, plan, work).await
        };
        let blames_a_member = |result: &RunResult| {
            result.history.log().has_stalled(AwaitedState::BareMajorityWrite)
                && result.failure.as_ref().is_some_and(|it| it.kind == Anomaly::NoRecovery)
        };
        let result = run_once(&plan).await?;
        // The user has promised just this: that any one of three members may be missing.
        let is_promised = self.availability == Availability::Majority && members.get() == 3;
        if !blames_a_member(&result)
            || is_promised
            || profile.works_with_bare_majority.get() == Some(&true)
        {
            return Ok(result);
        }
        // Five members that keep three copies of a value survive the loss of one, but not of any two.
        let progress = &self.settings.progress;
        progress.say("control: a bare majority of a healthy cluster should accept writes");
        let mut control = run_once(&FaultPlan::of([])?).await?;
        let works = !blames_a_member(&control);
        if works && let Some(failure) = &mut control.failure {
            failure.message += "\nthis happened in a control run, without the faults of the plan";
            return Ok(control);
        }
        if *profile.works_with_bare_majority.get_or_init(|| works) {
            Ok(result)
        } else {
            run_once(&plan).await
        }
    }

    /// Reports what went wrong during the baseline's measurements. A scenario's finding is preferred, as it is complete.
    async fn report_measurements(
        &self,
        mut result: RunResult,
        maker: &PlanMaker,
        mut exploration: Exploration<'_>,
    ) -> Result<SearchReport> {
        let report = &mut exploration.report;
        report.inconclusive.extend(result.inconclusive.take());
        let Some(failure) = &result.failure else { return Ok(exploration.report) };
        let has_isolated = !result.history.log().faults.is_empty();
        // A test that leaves out this scenario does not promise to survive it.
        if has_isolated
            && (!self.includes(FaultScenario::IsolateLeader) || self.settings.plan.is_some())
        {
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
        let plan = if has_isolated {
            FaultScenario::IsolateLeader.plans(maker)?.remove(0)
        } else {
            FaultPlan::of([])?
        };
        let origin = "the measurements of the first run".to_owned();
        exploration.investigate(NamedPlan { origin, scenario: None, plan }, result).await
    }

    /// The VMs that run servers. Refuses scenarios and plans that do not fit them.
    pub(super) fn member_vms(&self, cluster: &Cluster) -> Result<Vec<Vm>> {
        let named = self.members.iter().map(|name| cluster.vm(name)).collect::<Result<Vec<_>>>()?;
        let mut vms = cluster.vms();
        vms.retain(|vm| named.is_empty() || named.iter().any(|member| member.name() == vm.name()));
        let require = |what: String, needed: usize| {
            let message = format!("{what} needs {needed} members, but the test has {}", vms.len());
            if needed <= vms.len() { Ok(()) } else { Err(Error::refused(message, "use more VMs")) }
        };
        if !self.damage.is_empty() && self.settings.plan.is_none() {
            require(
                "damage to a minority".to_owned(),
                FaultScenario::DamageLeader.row().members_min,
            )?;
        }
        self.validate_scenarios(vms.len())?;
        let steps = self.settings.plan.iter().flat_map(FaultPlan::steps);
        for name in steps.flat_map(|step| step.fault.members()) {
            match MemberRole::of(name) {
                Some(role) => require(format!("the role {role}"), role.0.saturating_add(1))?,
                None => drop(cluster.vm(name)?),
            }
        }
        Ok(vms)
    }
}
