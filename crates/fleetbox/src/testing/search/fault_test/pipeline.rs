//! The stages of a fault test: the baseline, then the scenarios, then random plans.

use std::cell::Cell;

use futures_util::FutureExt;

use super::baseline::BaselineResult;
use super::profile::SystemProfile;
use super::scenarios::{FaultScenario, PlanMaker};
use super::site::TestSite;
use super::{Availability, FaultTest};
use crate::api::cluster::{Cluster, FaultPlan, MemberRole, PlanKind, PlanStep};
use crate::api::vm::Vm;
use crate::base::erased::join::join_all;
use crate::base::error::{Error, Result};
use crate::sys::random;
use crate::testing::Test;
use crate::testing::external::{HostSpread, with_started};
use crate::testing::machines::sealed::Take;
use crate::testing::search::explore::{Exploration, NamedPlan, RunResult};
use crate::testing::search::forks::{ForkSource, SearchPart};
use crate::testing::search::parallel::hosts_of_jobs;
use crate::testing::search::{Anomaly, History, SearchReport, SearchWarning, SearchWarningKind};

/// Runs a fault test on this thread. Each run gets the VMs that the body of `vms` would get.
pub fn run_fault_test(
    vms: Test,
    command_line: Option<String>,
    test: &FaultTest,
    check: &impl AsyncFn(&Cluster, &History) -> Result<()>,
) -> Result<SearchReport> {
    test.validate()?;
    let spread = HostSpread {
        hosts_max: test.load.jobs.unwrap_or(usize::MAX).min(test.plans_at_most()),
        adds_pods: test.load.jobs.is_some(),
    };
    with_started(vms, command_line, spread, |running, starts| {
        let sources: Vec<_> = starts.into_iter().map(ForkSource::of).collect();
        sources[0].unused.set(Some(Cluster::take(running.fleet)));
        running.runtime.block_on(test.run_on(sources, check))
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

    /// `sources` has one entry for each host.
    pub(super) async fn run_on(
        &self,
        sources: Vec<ForkSource>,
        check: &impl AsyncFn(&Cluster, &History) -> Result<()>,
    ) -> Result<SearchReport> {
        let sites: Vec<_> = sources.into_iter().map(|forks| TestSite::new(self, forks)).collect();
        Box::pin(self.run_stages(&sites, &|fork, history| {
            Box::pin(async move { check(&fork, &history).await })
        }))
        .await
    }

    async fn run_stages(
        &self,
        sites: &[TestSite<'_>],
        check: SearchPart<'_>,
    ) -> Result<SearchReport> {
        let settings = &self.settings;
        let mut report = SearchReport::new(settings.is_strict);
        let mut profile = SystemProfile::default();
        settings.progress.say("running once without faults");
        let BaselineResult { without_faults: mut baseline, of_failover } =
            Box::pin(self.baseline(&sites[0], check, &mut profile, &mut report)).await?;

        let profile = &profile;
        let cpus = sites[0].cpus_of_fork();
        let capacities = join_all(sites.iter().map(|site| site.capacity(cpus))).await;
        let hosts = hosts_of_jobs(&capacities, self.load.jobs);
        let jobs = hosts.len();
        let run = |plan, job: usize| {
            self.run_plan(plan, &sites[hosts[job]], profile, check).boxed_local()
        };
        let mut exploration = Exploration { settings, run: &run, jobs, report };
        if let Some(failure) = baseline.failure.take() {
            let named = NamedPlan {
                origin: "the run without faults".to_owned(),
                scenario: None,
                plan: FaultPlan::of([])?,
            };
            return exploration.investigate(named, failure, baseline).await;
        }
        let report = &mut exploration.report;
        if let Some(why) = baseline.inconclusive {
            report.inconclusive.push(why);
            return Ok(exploration.report);
        }
        if profile.leader.is_none()
            && settings.plan.iter().flat_map(FaultPlan::steps).any(PlanStep::has_roles)
        {
            return Err(Error::refused(
                "the plan names roles, but the leader is unknown",
                "add --leader",
            ));
        }

        // Four bytes make a seed that is easy to copy.
        let seed = self.seed.unwrap_or(u32::from_ne_bytes(random::bytes()?).into());
        report.coverage.seed = Some(seed);
        let maker = PlanMaker {
            members: &profile.members,
            has_leader: profile.leader.is_some(),
            hides_followers: !profile.all_answer_reads && profile.failover.is_some(),
            kinds: &profile.kinds,
            length: profile.fault_length(),
            start_time: profile.start_time,
            storage: &profile.storage,
            steps: &self.load.steps,
        };
        let scenarios = if settings.plan.is_none() {
            self.scenario_plans(&maker, profile, report)?
        } else {
            Vec::new()
        };
        let random = (0..settings.plans_max).map(|number| {
            let seed = seed.wrapping_add(number as u64);
            Ok(NamedPlan::random(number + 1, seed, maker.random(seed)?))
        });
        let mut report =
            exploration.run_all(&mut scenarios.into_iter().map(Ok).chain(random)).await?;
        report.coverage.not_tested.extend(profile.not_tested(self.availability));
        report.coverage.not_tested.extend(sites.iter().flat_map(|site| site.discarded.take()));
        match of_failover.filter(|_| report.finding.is_none()) {
            Some(result) => {
                self.report_measurements(
                    result,
                    &maker,
                    Exploration { settings, run: &run, jobs, report },
                )
                .await
            }
            None => Ok(report),
        }
    }

    /// Runs the plan on a new fork.
    async fn run_plan(
        &self,
        plan: FaultPlan,
        site: &TestSite<'_>,
        profile: &SystemProfile,
        check: SearchPart<'_>,
    ) -> Result<RunResult> {
        let has_failed_proof = Cell::new(false);
        let run_once = async |plan: &FaultPlan| {
            site.with_run(profile, plan, async |run| {
                let result = run.run_plan(check).await;
                has_failed_proof.set(run.has_failed_proof());
                result
            })
            .await
        };
        let result = run_once(&plan).await?;
        let blames_a_member = has_failed_proof.get()
            && result.failure.as_ref().is_some_and(|it| it.kind == Anomaly::NoRecovery);
        // The user has promised just this: that any one of three members may be missing.
        let is_promised = self.availability == Availability::Majority && profile.members.len() == 3;
        if !blames_a_member || is_promised || profile.works_with_bare_majority.get().is_some() {
            return Ok(result);
        }
        // Five members that keep three copies of a value survive the loss of one, but not of any two.
        self.settings
            .progress
            .say("control: a bare majority of a healthy cluster should accept writes");
        run_once(&FaultPlan::of([])?).await?;
        if *profile.works_with_bare_majority.get_or_init(|| !has_failed_proof.get()) {
            Ok(result)
        } else {
            run_once(&plan).await
        }
    }

    /// Reports what went wrong during the baseline's measurements. A scenario's finding is preferred, as it is complete.
    async fn report_measurements(
        &self,
        mut result: RunResult,
        maker: &PlanMaker<'_>,
        mut exploration: Exploration<'_>,
    ) -> Result<SearchReport> {
        let report = &mut exploration.report;
        report.inconclusive.extend(result.inconclusive.take());
        let Some(failure) = result.failure.take() else { return Ok(exploration.report) };
        let has_isolated = !result.history.log().faults.is_empty();
        let is_chosen =
            self.scenarios.as_ref().is_none_or(|it| it.contains(&FaultScenario::IsolateLeader));
        if has_isolated && (!is_chosen || self.settings.plan.is_some()) {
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
            maker.scenario(FaultScenario::IsolateLeader)?
        } else {
            FaultPlan::of([])?
        };
        let named = NamedPlan {
            origin: "the measurements of the first run".to_owned(),
            scenario: None,
            plan,
        };
        exploration.investigate(named, failure, result).await
    }

    fn scenario_plans(
        &self,
        maker: &PlanMaker<'_>,
        profile: &SystemProfile,
        report: &mut SearchReport,
    ) -> Result<Vec<NamedPlan>> {
        let is_durable = report.coverage.has_durable_disks;
        let fits = |scenario: &FaultScenario| {
            self.unmet_need(*scenario, maker.members.len()).is_none()
                && (is_durable || !scenario.needs_durable_disks())
                && !lacks_stopped_clocks(*scenario, profile)
                && !(scenario.is_damage() && self.damage.is_empty())
        };
        let mut named = Vec::new();
        for scenario in
            self.scenarios.clone().unwrap_or_else(|| FaultScenario::all().filter(fits).collect())
        {
            // Validation has already refused a test with a required scenario that cannot run.
            if let Some(gap) = self.unmet_need(scenario, maker.members.len()) {
                report.coverage.not_tested.insert(gap);
                continue;
            }
            let plans = maker.plans(scenario)?;
            if let Some(warning) = obstacle(scenario, &plans, profile, is_durable) {
                if self.is_optional(scenario) {
                    let gap = format!("{}; {}", warning.message, warning.hint);
                    report.coverage.not_tested.insert(gap);
                    continue;
                }
                let is_requested = self.scenarios.is_some() || scenario.is_damage();
                let list =
                    if is_requested { &mut report.inconclusive } else { &mut report.warnings };
                list.push(warning);
                continue;
            }
            let count = plans.len();
            for (number, plan) in (1..).zip(plans) {
                let part =
                    if count > 1 { format!(", run {number} of {count}") } else { String::new() };
                named.extend((0..scenario.attempts()).map(|_| NamedPlan {
                    origin: format!("scenario {scenario}{part}"),
                    scenario: Some(scenario.as_str()),
                    plan: plan.clone(),
                }));
            }
        }
        Ok(named)
    }

    /// The VMs that run servers. Refuses scenarios and plans that do not fit them.
    pub(super) fn members_of(&self, cluster: &Cluster) -> Result<Vec<Vm>> {
        let named = self.members.iter().map(|name| cluster.vm(name)).collect::<Result<Vec<_>>>()?;
        let mut vms = cluster.vms();
        vms.retain(|vm| named.is_empty() || named.iter().any(|member| member.name() == vm.name()));
        let require = |what: String, needed: usize| {
            let message = format!("{what} needs {needed} members, but the test has {}", vms.len());
            if needed <= vms.len() { Ok(()) } else { Err(Error::refused(message, "use more VMs")) }
        };
        if !self.damage.is_empty() && self.settings.plan.is_none() {
            require("damage to a minority".to_owned(), FaultScenario::DamageLeader.members_min())?;
        }
        for scenario in self.scenarios.iter().flatten().filter(|it| !self.is_optional(**it)) {
            require(format!("scenario {scenario}"), scenario.members_min())?;
        }
        for name in self
            .settings
            .plan
            .iter()
            .flat_map(FaultPlan::steps)
            .flat_map(|step| step.fault.members())
        {
            match MemberRole::of(name) {
                Some(role) => require(format!("the role {role}"), role.0.saturating_add(1))?,
                None => drop(cluster.vm(name)?),
            }
        }
        Ok(vms)
    }
}

fn lacks_stopped_clocks(scenario: FaultScenario, profile: &SystemProfile) -> bool {
    scenario == FaultScenario::PauseIsolated && profile.pause_stops_clocks == Some(false)
}

/// Why a scenario cannot run, if so.
fn obstacle(
    scenario: FaultScenario,
    plans: &[FaultPlan],
    profile: &SystemProfile,
    is_durable: bool,
) -> Option<SearchWarning> {
    let because = |why: &str, hint: &str| {
        let message = format!("scenario {scenario} did not run, because {why}");
        Some(SearchWarning::new(SearchWarningKind::NotCovered, message, hint))
    };
    if scenario.needs_durable_disks() && !is_durable {
        return because("the disks are not durable", "add --durable");
    }
    if lacks_stopped_clocks(scenario, profile) {
        return because("clocks run on in a paused VM", "use --backend qemu");
    }
    if plans.is_empty() {
        return because(
            "the server hardly ever flushes a durable disk",
            "check where and when it syncs its data, or choose other scenarios with --scenarios",
        );
    }
    let mut kinds = plans.iter().flat_map(FaultPlan::steps).map(|step| step.fault.kind());
    let missing = kinds.find(|kind| *kind != PlanKind::Run && !profile.kinds.contains(kind))?;
    because(
        &format!("`{missing}` faults do not work with these VMs"),
        "`fleetbox doctor` shows what this host supports; choose other scenarios with --scenarios",
    )
}
