//! Chooses the scenarios that a test runs, and refuses or reports those that it cannot run.
//!
//! A chosen scenario that cannot run is normally an error, or makes the test inconclusive. But a program for an earlier release
//! gets scenarios from [`FaultScenario::all`] that it can neither name in a filter nor give a step. These are *optional*: each
//! runs if it fits the test, and is otherwise listed as not tested.

use std::time::Duration;

use super::{FaultScenario, PlanMaker, ScenarioNeed};
use crate::api::cluster::{FaultPlan, PlanKind};
use crate::api::vm::damage::DamageKind;
use crate::base::error::{Error, Result};
use crate::base::timeouts;
use crate::testing::search::explore::NamedPlan;
use crate::testing::search::fault_test::FaultTest;
use crate::testing::search::fault_test::clients::ClientCommand;
use crate::testing::search::fault_test::profile::SystemProfile;
use crate::testing::search::fault_test::storage::DamageTarget;
use crate::testing::search::{SearchReport, SearchWarning, SearchWarningKind};

/// The scenarios that release 3873237e has added to those of e3c95275.
const ADDED_WITH_STEPS: [FaultScenario; 7] = [
    FaultScenario::StepPartition,
    FaultScenario::StepRolling,
    FaultScenario::LaggingFollower,
    FaultScenario::RepeatedKills,
    FaultScenario::KillInRecovery,
    FaultScenario::SlowDisk,
    FaultScenario::PacketLoss,
];

impl FaultTest {
    /// Returns the plans of a scenario, which you can print, change and pass to [`FaultTest::plan`].
    ///
    /// A test measures the system before it makes its plans. These ones assume instead that a fault lasts `fault_length`,
    /// that servers start at once, that every member answers reads, and that all flushes are alike. They name roles if the
    /// test has a [leader command](FaultTest::leader).
    ///
    /// # Errors
    /// [`ErrorKind::InvalidSpec`](crate::ErrorKind::InvalidSpec) if the scenario needs more members, a step or files to
    /// damage, if a member is listed twice, or if `fault_length` is less than a second or more than a week.
    pub fn plans_of(
        &self,
        scenario: FaultScenario,
        members: impl IntoIterator<Item: Into<String>>,
        fault_length: Duration,
    ) -> Result<Vec<FaultPlan>> {
        if !(Duration::from_secs(1)..=timeouts::FAULT_PLAN_SPAN_MAX).contains(&fault_length) {
            return Err(Error::refused("the fault length is out of range", "use 1s to a week"));
        }
        let mut profile = SystemProfile {
            members: members.into_iter().map(Into::into).collect(),
            leader: self.leader.as_ref().map(|_| ClientCommand::Leader),
            ..SystemProfile::default()
        };
        let mut seen = std::collections::BTreeSet::new();
        if let Some(name) = profile.members.iter().find(|name| !seen.insert(*name)) {
            let message = format!("the member {name:?} is listed twice");
            return Err(Error::refused(message, "give each member its own name"));
        }
        if let Some(lack) = self.obstacle_in_settings(scenario, profile.members.len()) {
            return Err(lack.to_error(scenario));
        }
        let target = |pattern: &String| DamageTarget { pattern: pattern.clone(), files: 1 };
        profile.storage.targets = self.damage.iter().map(target).collect();
        profile.storage.damage_kinds = self.chosen_damage_kinds();
        profile.storage.flush_sizes_kib = vec![0; 100];
        scenario.plans(&PlanMaker { fault_length, ..PlanMaker::new(self, &profile) })
    }

    pub(in crate::testing::search::fault_test) fn chosen_damage_kinds(&self) -> Vec<DamageKind> {
        self.damage_kinds.clone().unwrap_or_else(|| DamageKind::all().collect())
    }

    /// Whether the test runs this scenario if it fits.
    pub(in crate::testing::search::fault_test) fn includes(&self, scenario: FaultScenario) -> bool {
        self.scenarios.as_ref().is_none_or(|chosen| chosen.contains(&scenario))
    }

    /// Whether the test may only have this scenario because `all` returns it.
    fn is_optional(&self, scenario: FaultScenario) -> bool {
        let Some(chosen) = &self.scenarios else { return false };
        // A released program cannot filter this one out, so only a test that has nothing else is known to want it.
        if scenario == FaultScenario::LeaderLast {
            return chosen.len() > 1;
        }
        // A program that defines a step, or that picks some of these scenarios, knows about them.
        let is_unaware = self.load.steps.is_empty()
            && ADDED_WITH_STEPS.iter().all(|added| chosen.contains(added));
        is_unaware && ADDED_WITH_STEPS.contains(&scenario)
    }

    /// Refuses a chosen scenario that the test's own settings rule out. Before the VMs start, `members` is `usize::MAX`.
    pub(in crate::testing::search::fault_test) fn validate_scenarios(
        &self,
        members: usize,
    ) -> Result<()> {
        let chosen = self.scenarios.iter().flatten().filter(|_| self.settings.plan.is_none());
        for scenario in chosen.copied().filter(|it| !self.is_optional(*it)) {
            if let Some(lack) = self.obstacle_in_settings(scenario, members) {
                return Err(lack.to_error(scenario));
            }
        }
        Ok(())
    }

    /// Returns the plans of all scenarios that can run, and adds the others to the report.
    pub(in crate::testing::search::fault_test) fn scenario_plans(
        &self,
        maker: &PlanMaker,
        profile: &SystemProfile,
        report: &mut SearchReport,
    ) -> Result<Vec<NamedPlan>> {
        let mut named = Vec::new();
        let chosen = self.scenarios.clone().unwrap_or_else(|| FaultScenario::all().collect());
        for scenario in chosen {
            let lack = self.obstacle_in_settings(scenario, maker.members.len());
            if let Some(lack) = lack.or_else(|| obstacle_in_vms(scenario, profile)) {
                // The default is only the scenarios that fit.
                if self.scenarios.is_some() {
                    self.report_left_out(scenario, &lack, report);
                }
                continue;
            }
            let plans = scenario.plans(maker)?;
            if let Some(lack) = obstacle_in_plans(&plans, profile) {
                self.report_left_out(scenario, &lack, report);
                continue;
            }
            let are_alike = plans.iter().all(|plan| *plan == plans[0]);
            for (number, plan) in (1..).zip(&plans) {
                let mut origin = format!("scenario {scenario}");
                if !are_alike {
                    origin = format!("{origin}, run {number} of {}", plans.len());
                }
                let scenario = Some(scenario.as_str());
                named.push(NamedPlan { origin, scenario, plan: plan.clone() });
            }
        }
        Ok(named)
    }

    fn report_left_out(
        &self,
        scenario: FaultScenario,
        lack: &ScenarioObstacle,
        report: &mut SearchReport,
    ) {
        let message = format!("scenario {scenario} did not run, because {}", lack.reason);
        if self.is_optional(scenario) {
            report.coverage.not_tested.insert(format!("{message}; {}", lack.hint));
            return;
        }
        let is_requested = self.scenarios.is_some() || scenario.needs(ScenarioNeed::Damage);
        let list = if is_requested { &mut report.inconclusive } else { &mut report.warnings };
        list.push(SearchWarning::new(SearchWarningKind::NotCovered, message, lack.hint));
    }

    fn obstacle_in_settings(
        &self,
        scenario: FaultScenario,
        members: usize,
    ) -> Option<ScenarioObstacle> {
        let row = scenario.row();
        match row.need {
            Some(ScenarioNeed::Steps) if self.load.steps.is_empty() => {
                lack("it has no step to run", "define one with --step NAME=COMMAND")
            }
            Some(ScenarioNeed::Damage) if self.damage.is_empty() => {
                lack("there are no files to damage", "name them with --damage")
            }
            _ if members < row.members_min => {
                let why =
                    format!("it needs {} members, but the test has {members}", row.members_min);
                lack(&why, "use more VMs")
            }
            _ => None,
        }
    }
}

/// Why a scenario cannot run.
struct ScenarioObstacle {
    reason: String,
    hint: &'static str,
}

impl ScenarioObstacle {
    fn to_error(&self, scenario: FaultScenario) -> Error {
        Error::refused(
            format!("scenario {scenario} cannot run, because {}", self.reason),
            self.hint,
        )
    }
}

#[expect(clippy::unnecessary_wraps, reason = "every caller returns an option")]
fn lack(why: &str, hint: &'static str) -> Option<ScenarioObstacle> {
    Some(ScenarioObstacle { reason: why.to_owned(), hint })
}

fn obstacle_in_vms(scenario: FaultScenario, profile: &SystemProfile) -> Option<ScenarioObstacle> {
    match scenario.row().need? {
        ScenarioNeed::DurableDisks if !profile.has_durable_disks() => {
            lack("the disks are not durable", "add --durable")
        }
        ScenarioNeed::StoppedClocks if profile.pause_stops_clocks == Some(false) => {
            lack("clocks run on in a paused VM", "use --backend qemu")
        }
        _ => None,
    }
}

fn obstacle_in_plans(plans: &[FaultPlan], profile: &SystemProfile) -> Option<ScenarioObstacle> {
    if plans.is_empty() {
        return lack(
            "the server hardly ever flushes a durable disk",
            "check where and when it syncs its data, or choose other scenarios with --scenarios",
        );
    }
    let mut kinds = plans.iter().flat_map(FaultPlan::steps).map(|step| step.fault.kind());
    let missing = kinds.find(|kind| *kind != PlanKind::Run && !profile.kinds.contains(kind))?;
    lack(
        &format!("`{missing}` faults do not work with these VMs"),
        "`fleetbox doctor` shows what this host supports; choose other scenarios with --scenarios",
    )
}
