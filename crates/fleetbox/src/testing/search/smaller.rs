//! Owns the plans that are a little smaller than a given one. It must not run them.

use std::time::Duration;

use crate::api::cluster::{EndCondition, FaultPlan, PlanStep, PlannedFault};
use crate::testing::shrink::without_runs;

/// Shorter times are not halved.
const TIME_MIN: Duration = Duration::from_millis(500);

/// First those with fewer steps, then with simpler cuts, then with fewer members, then with shorter times.
pub(super) fn smaller_plans(plan: &FaultPlan) -> Box<dyn Iterator<Item = FaultPlan> + '_> {
    let steps = plan.steps();
    let changed = move |change: fn(&PlanStep) -> Vec<PlanStep>| {
        (0..steps.len()).flat_map(move |at| {
            change(&steps[at])
                .into_iter()
                .map(move |step| [&steps[..at], &[step], &steps[at + 1..]].concat())
        })
    };
    let all = without_runs(steps.to_vec())
        .chain(changed(with_simpler_cut))
        .chain(changed(with_fewer_members))
        .chain(changed(with_shorter_times));
    Box::new(all.filter(|steps| !steps.is_empty()).filter_map(|steps| FaultPlan::of(steps).ok()))
}

/// An aimed cut without torn writes, or at an earlier flush.
fn with_simpler_cut(step: &PlanStep) -> Vec<PlanStep> {
    let mut untorn = step.clone();
    if let PlannedFault::CutAtFlush { torn, .. } | PlannedFault::CutAfterAck { torn, .. } =
        &mut untorn.fault
    {
        *torn = None;
    }
    let mut earlier = step.clone();
    if let PlannedFault::CutAtFlush { nth, .. } = &mut earlier.fault {
        *nth = nth.div_ceil(2);
    }
    [untorn, earlier].into_iter().filter(|changed| changed != step).collect()
}

fn with_fewer_members(step: &PlanStep) -> Vec<PlanStep> {
    let without = |member: &str| {
        let mut step = step.clone();
        match &mut step.fault {
            PlannedFault::Blackout { vms }
            | PlannedFault::CutAtFlush { vms, .. }
            | PlannedFault::CutAfterAck { vms, .. } => vms.retain(|vm| vm != member),
            PlannedFault::Partition { groups } => groups.retain_mut(|group| {
                group.retain(|vm| vm != member);
                !group.is_empty()
            }),
            _ => return None,
        }
        Some(step)
    };
    step.fault.members().into_iter().filter_map(without).collect()
}

fn with_shorter_times(step: &PlanStep) -> Vec<PlanStep> {
    let half = |time: Duration| {
        (time >= TIME_MIN).then(|| Duration::from_millis(time.as_millis() as u64 / 2))
    };
    let begins = (!step.at.is_zero()).then_some(Duration::ZERO).into_iter().chain(half(step.at));
    begins
        .map(|at| PlanStep { at, ..step.clone() })
        .chain(match step.until {
            // The condition would make up for a shorter time.
            Some(EndCondition::Writes { count: count @ 1.., at_most, slows_clients }) => {
                Some(step.clone().until(EndCondition::Writes {
                    count: count / 2,
                    at_most,
                    slows_clients,
                }))
            }
            _ => half(step.length).map(|length| PlanStep { length, ..step.clone() }),
        })
        .collect()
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
