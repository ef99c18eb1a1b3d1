//! Builds the plans of the scenarios that test how members recover and catch up, or that run the user's *steps*,
//! commands such as a compaction. A *scenario* is a built-in sequence of faults.
//!
//! These scenarios can leave a follower with wrong data, but many systems only show a follower's data once it leads. So
//! several plans end with a *handover*: a pair of isolations that makes that follower the likely next leader.
//!
//! `maker.fault_length` is about twice the system's failover time, and `maker.roles` lists the leader first. The
//! clients are *unthrottled* if they write as fast as they can.

use std::time::Duration;

use super::maker::{AT_ONCE, BRIEF, PlanDraft, PlanMaker};
use crate::api::cluster::{EndCondition, FaultPlan, MemberRole, PlanKind, PlanStep};
use crate::base::error::Result;
use crate::testing::search::fault_test::phases::phases;

/// The shortest kill that is meant to make a follower lag.
const LAGGING_KILL_MIN: Duration = Duration::from_secs(20);
/// How many writes a lagging follower should miss. Most systems only send a snapshot to a follower that has missed
/// many. On a busy host, an outage of a fixed duration would silently test less, so the lag is measured in writes.
const LAG_WRITES: usize = 1000;
/// How much longer than planned the follower may stay down to miss those writes.
const LAG_WAIT_MAX: Duration = Duration::from_mins(2);
/// The number of kills in `repeated-kills`.
const KILLS: usize = 6;
/// The times at which `kill-in-recovery` kills the server again, in sixteenths of the time that a restart gets.
const RECOVERY_KILL_SIXTEENTHS: [u64; 4] = [0, 1, 3, 8];
/// The longest flush delay that a durable disk supports.
const FLUSH_DELAY_MAX: Duration = Duration::from_secs(10);
/// The two isolations of a handover overlap by this much, so that the first group cannot catch up between them.
const OVERLAP: Duration = Duration::from_millis(100);

fn isolate(vm: &str) -> String {
    format!("isolate {vm}")
}

/// Returns how long a restarted member gets to recover before the next fault begins.
fn restart_gap(maker: &PlanMaker) -> Duration {
    maker.start_time.max(maker.fault_length / 2)
}

/// Keeps the first follower down until the leader has compacted its log, so that the follower needs a snapshot to catch
/// up. It then gets the chance to lead.
pub(super) fn lagging_follower(maker: &PlanMaker) -> Vec<PlanDraft> {
    let mut plans = Vec::new();
    // In these plans, the clients keep their speed after the outage.
    for outage in follower_outages(maker, false) {
        plans.push(hand_over_to_first_follower(maker, outage));
    }

    // A follower may keep a received snapshot only in memory, which the run's final restart would reveal. But under
    // full load, the follower compacts before that restart, and so stores the data after all. Fast clients therefore
    // get a second set of plans, in which they slow down when the follower returns.
    if maker.is_unthrottled {
        plans.extend(follower_outages(maker, true));
    }
    plans
}

/// Returns plans that kill the first follower until it has missed many writes.
///
/// Any of the user's steps may be the compaction, so there is one plan for each step, in which the leader runs it
/// during the outage. Without steps, there is a single plan, and the load alone has to cause a compaction.
fn follower_outages(maker: &PlanMaker, slows_clients: bool) -> Vec<PlanDraft> {
    let length = LAGGING_KILL_MIN.max(maker.fault_length * 3);
    // Only unthrottled clients get extra time. Slower ones would use it all up without reaching the number of writes.
    let length_max = if maker.is_unthrottled { length + LAG_WAIT_MAX } else { length };
    let until =
        EndCondition::Writes { count: LAG_WRITES, at_most: Some(length_max), slows_clients };
    let outage = PlanDraft::starting_with(length, format!("kill {} {until}", maker.roles[1]));
    if maker.steps.is_empty() {
        return vec![outage];
    }

    let mut plans = Vec::new();
    for step in &maker.steps {
        let run_step = format!("run {} {step}", maker.leader());
        plans.push(outage.clone().add(maker.fault_length * 2, BRIEF, run_step));
    }
    plans
}

/// Adds the end condition that a plan implies if the clients are unthrottled: a long kill of a follower that overlaps
/// no other fault lasts until the follower has missed many writes.
///
/// Release 3873237e had no end conditions, and always behaved like this. Its plan files must keep their meaning.
pub(in crate::testing::search::fault_test) fn with_implied_lag(
    plan: &FaultPlan,
) -> Result<FaultPlan> {
    // A phase is a group of overlapping faults. Its own steps are copies with shifted times, but each phase covers
    // consecutive steps of the plan, so its size identifies the originals.
    let mut steps = plan.steps().to_vec();
    let mut phase_start = 0;
    for phase in phases(plan) {
        let phase_end = phase_start + phase.steps.len();
        add_implied_lag(&mut steps[phase_start..phase_end]);
        phase_start = phase_end;
    }
    FaultPlan::of(steps)
}

/// Adds the implied end condition if the phase's only fault is a long kill of a follower, and has no condition yet.
fn add_implied_lag(phase_steps: &mut [PlanStep]) {
    // The user's steps do not count as faults.
    let mut faults = phase_steps.iter_mut().filter(|step| step.fault.kind() != PlanKind::Run);
    let Some(step) = faults.next() else { return };
    let is_only_fault = faults.next().is_none();

    if is_only_fault && is_long_kill_of_follower(step) && step.until.is_none() {
        let at_most = Some(step.length + LAG_WAIT_MAX);
        step.until =
            Some(EndCondition::Writes { count: LAG_WRITES, at_most, slows_clients: false });
    }
}

/// Any member that the step does not name as `@leader` counts as a follower.
fn is_long_kill_of_follower(step: &PlanStep) -> bool {
    step.fault.kind() == PlanKind::Kill
        && step.length >= LAGGING_KILL_MIN
        && MemberRole::of(step.fault.members()[0]) != Some(MemberRole(0))
}

/// Appends a handover to the first follower.
///
/// First the last followers are isolated, as many as the majority can spare, so that they fall behind. Then the leader
/// is isolated instead. The remaining members must elect a new leader, and the first follower has the newest data.
fn hand_over_to_first_follower(maker: &PlanMaker, plan: PlanDraft) -> PlanDraft {
    let start = plan.next_start(restart_gap(maker));
    let lag_time = maker.fault_length / 2;
    let majority_size = maker.roles.len() / 2 + 1;
    let falling_behind = &maker.roles[majority_size..];

    let plan = plan.add_each(start, lag_time + OVERLAP, falling_behind, isolate);
    plan.add(start + lag_time, maker.fault_length, isolate(maker.leader()))
}

/// Whether a follower's data can only be read after a handover, and the cluster is large enough for one.
fn needs_handover(maker: &PlanMaker) -> bool {
    maker.followers_refuse_reads && maker.minority_size() > 0
}

fn with_handover_if_needed(maker: &PlanMaker, plan: PlanDraft) -> PlanDraft {
    if needs_handover(maker) { hand_over_to_first_follower(maker, plan) } else { plan }
}

/// Briefly kills one server after another, beginning with the leader.
pub(super) fn repeated_kills(maker: &PlanMaker) -> PlanDraft {
    let mut plan = PlanDraft::default();
    for vm in maker.roles.iter().cycle().take(KILLS) {
        plan = plan.then(restart_gap(maker), BRIEF, format!("kill {vm}"));
    }
    with_handover_if_needed(maker, plan)
}

/// Kills the last member's server, and kills it again at several points of its recovery.
pub(super) fn kill_in_recovery(maker: &PlanMaker) -> PlanDraft {
    // The plan names a member instead of a role, because a run waits for the cluster to recover before it resolves a
    // role. The later kills would then come too late to interrupt the recovery.
    let kill = format!("kill {}", maker.members[maker.members.len() - 1]);
    let mut plan = PlanDraft::starting_with(maker.fault_length, kill.clone());

    let restart_gap_ms = restart_gap(maker).as_millis() as u64;
    for sixteenths in RECOVERY_KILL_SIXTEENTHS {
        let gap = Duration::from_millis(restart_gap_ms * sixteenths / 16);
        plan = plan.then(gap, BRIEF, kill.clone());
    }

    // This handover must favour the killed member, without knowing who leads at that point. So half of the other
    // members are isolated and fall behind, and then the other half is isolated instead. Each half is a minority, so
    // writes can continue, and `take(2)` leaves out the killed member, which is last.
    if needs_handover(maker) {
        let mut start = plan.next_start(restart_gap(maker));
        for half in maker.members.chunks(maker.minority_size()).take(2) {
            plan = plan.add_each(start, maker.fault_length + OVERLAP, half, isolate);
            start += maker.fault_length;
        }
    }
    plan
}

/// Delays the leader's disk flushes three times. The delays are below, near and above the time after which the system
/// gives up on a leader.
pub(super) fn slow_disk(maker: &PlanMaker) -> PlanDraft {
    let mut plan = PlanDraft::default();
    for delay in [maker.fault_length / 20, maker.fault_length / 4, maker.fault_length] {
        let delay_ms = delay.min(FLUSH_DELAY_MAX).as_millis();
        let fault = format!("slow-flush {} --by={delay_ms}ms", maker.leader());
        plan = plan.then(BRIEF, maker.fault_length, fault);
    }
    with_handover_if_needed(maker, plan)
}

/// Drops a fifth of the leader's packets, and then half of them.
pub(super) fn packet_loss(maker: &PlanMaker) -> PlanDraft {
    let mut plan = PlanDraft::default();
    for share in ["20%", "50%"] {
        plan =
            plan.then(BRIEF, maker.fault_length, format!("link {} --loss {share}", maker.leader()));
    }
    with_handover_if_needed(maker, plan)
}

/// Returns two plans for each of the user's steps. The leader runs the step while a follower is isolated in the first,
/// and while it is isolated itself in the second.
pub(super) fn step_partition(maker: &PlanMaker) -> Vec<PlanDraft> {
    let isolation_length = maker.fault_length * 2;
    let step_start = BRIEF / 2;
    // An isolation that outlasts a step in the plan also waits for its command. Here both end together, so that a
    // command which blocks until the isolation is healed can finish.
    let step_length = isolation_length.saturating_sub(step_start);

    let mut plans = Vec::new();
    for step in &maker.steps {
        for isolated in [&maker.roles[1], maker.leader()] {
            let run_step = format!("run {} {step}", maker.leader());
            let plan = PlanDraft::starting_with(isolation_length, isolate(isolated));
            let plan = plan.add(step_start, step_length, run_step);
            plans.push(hand_over_to_first_follower(maker, plan));
        }
    }
    plans
}

/// Returns a plan for each of the user's steps, in which each member in turn runs the step and is restarted, as in a
/// rolling upgrade.
pub(super) fn step_rolling(maker: &PlanMaker) -> Vec<PlanDraft> {
    let mut plans = Vec::new();
    for step in &maker.steps {
        let mut plan = PlanDraft::default();
        // The plan names members, because a restart can move the leader. Roles could then hit one member twice and skip
        // another.
        for vm in maker.members.iter().rev() {
            plan = plan.then(restart_gap(maker), BRIEF, format!("run {vm} {step}"));
            plan = plan.then(AT_ONCE, BRIEF, format!("kill {vm}"));
        }
        plans.push(plan);
    }
    plans
}
