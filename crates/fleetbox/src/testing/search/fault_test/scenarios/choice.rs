//! Chooses the *scenarios* (built-in fault plans) that a test runs, and handles the scenarios that it cannot run.
//!
//! An *obstacle* is a reason why a scenario cannot run, such as too few members, or no *durable* disks, which lose
//! unflushed writes in a power cut. By default, a test just runs the scenarios that fit. If the user has chosen a
//! scenario explicitly, an obstacle is an error or makes the test inconclusive.
//!
//! There is one exception, for compatibility. A program that was written for an earlier release may choose
//! [`FaultScenario::all`], and so get newer scenarios that it knows nothing about and cannot filter out. Those
//! scenarios are *optional*: each runs if it fits the test, and is otherwise only listed as not tested.

use std::collections::BTreeSet;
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

/// The scenarios that release 3873237e added, together with *steps*, the user's commands that a plan can run. Release
/// e3c95275 does not know them.
const ADDED_WITH_STEPS: [FaultScenario; 7] = [
    FaultScenario::StepPartition,
    FaultScenario::StepRolling,
    FaultScenario::LaggingFollower,
    FaultScenario::RepeatedKills,
    FaultScenario::KillInRecovery,
    FaultScenario::SlowDisk,
    FaultScenario::PacketLoss,
];
/// Without measurements, [`FaultTest::plans_of`] assumes this many equal flushes, which is enough for `cut-at-flush`.
const ASSUMED_FLUSHES: usize = 100;

impl FaultTest {
    /// Returns the plans of a scenario, which you can print, change and pass to [`FaultTest::plan`].
    ///
    /// A test measures the system before it makes its plans. This method assumes instead that a fault lasts
    /// `fault_length`, that servers start at once, that every member answers reads, and that all flushes are alike. The
    /// plans name roles if the test has a [leader command](FaultTest::leader).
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
        let members: Vec<String> = members.into_iter().map(Into::into).collect();
        reject_duplicate_members(&members)?;
        if let Some(obstacle) = self.obstacle_in_settings(scenario, members.len()) {
            return Err(obstacle.to_error(scenario));
        }

        // Make up the measurements that a test takes before its first plan (the *baseline*).
        let mut profile = SystemProfile {
            members,
            leader: self.leader.as_ref().map(|_| ClientCommand::Leader),
            ..SystemProfile::default()
        };
        for pattern in &self.damage {
            profile.storage.targets.push(DamageTarget { pattern: pattern.clone(), files: 1 });
        }
        profile.storage.damage_kinds = self.chosen_damage_kinds();
        profile.storage.flush_sizes_kib = vec![0; ASSUMED_FLUSHES];

        scenario.plans(&PlanMaker { fault_length, ..PlanMaker::new(self, &profile) })
    }

    /// Returns the kinds of damage that the user has chosen, or else all kinds.
    pub(in crate::testing::search::fault_test) fn chosen_damage_kinds(&self) -> Vec<DamageKind> {
        self.damage_kinds.clone().unwrap_or_else(|| DamageKind::all().collect())
    }

    /// Whether the scenario is among the chosen or default ones. An obstacle may still keep it from running.
    pub(in crate::testing::search::fault_test) fn includes(&self, scenario: FaultScenario) -> bool {
        self.scenarios.as_ref().is_none_or(|chosen| chosen.contains(&scenario))
    }

    /// Whether this scenario may be among the chosen ones only because [`FaultScenario::all`] returns it.
    fn is_optional(&self, scenario: FaultScenario) -> bool {
        let Some(chosen) = &self.scenarios else { return false };

        // A program for an earlier release cannot name this scenario in a filter, so it may come along with any subset
        // of `all`. Only a test that has chosen nothing else is known to want it.
        if scenario == FaultScenario::LeaderLast {
            return chosen.len() > 1;
        }

        // A program that defines a step, or that picks only some of the added scenarios, evidently knows about them.
        let has_all_added = ADDED_WITH_STEPS.iter().all(|added| chosen.contains(added));
        let may_predate_them = self.load.steps.is_empty() && has_all_added;
        may_predate_them && ADDED_WITH_STEPS.contains(&scenario)
    }

    /// Fails if the test's settings or its number of members rule out a scenario that the user has chosen. Before the
    /// VMs exist, `member_count` is `usize::MAX`.
    pub(in crate::testing::search::fault_test) fn validate_scenarios(
        &self,
        member_count: usize,
    ) -> Result<()> {
        // The user's own plan replaces all scenarios.
        if self.settings.plan.is_some() {
            return Ok(());
        }
        for &scenario in self.scenarios.iter().flatten() {
            if !self.is_optional(scenario)
                && let Some(obstacle) = self.obstacle_in_settings(scenario, member_count)
            {
                return Err(obstacle.to_error(scenario));
            }
        }
        Ok(())
    }

    /// Returns the plans of all scenarios that can run, and adds the other scenarios to the report.
    pub(in crate::testing::search::fault_test) fn scenario_plans(
        &self,
        maker: &PlanMaker,
        profile: &SystemProfile,
        report: &mut SearchReport,
    ) -> Result<Vec<NamedPlan>> {
        let mut named_plans = Vec::new();
        let scenarios = self.scenarios.clone().unwrap_or_else(|| FaultScenario::all().collect());
        for scenario in scenarios {
            let obstacle = self
                .obstacle_in_settings(scenario, maker.members.len())
                .or_else(|| obstacle_in_vms(scenario, profile));
            if let Some(obstacle) = obstacle {
                // The default is defined as the scenarios that fit, so only an explicit choice is reported.
                if self.scenarios.is_some() {
                    self.report_left_out(scenario, &obstacle, report);
                }
                continue;
            }

            // The scenario fits the test, so an obstacle in its plans is reported even if it is only a default.
            let plans = scenario.plans(maker)?;
            if let Some(obstacle) = obstacle_in_plans(&plans, profile) {
                self.report_left_out(scenario, &obstacle, report);
                continue;
            }

            // The plans are only numbered if they differ.
            let are_identical = plans.iter().all(|plan| *plan == plans[0]);
            for (number, plan) in (1..).zip(&plans) {
                let origin = if are_identical {
                    format!("scenario {scenario}")
                } else {
                    format!("scenario {scenario}, run {number} of {}", plans.len())
                };
                named_plans.push(NamedPlan {
                    origin,
                    scenario: Some(scenario.as_str()),
                    plan: plan.clone(),
                });
            }
        }
        Ok(named_plans)
    }

    /// Reports a scenario that cannot run: as not tested if it is optional, as an inconclusive result if the user has
    /// asked for it, and otherwise as a warning.
    fn report_left_out(
        &self,
        scenario: FaultScenario,
        obstacle: &ScenarioObstacle,
        report: &mut SearchReport,
    ) {
        let message = format!("scenario {scenario} did not run, because {}", obstacle.reason);
        if self.is_optional(scenario) {
            report.coverage.not_tested.insert(format!("{message}; {}", obstacle.hint));
            return;
        }

        // Naming files to damage amounts to asking for the damage scenarios.
        let is_requested = self.scenarios.is_some() || scenario.needs(ScenarioNeed::Damage);
        let warning = SearchWarning::new(SearchWarningKind::NotCovered, message, obstacle.hint);
        if is_requested {
            report.inconclusive.push(warning);
        } else {
            report.warnings.push(warning);
        }
    }

    /// Returns an obstacle that follows from the test's settings and its number of members.
    fn obstacle_in_settings(
        &self,
        scenario: FaultScenario,
        member_count: usize,
    ) -> Option<ScenarioObstacle> {
        if scenario.needs(ScenarioNeed::Steps) && self.load.steps.is_empty() {
            return Some(ScenarioObstacle::new(
                "it has no step to run",
                "define one with --step NAME=COMMAND",
            ));
        }
        if scenario.needs(ScenarioNeed::Damage) && self.damage.is_empty() {
            return Some(ScenarioObstacle::new(
                "there are no files to damage",
                "name them with --damage",
            ));
        }
        let members_min = scenario.row().members_min;
        if member_count < members_min {
            let reason = format!("it needs {members_min} members, but the test has {member_count}");
            return Some(ScenarioObstacle::new(&reason, "use more VMs"));
        }
        None
    }
}

/// Why a scenario cannot run.
struct ScenarioObstacle {
    /// Completes the sentence "the scenario cannot run, because ...".
    reason: String,
    hint: &'static str,
}

impl ScenarioObstacle {
    fn new(reason: &str, hint: &'static str) -> Self {
        Self { reason: reason.to_owned(), hint }
    }

    fn to_error(&self, scenario: FaultScenario) -> Error {
        let message = format!("scenario {scenario} cannot run, because {}", self.reason);
        Error::refused(message, self.hint)
    }
}

fn reject_duplicate_members(members: &[String]) -> Result<()> {
    let mut seen = BTreeSet::new();
    for name in members {
        if !seen.insert(name) {
            let message = format!("the member {name:?} is listed twice");
            return Err(Error::refused(message, "give each member its own name"));
        }
    }
    Ok(())
}

/// Returns an obstacle that the baseline has found in the VMs.
fn obstacle_in_vms(scenario: FaultScenario, profile: &SystemProfile) -> Option<ScenarioObstacle> {
    match scenario.row().need? {
        ScenarioNeed::DurableDisks if !profile.has_durable_disks() => {
            Some(ScenarioObstacle::new("the disks are not durable", "add --durable"))
        }
        ScenarioNeed::StoppedClocks if profile.pause_stops_clocks == Some(false) => {
            Some(ScenarioObstacle::new("clocks run on in a paused VM", "use --backend qemu"))
        }
        _ => None,
    }
}

/// Returns an obstacle that only shows once a scenario's plans have been built.
fn obstacle_in_plans(plans: &[FaultPlan], profile: &SystemProfile) -> Option<ScenarioObstacle> {
    // `cut-at-flush` builds no plans if the baseline has seen too few flushes.
    if plans.is_empty() {
        return Some(ScenarioObstacle::new(
            "the server hardly ever flushes a durable disk",
            "check where and when it syncs its data, or choose other scenarios with --scenarios",
        ));
    }

    // A `run` step needs no support from the VMs, so the profile never lists it.
    let mut kinds = plans.iter().flat_map(FaultPlan::steps).map(|step| step.fault.kind());
    let unsupported = kinds.find(|kind| *kind != PlanKind::Run && !profile.kinds.contains(kind))?;
    Some(ScenarioObstacle::new(
        &format!("`{unsupported}` faults do not work with these VMs"),
        "`fleetbox doctor` shows what this host supports; choose other scenarios with --scenarios",
    ))
}
