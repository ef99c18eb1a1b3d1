//! The plans of the scenarios that strain recovery and catching up, or run the user's steps.

use std::time::Duration;

use super::maker::{AT_ONCE, BRIEF, PlanDraft, PlanMaker};
use crate::api::cluster::{EndCondition, FaultPlan, MemberRole, PlanKind, PlanStep};
use crate::base::error::Result;
use crate::testing::search::fault_test::phases::phases;

const LAGGING_KILL_MIN: Duration = Duration::from_secs(20);
/// Most systems only send a snapshot to a follower that has missed many writes. On a busy host, an outage of a fixed length
/// would silently test less.
const LAG_WRITES: usize = 1000;
const LAG_WAIT_MAX: Duration = Duration::from_mins(2);
const KILLS: usize = 6;
/// A disk allows no longer delay.
const FLUSH_DELAY_MAX: Duration = Duration::from_secs(10);
/// Two isolations overlap by this much, so that the first member cannot catch up between them.
const OVERLAP: Duration = Duration::from_millis(100);

fn isolate(vm: &str) -> String {
    format!("isolate {vm}")
}

/// A restarted member gets this long before another one goes down.
fn restart_gap(maker: &PlanMaker) -> Duration {
    maker.start_time.max(maker.fault_length / 2)
}

/// Has plans for each step, any of which may be the compaction. Without steps, the load has to cause it.
pub(super) fn lagging_follower(maker: &PlanMaker) -> Vec<PlanDraft> {
    let length = LAGGING_KILL_MIN.max(maker.fault_length * 3);
    // Commands and throttled clients would only use up the extra time.
    let at_most = Some(if maker.is_unthrottled { length + LAG_WAIT_MAX } else { length });
    let outages = |slows_clients| {
        let until = EndCondition::Writes { count: LAG_WRITES, at_most, slows_clients };
        let kill = PlanDraft::starting_with(length, format!("kill {} {until}", maker.roles[1]));
        let with_step = |step| {
            kill.clone().add(
                maker.fault_length * 2,
                BRIEF,
                format!("run {} {step}", maker.leader()),
            )
        };
        if maker.steps.is_empty() {
            vec![kill]
        } else {
            maker.steps.iter().map(with_step).collect()
        }
    };
    let mut plans: Vec<_> =
        outages(false).into_iter().map(|it| hand_over_to_first_follower(maker, it)).collect();
    // Under full load, the follower would compact before its second restart, and so store what it had only received.
    if maker.is_unthrottled {
        plans.extend(outages(true));
    }
    plans
}

/// Spells out what a plan meant in release 3873237e, which had no end conditions: with unthrottled clients, a long kill of
/// a follower that overlaps no other fault lasts until the follower has missed many writes.
pub(in crate::testing::search::fault_test) fn with_implied_lag(
    plan: &FaultPlan,
) -> Result<FaultPlan> {
    let mut steps = plan.steps().to_vec();
    let mut unseen = &mut steps[..];
    for phase in phases(plan) {
        let of_phase = unseen.split_off_mut(..phase.steps.len()).unwrap_or_default();
        let mut faults = of_phase.iter_mut().filter(|step| step.fault.kind() != PlanKind::Run);
        if let (Some(step), None) = (faults.next(), faults.next())
            && is_long_kill_of_follower(step)
        {
            let at_most = Some(step.length + LAG_WAIT_MAX);
            step.until.get_or_insert(EndCondition::Writes {
                count: LAG_WRITES,
                at_most,
                slows_clients: false,
            });
        }
    }
    FaultPlan::of(steps)
}

fn is_long_kill_of_follower(step: &PlanStep) -> bool {
    step.fault.kind() == PlanKind::Kill
        && step.length >= LAGGING_KILL_MIN
        && MemberRole::of(step.fault.members()[0]) != Some(MemberRole(0))
}

/// Many systems only show a follower's data once it leads. So others fall behind it, and then the leader is cut off.
fn hand_over_to_first_follower(maker: &PlanMaker, plan: PlanDraft) -> PlanDraft {
    let at = plan.next_start(restart_gap(maker));
    let half = maker.fault_length / 2;
    let behind = &maker.roles[maker.roles.len() / 2 + 1..];
    let plan = plan.add_each(at, half + OVERLAP, behind, isolate);
    plan.add(at + half, maker.fault_length, isolate(maker.leader()))
}

fn needs_handover(maker: &PlanMaker) -> bool {
    maker.followers_refuse_reads && maker.minority_size() > 0
}

fn with_handover_if_needed(maker: &PlanMaker, plan: PlanDraft) -> PlanDraft {
    if needs_handover(maker) { hand_over_to_first_follower(maker, plan) } else { plan }
}

pub(super) fn repeated_kills(maker: &PlanMaker) -> PlanDraft {
    let mut plan = PlanDraft::default();
    for vm in maker.roles.iter().cycle().take(KILLS) {
        plan = plan.then(restart_gap(maker), BRIEF, format!("kill {vm}"));
    }
    with_handover_if_needed(maker, plan)
}

/// This names a member, because a role would only be resolved after the recovery.
pub(super) fn kill_in_recovery(maker: &PlanMaker) -> PlanDraft {
    let kill = format!("kill {}", maker.members[maker.members.len() - 1]);
    let mut plan = PlanDraft::starting_with(maker.fault_length, kill.clone());
    for sixteenths in [0, 1, 3, 8] {
        let gap = Duration::from_millis(restart_gap(maker).as_millis() as u64 * sixteenths / 16);
        plan = plan.then(gap, BRIEF, kill.clone());
    }
    if needs_handover(maker) {
        // That member must lead, whichever leads now. Half of the others fall behind, and then the other half is cut off.
        let mut at = plan.next_start(restart_gap(maker));
        for group in maker.members.chunks(maker.minority_size()).take(2) {
            plan = plan.add_each(at, maker.fault_length + OVERLAP, group, isolate);
            at += maker.fault_length;
        }
    }
    plan
}

/// The delays are below, near and above the time after which the system gives up on a leader.
pub(super) fn slow_disk(maker: &PlanMaker) -> PlanDraft {
    let mut plan = PlanDraft::default();
    for delay in [maker.fault_length / 20, maker.fault_length / 4, maker.fault_length] {
        let delay_ms = delay.min(FLUSH_DELAY_MAX).as_millis();
        let fault = format!("slow-flush {} --by={delay_ms}ms", maker.leader());
        plan = plan.then(BRIEF, maker.fault_length, fault);
    }
    with_handover_if_needed(maker, plan)
}

pub(super) fn packet_loss(maker: &PlanMaker) -> PlanDraft {
    let lose = |share| format!("link {} --loss {share}", maker.leader());
    let plan = PlanDraft::starting_with(maker.fault_length, lose("20%"));
    with_handover_if_needed(maker, plan.then(BRIEF, maker.fault_length, lose("50%")))
}

/// The leader runs each step once without a follower, and once without all of them.
pub(super) fn step_partition(maker: &PlanMaker) -> Vec<PlanDraft> {
    let length = maker.fault_length * 2;
    let delay = BRIEF / 2;
    let mut plans = Vec::new();
    for step in &maker.steps {
        for vm in [&maker.roles[1], maker.leader()] {
            let run = format!("run {} {step}", maker.leader());
            let plan = PlanDraft::starting_with(length, isolate(vm));
            // Both end together, so that a command which waits for the healing gets it.
            let plan = plan.add(delay, length.saturating_sub(delay), run);
            plans.push(hand_over_to_first_follower(maker, plan));
        }
    }
    plans
}

pub(super) fn step_rolling(maker: &PlanMaker) -> Vec<PlanDraft> {
    let plan_with = |step| {
        let mut plan = PlanDraft::default();
        for vm in maker.members.iter().rev() {
            plan = plan.then(restart_gap(maker), BRIEF, format!("run {vm} {step}"));
            plan = plan.then(AT_ONCE, BRIEF, format!("kill {vm}"));
        }
        plan
    };
    maker.steps.iter().map(plan_with).collect()
}
