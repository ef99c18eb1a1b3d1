//! Splits a plan into phases, which are groups of overlapping faults.
//!
//! Roles are resolved once for each phase, so that its faults agree on who the leader is. A phase only begins when the
//! previous one is over, however long its boots take.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::api::cluster::{
    FaultPlan, MemberRole, PlanKind, PlanOutcome, PlanReport, PlanStep, PlannedFault,
};
use crate::base::error::Result;

pub(super) struct PlanPhase {
    /// The time without faults before it.
    pub gap: Duration,
    /// Their times count from the start of the phase.
    pub steps: Vec<PlanStep>,
}

pub(super) fn phases(plan: &FaultPlan) -> Vec<PlanPhase> {
    let mut phases: Vec<PlanPhase> = Vec::new();
    let mut begin = Duration::ZERO;
    let mut end = Duration::ZERO;
    for step in plan.steps() {
        if let Some(gap) = step.at.checked_sub(end) {
            phases.push(PlanPhase { gap, steps: Vec::new() });
            begin = step.at;
        }
        end = end.max(step.end());
        let phase = phases.last_mut().expect("the first step begins a phase");
        phase.steps.push(PlanStep { at: step.at.saturating_sub(begin), ..step.clone() });
    }
    phases
}

impl PlanPhase {
    /// Damage is prepared ahead of its time, while the files still change. So the gap becomes a part of the phase.
    pub(super) fn include_gap_before_damage(&mut self) {
        if self.steps.iter().any(|step| step.fault.kind() == PlanKind::Damage) {
            let gap = std::mem::take(&mut self.gap);
            self.steps.iter_mut().for_each(|step| step.at += gap);
        }
    }

    /// The followers keep the order of `members`.
    pub(super) fn resolve_roles(mut self, members: &[String], leader: usize) -> Result<FaultPlan> {
        let mut roles = members.to_vec();
        roles[..=leader].rotate_right(1);
        for name in self.steps.iter_mut().flat_map(|step| step.fault.members_mut()) {
            if let Some(member) = MemberRole::of(name).and_then(|role| roles.get(role.0)) {
                name.clone_from(member);
            }
        }
        FaultPlan::of(self.steps)
    }
}

/// Whether a majority is healthy and fully connected, even with all of these faults at once. In doubt, it is not.
pub(super) fn leaves_healthy_majority(phase: &FaultPlan, members: &[String]) -> bool {
    let mut healthy: BTreeSet<_> = members.iter().map(String::as_str).collect();
    let mut broken_links = Vec::new();
    for step in phase.steps() {
        if step.fault.members().iter().any(|name| !members.iter().any(|member| member == name)) {
            // The cluster may depend on that VM.
            return false;
        }
        match &step.fault {
            // A slow leader is still the leader, and may make every operation time out. A step may change who has a vote.
            PlannedFault::Link { .. }
            | PlannedFault::SlowFlush { .. }
            | PlannedFault::Run { .. } => return false,
            PlannedFault::Cut { .. } | PlannedFault::Partition { .. } => {
                broken_links.extend(links_broken_by(&step.fault));
            }
            fault => healthy.retain(|member| !fault.members().contains(member)),
        }
    }
    // The member with the most broken links leaves first.
    loop {
        broken_links.retain(|link| link.iter().all(|member| healthy.contains(member)));
        let links_of =
            |member: &&str| broken_links.iter().filter(|link| link.contains(member)).count();
        match healthy.iter().copied().max_by_key(links_of) {
            Some(worst) if !broken_links.is_empty() => healthy.remove(worst),
            _ => return healthy.len() * 2 > members.len(),
        };
    }
}

/// Whether these faults leave a member without working links, in both directions, to enough others for a majority.
pub(super) fn is_cut_off(member: &str, faults: &[PlannedFault], members: &[String]) -> bool {
    let is_isolated = |name: &str| {
        faults.iter().any(|fault| matches!(fault, PlannedFault::Isolate { vm } if vm == name))
    };
    let broken_links: Vec<_> = faults.iter().flat_map(links_broken_by).collect();
    let is_reachable = |other: &str| {
        let is_broken = |link: &[&str; 2]| link.contains(&member) && link.contains(&other);
        other == member || !is_isolated(other) && !broken_links.iter().any(is_broken)
    };
    let reachable = members.iter().filter(|other| is_reachable(other)).count();
    is_isolated(member) || reachable * 2 <= members.len()
}

/// The pairs of members that a cut or a partition separates, in at least one direction.
fn links_broken_by(fault: &PlannedFault) -> Vec<[&str; 2]> {
    let mut links = Vec::new();
    match fault {
        PlannedFault::Cut { from, to } => links.push([from.as_str(), to]),
        PlannedFault::Partition { groups } => {
            for (place, group) in groups.iter().enumerate() {
                for other in groups[..place].iter().flatten() {
                    links.extend(group.iter().map(|member| [member.as_str(), other]));
                }
            }
        }
        _ => {}
    }
    links
}

/// A late fault still lasts its full time. It only spoils a run if it has missed a fault that it should have overlapped.
pub(super) fn find_missed_overlap(report: &PlanReport) -> Option<String> {
    let has_missed = |late: &PlanOutcome, other: &PlanOutcome| {
        let planned =
            late.step.end().min(other.step.end()).saturating_sub(late.step.at.max(other.step.at));
        let actual = late.healed.min(other.healed).saturating_sub(late.began.max(other.began));
        // Random plans contain brief overlaps by accident.
        planned * 4 >= late.step.length.max(other.step.length) && actual * 2 < planned
    };
    report.delayed().find_map(|late| {
        let other = report.outcomes.iter().find(|other| has_missed(late, other))?;
        Some(format!(
            "`{}` began {:.1} s late, and missed most of `{}`",
            late.step.fault,
            late.delay().as_secs_f64(),
            other.step.fault
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn members() -> Vec<String> {
        ["a", "b", "c"].map(String::from).into()
    }

    #[test]
    fn each_phase_has_its_own_leader() {
        let plan =
            "1s +4s isolate @leader\n2s +1s kill @follower-2\n8s +1s cut @leader @follower-1"
                .parse()
                .unwrap();
        let [first, second] = phases(&plan).try_into().ok().unwrap();
        assert_eq!([first.gap, second.gap], [1, 3].map(Duration::from_secs));
        assert_eq!(
            first.resolve_roles(&members(), 2).unwrap(),
            "0s +4s isolate c\n1s +1s kill b".parse().unwrap()
        );
        assert_eq!(second.resolve_roles(&members(), 1).unwrap(), "0s +1s cut b a".parse().unwrap());
    }

    #[test]
    fn progress_is_only_required_of_a_connected_majority() {
        for (faults, expected) in [
            ("isolate a; pause a", true),
            ("cut b a; cut c a", true),
            ("partition a / c", true),
            ("partition a,b / c", true),
            ("partition a / b / c", false),
            ("kill a; cut b c", false),
            ("blackout b c", false),
            ("link a --latency 1s", false),
            ("isolate proxy", false),
        ] {
            let plan = format!("0s +1s {}", faults.replace(';', "\n0s +1s")).parse().unwrap();
            assert_eq!(leaves_healthy_majority(&plan, &members()), expected, "{faults}");
        }
    }

    #[test]
    fn a_member_is_cut_off_unless_it_reaches_a_majority() {
        for (faults, expected) in [
            ("isolate a", "a"),
            ("cut b a; cut c a", "a"),
            ("cut b a", ""),
            ("partition a / c", ""),
            ("partition a,b / c", "c"),
            ("clock a --by=1h", ""),
        ] {
            let plan: FaultPlan =
                format!("0s +1s {}", faults.replace(';', "\n0s +1s")).parse().unwrap();
            let active: Vec<_> = plan.steps().iter().map(|step| step.fault.clone()).collect();
            let mut cut_off = members();
            cut_off.retain(|member| is_cut_off(member, &active, &members()));
            assert_eq!(cut_off.concat(), expected, "{faults}");
        }
    }

    #[test]
    fn a_delay_matters_if_it_separates_two_faults() {
        let outcome = |line: &str, began| PlanOutcome {
            step: line.parse().unwrap(),
            began: Duration::from_secs(began),
            healed: Duration::from_secs(began + 8),
        };
        for (delay, is_missed) in [(0, false), (3, false), (29, true)] {
            let outcomes =
                vec![outcome("0s +8s clock a --by=-1h", delay), outcome("0s +8s isolate a", 0)];
            assert_eq!(
                find_missed_overlap(&PlanReport { outcomes, took: Duration::ZERO }).is_some(),
                is_missed
            );
        }
    }
}
