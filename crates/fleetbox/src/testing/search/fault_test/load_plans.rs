//! The plans of the scenarios that strain recovery and catching up, or run the user's steps.

use std::time::Duration;

use super::load::UserStep;
use crate::api::cluster::{PlanKind, PlanStep, PlannedFault};
use crate::base::splitmix;
use crate::model::impairment::Impairment;

/// A follower's kill of this length lasts until it has missed many writes. The limit does not follow the measured failover,
/// which varies, because a finding's plan must mean the same in a later test.
pub(super) const LAGGING_KILL_MIN: Duration = Duration::from_secs(20);
const MOMENT: Duration = Duration::from_secs(1);
const KILLS: usize = 6;
/// A disk allows no longer delay.
const FLUSH_DELAY_MAX: Duration = Duration::from_secs(10);

pub(super) struct LoadPlans<'a> {
    pub members: &'a [String],
    /// The roles if the leader is known, and otherwise the members.
    pub cast: &'a [String],
    /// Only the leader answers reads, but another member can take its place.
    pub hides_followers: bool,
    /// Long enough for a failover.
    pub length: Duration,
    pub start_time: Duration,
    pub steps: &'a [UserStep],
}

/// Builds a plan in which each step follows the previous ones.
#[derive(Default)]
struct StepSequence(Vec<PlanStep>);

impl StepSequence {
    fn end(&self) -> Duration {
        self.0.iter().map(PlanStep::end).max().unwrap_or_default()
    }

    fn then(&mut self, gap: Duration, length: Duration, fault: PlannedFault) {
        let at = if self.0.is_empty() { Duration::ZERO } else { self.end() + gap };
        self.0.push(PlanStep::new(at, length, fault));
    }
}

fn kill(vm: &str) -> PlannedFault {
    PlannedFault::Kill { vm: vm.to_owned() }
}

fn isolate(vm: &str) -> PlannedFault {
    PlannedFault::Isolate { vm: vm.to_owned() }
}

fn run(vm: &str, step: &UserStep) -> PlannedFault {
    PlannedFault::Run { vm: vm.to_owned(), name: step.name.clone() }
}

impl LoadPlans<'_> {
    /// A restarted member gets this long before another one goes down.
    fn rest(&self) -> Duration {
        Duration::from_secs(self.start_time.as_secs()).max(self.length / 2)
    }

    /// One plan for each step, any of which may be the compaction. Without steps, the load has to cause it.
    pub(super) fn lagging_follower(&self) -> Vec<Vec<PlanStep>> {
        let plan_with = |step: Option<&UserStep>| {
            let mut plan = StepSequence::default();
            let outage = LAGGING_KILL_MIN.max(self.length * 3);
            plan.then(Duration::ZERO, outage, kill(&self.cast[1]));
            plan.0.extend(
                step.map(|step| PlanStep::new(self.length * 2, MOMENT, run(&self.cast[0], step))),
            );
            self.favour_first_follower(plan)
        };
        if self.steps.is_empty() {
            vec![plan_with(None)]
        } else {
            self.steps.iter().map(Some).map(plan_with).collect()
        }
    }

    /// Many systems only show a follower's data once it leads. So others fall behind it, and then the leader is cut off.
    fn favour_first_follower(&self, mut plan: StepSequence) -> Vec<PlanStep> {
        let at = plan.end() + self.rest();
        let behind = &self.cast[self.cast.len() / 2 + 1..];
        plan.0.extend(
            behind.iter().map(|vm| PlanStep::new(at, self.length / 2 + MOMENT / 10, isolate(vm))),
        );
        plan.0.push(PlanStep::new(at + self.length / 2, self.length, isolate(&self.cast[0])));
        plan.0
    }

    fn needs_handover(&self) -> bool {
        self.hides_followers && self.members.len() > 2
    }

    fn then_read_a_follower(&self, plan: StepSequence) -> Vec<PlanStep> {
        if self.needs_handover() { self.favour_first_follower(plan) } else { plan.0 }
    }

    /// Makes the last member lead, whichever leads now. Half of the others fall behind, and then the other half is cut off.
    fn favour_last_member(&self, mut plan: StepSequence) -> Vec<PlanStep> {
        let minority = (self.members.len() - 1) / 2;
        let mut at = plan.end() + self.rest();
        for group in self.members.chunks(minority).take(2) {
            // The overlap keeps the first group from catching up.
            let length = self.length + MOMENT / 10;
            plan.0.extend(group.iter().map(|vm| PlanStep::new(at, length, isolate(vm))));
            at += self.length;
        }
        plan.0
    }

    pub(super) fn repeated_kills(&self) -> Vec<PlanStep> {
        let mut plan = StepSequence::default();
        for vm in self.cast.iter().cycle().take(KILLS) {
            plan.then(self.rest(), MOMENT, kill(vm));
        }
        self.then_read_a_follower(plan)
    }

    /// This names a member, because a role would only be resolved after the recovery.
    pub(super) fn kill_in_recovery(&self) -> Vec<PlanStep> {
        let vm = &self.members[self.members.len() - 1];
        let mut plan = StepSequence::default();
        plan.then(Duration::ZERO, self.length, kill(vm));
        for sixteenths in [0, 1, 3, 8] {
            plan.then(
                Duration::from_millis(self.rest().as_millis() as u64 * sixteenths / 16),
                MOMENT,
                kill(vm),
            );
        }
        if self.needs_handover() { self.favour_last_member(plan) } else { plan.0 }
    }

    /// The delays are below, near and above the time after which the system gives up on a leader.
    pub(super) fn slow_disk(&self) -> Vec<PlanStep> {
        let mut plan = StepSequence::default();
        for by in [self.length / 20, self.length / 4, self.length] {
            plan.then(
                MOMENT,
                self.length,
                PlannedFault::SlowFlush { vm: self.cast[0].clone(), by: by.min(FLUSH_DELAY_MAX) },
            );
        }
        self.then_read_a_follower(plan)
    }

    pub(super) fn packet_loss(&self) -> Vec<PlanStep> {
        let mut plan = StepSequence::default();
        for loss in [0.2, 0.5] {
            let impairment = Impairment { loss, ..Impairment::default() };
            plan.then(
                MOMENT,
                self.length,
                PlannedFault::Link { vm: self.cast[0].clone(), peer: None, impairment, seed: None },
            );
        }
        self.then_read_a_follower(plan)
    }

    /// The leader runs each step once without a follower, and once without all of them.
    pub(super) fn step_partition(&self) -> Vec<Vec<PlanStep>> {
        let mut plans = Vec::new();
        for step in self.steps {
            for vm in [&self.cast[1], &self.cast[0]] {
                // Both end together, so that a command which waits for the healing gets it.
                let steps = vec![
                    PlanStep::new(Duration::ZERO, self.length * 2, isolate(vm)),
                    PlanStep::new(
                        MOMENT / 2,
                        (self.length * 2).saturating_sub(MOMENT / 2),
                        run(&self.cast[0], step),
                    ),
                ];
                plans.push(self.favour_first_follower(StepSequence(steps)));
            }
        }
        plans
    }

    pub(super) fn step_rolling(&self) -> Vec<Vec<PlanStep>> {
        let plan_with = |step| {
            let mut plan = StepSequence::default();
            for vm in self.members.iter().rev() {
                plan.then(self.rest(), MOMENT, run(vm, step));
                plan.then(Duration::ZERO, MOMENT, kill(vm));
            }
            plan.0
        };
        self.steps.iter().map(plan_with).collect()
    }

    /// One of the user's steps, somewhere among these faults. It comes before its member loses power or is paused.
    pub(super) fn random_step(&self, seed: u64, faults: &[PlanStep]) -> Option<PlanStep> {
        let draw = |index, count: usize| (splitmix::after(seed, index) as usize).checked_rem(count);
        let step = &self.steps[draw(3, self.steps.len())?];
        let vm = &self.members[draw(4, self.members.len())?];
        let span = faults.iter().map(PlanStep::end).max().unwrap_or_default();
        let stops_vm = |it: &&PlanStep| {
            (it.fault.kind().cuts_power() || it.fault.kind() == PlanKind::Pause)
                && it.fault.members().contains(&vm.as_str())
        };
        let latest = faults.iter().find(stops_vm).map_or(span, |it| it.at);
        let at = draw(5, latest.as_millis() as usize)
            .map_or(span, |ms| Duration::from_millis(ms as u64));
        Some(PlanStep::new(at, MOMENT, run(vm, step)))
    }
}
