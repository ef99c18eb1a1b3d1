//! Keeps programs working that pass [`FaultScenario::all`] to a test, and were written when it returned fewer scenarios.
//!
//! A chosen scenario that cannot run is normally an error. But a program for release e3c95275 gets seven further scenarios
//! from `all`, which it can neither name in a filter nor give a step. These are *optional*: each runs if it fits the test.
//! Otherwise the report lists it as not tested.

use super::{FaultScenario, FaultTest};

/// The scenarios that release e3c95275 lacks.
const LATER_SCENARIOS: [FaultScenario; 7] = [
    FaultScenario::StepPartition,
    FaultScenario::StepRolling,
    FaultScenario::LaggingFollower,
    FaultScenario::RepeatedKills,
    FaultScenario::KillInRecovery,
    FaultScenario::SlowDisk,
    FaultScenario::PacketLoss,
];

impl FaultTest {
    /// Whether the test only has this scenario because `all` returns it.
    pub(super) fn is_optional(&self, scenario: FaultScenario) -> bool {
        let Some(chosen) = &self.scenarios else { return false };
        // A program that defines a step, or that picks some of these scenarios, knows about them.
        let is_unaware = self.load.steps.is_empty()
            && LATER_SCENARIOS.iter().all(|later| chosen.contains(later));
        is_unaware && LATER_SCENARIOS.contains(&scenario)
    }

    /// Returns a line for the report's list of what was not tested, if the test lacks something that the scenario needs.
    pub(super) fn unmet_need(&self, scenario: FaultScenario, members: usize) -> Option<String> {
        if scenario.needs_steps() && self.load.steps.is_empty() {
            Some(format!("scenario {scenario}, which needs --step"))
        } else if members < scenario.members_min() {
            Some(format!("scenario {scenario}, which needs {} members", scenario.members_min()))
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn test_of(scenarios: impl IntoIterator<Item = FaultScenario>) -> FaultTest {
        FaultTest::new("add", "list").start("serve").scenarios(scenarios)
    }

    #[test]
    fn all_scenarios_are_accepted_without_a_step() {
        let test = test_of(FaultScenario::all()).damage("data");
        test.validate().unwrap();
        let optional = FaultScenario::all().filter(|scenario| test.is_optional(*scenario));
        assert_eq!(optional.count(), LATER_SCENARIOS.len());
    }

    #[test]
    fn a_test_with_a_step_must_run_all_of_its_scenarios() {
        let test = test_of(FaultScenario::all()).damage("data").step("compact", "compact");
        test.validate().unwrap();
        assert!(!FaultScenario::all().any(|scenario| test.is_optional(scenario)));
    }

    #[test]
    fn a_step_scenario_that_was_picked_by_name_needs_a_step() {
        let test = test_of([FaultScenario::KillLeader, FaultScenario::StepRolling]);
        let error = test.validate().unwrap_err();
        assert_eq!(error.message(), "scenario step-rolling has no step to run");
    }
}
