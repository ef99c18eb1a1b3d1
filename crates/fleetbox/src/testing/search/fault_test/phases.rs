//! Splits a plan into *phases*, which are groups of overlapping faults, and works out what a phase's faults allow.
//!
//! A run injects one phase at a time (`run/phase.rs`). Roles such as `@leader` are resolved once for each phase, so
//! that its faults agree on who the leader is, while the next phase can hit a new leader. A phase only begins when the
//! previous one is over, however long its members take to boot. Nothing here does I/O.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::api::cluster::{
    FaultPlan, MemberRole, PlanKind, PlanOutcome, PlanReport, PlanStep, PlannedFault,
};
use crate::base::error::Result;

pub(super) struct PlanPhase {
    /// The time without faults between the previous phase and this one.
    pub gap: Duration,
    /// The steps, with times that count from the start of the phase.
    pub steps: Vec<PlanStep>,
}

pub(super) fn phases(plan: &FaultPlan) -> Vec<PlanPhase> {
    let mut phases: Vec<PlanPhase> = Vec::new();
    let mut phase_start = Duration::ZERO;
    let mut phase_end = Duration::ZERO;
    // The steps are sorted by their start. One that begins after all earlier steps have ended starts a new phase.
    for step in plan.steps() {
        if step.at >= phase_end {
            phases.push(PlanPhase { gap: step.at.saturating_sub(phase_end), steps: Vec::new() });
            phase_start = step.at;
        }
        phase_end = phase_end.max(step.end());

        let phase = phases.last_mut().expect("the first step begins a phase");
        phase.steps.push(PlanStep { at: step.at.saturating_sub(phase_start), ..step.clone() });
    }
    phases
}

impl PlanPhase {
    /// If the phase damages files, makes its gap a part of the phase itself.
    ///
    /// Damage is prepared when the phase begins, and `old-block` damage, which puts a block's earlier contents back,
    /// needs the files to change after that. The gap gives the server the time to change them, so it has to come after
    /// the preparation.
    pub(super) fn include_gap_before_damage(&mut self) {
        if self.steps.iter().any(|step| step.fault.kind() == PlanKind::Damage) {
            let gap = std::mem::take(&mut self.gap);
            for step in &mut self.steps {
                step.at += gap;
            }
        }
    }

    /// Returns the phase as a plan with members instead of roles. `leader` is an index into `members`, and the other
    /// members become the followers in their order.
    pub(super) fn resolve_roles(mut self, members: &[String], leader: usize) -> Result<FaultPlan> {
        // Role 0 is the leader, so move it to the front.
        let mut members_by_role = members.to_vec();
        members_by_role[..=leader].rotate_right(1);

        for name in self.steps.iter_mut().flat_map(|step| step.fault.members_mut()) {
            if let Some(MemberRole(role)) = MemberRole::of(name)
                && let Some(member) = members_by_role.get(role)
            {
                name.clone_from(member);
            }
        }
        FaultPlan::of(self.steps)
    }
}

/// Whether a majority of the members stays healthy and fully connected, even if all of the phase's faults are active at
/// once. Only then can the test require writes to succeed during the phase.
///
/// A wrong `true` would accuse a correct system, so any unclear case returns `false`.
pub(super) fn leaves_healthy_majority(phase: &FaultPlan, members: &[String]) -> bool {
    let mut healthy: BTreeSet<_> = members.iter().map(String::as_str).collect();
    let mut broken_links = Vec::new();
    for step in phase.steps() {
        // The fault hits a VM without a server, such as a proxy, on which the whole cluster may depend.
        let targets = step.fault.members();
        if targets.iter().any(|name| !members.iter().any(|member| member == name)) {
            return false;
        }
        match &step.fault {
            // A slow leader is still the leader, and may make every operation time out. A user's step may change which
            // members have a vote.
            PlannedFault::Link { .. }
            | PlannedFault::SlowFlush { .. }
            | PlannedFault::Run { .. } => return false,
            // A cut blocks the traffic from one member to another. Like a partition, it leaves both ends running, so
            // either could still be part of a majority. The loop below chooses which one to drop.
            PlannedFault::Cut { .. } | PlannedFault::Partition { .. } => {
                broken_links.extend(links_broken_by(&step.fault));
            }
            // Any other fault, even a clock jump, counts as taking its members out.
            _ => healthy.retain(|member| !targets.contains(member)),
        }
    }

    // Find a fully connected group by repeatedly dropping the member with the most broken links. This greedy choice
    // can miss a larger group, which errs on the safe side.
    loop {
        broken_links.retain(|link| link.iter().all(|member| healthy.contains(member)));
        if broken_links.is_empty() {
            break;
        }
        let broken_link_count =
            |member: &&str| broken_links.iter().filter(|link| link.contains(member)).count();
        let Some(worst) = healthy.iter().copied().max_by_key(broken_link_count) else { break };
        healthy.remove(worst);
    }
    healthy.len() * 2 > members.len()
}

/// Whether these network faults keep a member from reaching a majority, counting itself. A link only counts if it works
/// in both directions.
pub(super) fn is_cut_off(member: &str, faults: &[PlannedFault], members: &[String]) -> bool {
    let is_isolated = |name: &str| {
        faults.iter().any(|fault| matches!(fault, PlannedFault::Isolate { vm } if vm == name))
    };
    if is_isolated(member) {
        return true;
    }

    let broken_links: Vec<_> = faults.iter().flat_map(links_broken_by).collect();
    let is_reachable = |other: &str| {
        let joins_both = |link: &[&str; 2]| link.contains(&member) && link.contains(&other);
        other == member || (!is_isolated(other) && !broken_links.iter().any(joins_both))
    };
    let reachable_count = members.iter().filter(|other| is_reachable(other)).count();
    reachable_count * 2 <= members.len()
}

/// Returns the pairs of members that a cut or a partition separates, in at least one direction.
fn links_broken_by(fault: &PlannedFault) -> Vec<[&str; 2]> {
    let mut links = Vec::new();
    match fault {
        PlannedFault::Cut { from, to } => links.push([from.as_str(), to]),
        PlannedFault::Partition { groups } => {
            for (index, group) in groups.iter().enumerate() {
                let earlier_groups = &groups[..index];
                for other in earlier_groups.iter().flatten() {
                    links.extend(group.iter().map(|member| [member.as_str(), other]));
                }
            }
        }
        _ => {}
    }
    links
}

/// Describes the first fault that began so late that it missed another fault which it was meant to overlap.
///
/// A late fault still lasts its full duration, so a delay is harmless unless it separates two faults.
pub(super) fn find_missed_overlap(report: &PlanReport) -> Option<String> {
    for late in report.delayed() {
        if let Some(other) = report.outcomes.iter().find(|other| has_missed(late, other)) {
            return Some(format!(
                "`{}` began {:.1} s late, and missed most of `{}`",
                late.step.fault,
                late.delay().as_secs_f64(),
                other.step.fault
            ));
        }
    }
    None
}

/// Whether two faults were meant to overlap, but actually overlapped for less than half of the planned time.
fn has_missed(late: &PlanOutcome, other: &PlanOutcome) -> bool {
    let planned_start = late.step.at.max(other.step.at);
    let planned_overlap = late.step.end().min(other.step.end()).saturating_sub(planned_start);
    let actual_start = late.began.max(other.began);
    let actual_overlap = late.healed.min(other.healed).saturating_sub(actual_start);

    // Random plans contain brief overlaps by accident, so only at least a quarter of the longer fault counts.
    let longer_length = late.step.length.max(other.step.length);
    let is_intended = planned_overlap * 4 >= longer_length;
    is_intended && actual_overlap * 2 < planned_overlap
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
