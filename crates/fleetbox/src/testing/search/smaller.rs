//! Generates the candidates for shrinking a failing fault plan: plans that are slightly smaller than the original.
//!
//! A smaller plan that still fails is easier to understand and quicker to repeat. `explore` runs the candidates in
//! order, and starts again from the first one that fails. Nothing here runs a plan.

use std::time::Duration;

use crate::api::cluster::{EndCondition, FaultPlan, PlanStep, PlannedFault};
use crate::testing::shrink::without_runs;

/// A shorter time is not halved any further.
const TIME_MIN: Duration = Duration::from_millis(500);

/// Returns the valid candidates, lazily and with the biggest reductions first. Plans with fewer steps come first. Each
/// later candidate simplifies a single step.
pub(super) fn smaller_plans(plan: &FaultPlan) -> Box<dyn Iterator<Item = FaultPlan> + '_> {
    let steps = plan.steps();
    // `without_runs` removes consecutive steps: each half, each quarter, and so on down to single steps.
    let candidates = without_runs(steps.to_vec())
        .chain(replace_each_step(steps, with_simpler_cut))
        .chain(replace_each_step(steps, with_fewer_members))
        .chain(replace_each_step(steps, with_shorter_times));

    // A change can make a plan invalid, for example by removing a fault's only member.
    let non_empty = candidates.filter(|steps| !steps.is_empty());
    Box::new(non_empty.filter_map(|steps| FaultPlan::of(steps).ok()))
}

/// For each step and each of its variants, returns a copy of `steps` with that one step replaced.
fn replace_each_step(
    steps: &[PlanStep],
    variants_of: fn(&PlanStep) -> Vec<PlanStep>,
) -> impl Iterator<Item = Vec<PlanStep>> {
    steps.iter().enumerate().flat_map(move |(index, step)| {
        variants_of(step).into_iter().map(move |variant| {
            let mut changed = steps.to_vec();
            changed[index] = variant;
            changed
        })
    })
}

/// For a power cut that is aimed at a flush or an acknowledgement, returns the cut without *torn* writes (unflushed
/// blocks that survive), and the cut at an earlier flush. Any other step has no such variants.
fn with_simpler_cut(step: &PlanStep) -> Vec<PlanStep> {
    let mut without_torn_writes = step.clone();
    if let PlannedFault::CutAtFlush { torn, .. } | PlannedFault::CutAfterAck { torn, .. } =
        &mut without_torn_writes.fault
    {
        *torn = None;
    }

    let mut at_earlier_flush = step.clone();
    if let PlannedFault::CutAtFlush { nth, .. } = &mut at_earlier_flush.fault {
        *nth = nth.div_ceil(2);
    }

    [without_torn_writes, at_earlier_flush].into_iter().filter(|variant| variant != step).collect()
}

/// Returns the step without each of its members in turn, if its fault takes a list of members.
fn with_fewer_members(step: &PlanStep) -> Vec<PlanStep> {
    step.fault.members().into_iter().filter_map(|member| without_member(step, member)).collect()
}

fn without_member(step: &PlanStep, member: &str) -> Option<PlanStep> {
    let mut step = step.clone();
    match &mut step.fault {
        PlannedFault::Blackout { vms }
        | PlannedFault::CutAtFlush { vms, .. }
        | PlannedFault::CutAfterAck { vms, .. } => vms.retain(|vm| vm != member),
        PlannedFault::Partition { groups } => {
            for group in &mut *groups {
                group.retain(|vm| vm != member);
            }
            groups.retain(|group| !group.is_empty());
        }
        _ => return None,
    }
    Some(step)
}

/// Returns the step with an earlier start, and then with an earlier end.
fn with_shorter_times(step: &PlanStep) -> Vec<PlanStep> {
    let mut variants = Vec::new();
    if !step.at.is_zero() {
        variants.push(PlanStep { at: Duration::ZERO, ..step.clone() });
    }
    if let Some(at) = halve(step.at) {
        variants.push(PlanStep { at, ..step.clone() });
    }

    // A fault that waits for a number of writes would last just as long with a shorter planned duration, so its number
    // of writes is halved instead.
    if let Some(EndCondition::Writes { count: count @ 1.., at_most, slows_clients }) = step.until {
        let fewer_writes = EndCondition::Writes { count: count / 2, at_most, slows_clients };
        variants.push(step.clone().until(fewer_writes));
    } else if let Some(length) = halve(step.length) {
        variants.push(PlanStep { length, ..step.clone() });
    }
    variants
}

/// Halves a time, rounded down to whole milliseconds. Returns `None` if it is already short.
fn halve(time: Duration) -> Option<Duration> {
    if time < TIME_MIN {
        return None;
    }
    Some(Duration::from_millis(time.as_millis() as u64 / 2))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_aimed_cut_shrinks_but_keeps_its_anchor() {
        let mut plan: FaultPlan =
            "0s +0.1s cut-at-flush a b --nth 7 --from-kib 16 --torn 3".parse().unwrap();
        while let Some(next) = { smaller_plans(&plan).next() } {
            plan = next;
        }
        assert_eq!(plan, "0s +0.1s cut-at-flush b --nth 1 --from-kib 16".parse().unwrap());
    }

    #[test]
    fn steps_members_and_times_shrink() {
        let mut plan: FaultPlan = "1s +1s torn-cut a --seed 3\n3s +1s slow-flush b --by=1s\n8s +16s blackout a,b c\n30s +1s isolate b".parse().unwrap();
        assert_eq!(plan.to_string().parse::<FaultPlan>().unwrap(), plan);
        let harms = |step: &PlanStep| {
            step.length.as_secs() >= 3
                && ["a", "c"].iter().all(|vm| step.fault.members().contains(vm))
        };
        while let Some(next) = { smaller_plans(&plan).find(|plan| plan.steps().iter().any(harms)) }
        {
            plan = next;
        }
        assert_eq!(plan.to_string(), "# fleetbox fault plan\n0.000s +4.000s blackout a c\n");
    }
}
