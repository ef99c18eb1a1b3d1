//! Builds the plans of the *scenarios*, a fault test's built-in sequences of faults, that attack the leader, or its
//! connection to a majority of the members.
//!
//! The table in `mod.rs` maps each scenario to its function. Times are multiples of `maker.fault_length`, which is
//! about twice the system's failover time. `maker.roles` lists the leader first, and then the followers.

use std::time::Duration;

use super::maker::{AT_ONCE, PlanDraft, PlanMaker};

const LATENCY_MAX: Duration = Duration::from_secs(5);
const PAUSE_ATTEMPTS: usize = 3;

pub(super) fn isolate(maker: &PlanMaker) -> PlanDraft {
    PlanDraft::starting_with(maker.fault_length, format!("isolate {}", maker.leader()))
}

pub(super) fn kill(maker: &PlanMaker) -> PlanDraft {
    PlanDraft::starting_with(maker.fault_length, format!("kill {}", maker.leader()))
}

pub(super) fn pause_server(maker: &PlanMaker) -> PlanDraft {
    PlanDraft::starting_with(maker.fault_length, format!("pause-process {}", maker.leader()))
}

pub(super) fn power_off(maker: &PlanMaker) -> PlanDraft {
    PlanDraft::starting_with(maker.fault_length, format!("power-cut {}", maker.leader()))
}

/// Drops all traffic from the followers to the leader. The followers still hear the leader, so they may see no reason
/// to replace it, although it can no longer get their acknowledgements.
pub(super) fn deafen(maker: &PlanMaker) -> PlanDraft {
    let cut = |follower: &str| format!("cut {follower} {}", maker.leader());
    PlanDraft::default().add_each(AT_ONCE, maker.fault_length, maker.followers(), cut)
}

/// Adds latency to the leader's link. A round trip then takes a good part of the failover time, which makes clients and
/// members retry but rarely causes a failover.
pub(super) fn slow_down(maker: &PlanMaker) -> PlanDraft {
    let latency_ms = (maker.fault_length / 10).min(LATENCY_MAX).as_millis();
    let fault = format!("link {} --latency {latency_ms}ms", maker.leader());
    PlanDraft::starting_with(maker.fault_length, fault)
}

/// Sets the leader's clock back by an hour, and isolates the leader.
pub(super) fn clock_back(maker: &PlanMaker) -> PlanDraft {
    isolate_during_jump(maker, &maker.roles[..1], "-1h")
}

/// Sets the followers' clocks ahead by an hour, and isolates the leader.
pub(super) fn clock_ahead(maker: &PlanMaker) -> PlanDraft {
    isolate_during_jump(maker, maker.followers(), "1h")
}

/// Moves the clocks of the `skewed` members by `offset`. They stay wrong from before the leader's isolation until after
/// it has been healed.
///
/// In both clock scenarios, the old leader's clock is thus an hour behind the others' during the whole failover. That
/// breaks a system which orders writes, or times a lease, by the wall clock.
fn isolate_during_jump(maker: &PlanMaker, skewed: &[String], offset: &str) -> PlanDraft {
    let length = maker.fault_length;
    PlanDraft::default()
        .add_each(AT_ONCE, length * 3 / 2, skewed, |vm| format!("clock {vm} --by={offset}"))
        .add(length / 4, length, format!("isolate {}", maker.leader()))
}

fn partition(one_side: &[String], other_side: &[String]) -> String {
    format!("partition {} / {}", one_side.join(","), other_side.join(","))
}

/// Splits the cluster in two, except for one follower, the *bridge*, which can still reach both sides.
pub(super) fn bridge(maker: &PlanMaker) -> PlanDraft {
    // A partition does not affect a member that is in none of its groups, so the bridge is just left out.
    let bridge_index = maker.minority_size();
    let leader_side = &maker.roles[..bridge_index];
    let other_side = &maker.roles[bridge_index + 1..];
    PlanDraft::starting_with(maker.fault_length, partition(leader_side, other_side))
}

/// Cuts off the largest minority twice: first one that consists of followers, and then one that includes the leader.
/// The followers that fall behind in the first partition must help to elect a new leader in the second.
pub(super) fn minority(maker: &PlanMaker) -> PlanDraft {
    let split_at = |index| partition(&maker.roles[..index], &maker.roles[index..]);
    let leader_in_majority = split_at(maker.roles.len() - maker.minority_size());
    let leader_in_minority = split_at(maker.minority_size());

    let plan = PlanDraft::starting_with(maker.fault_length, leader_in_majority);
    plan.then(AT_ONCE, maker.fault_length, leader_in_minority)
}

/// Pauses the leader's VM during a failover, and resumes it while it is still isolated. A leader that still trusts its
/// expired lease then serves stale reads.
///
/// The first read after the pause races with the rest of that lease, and can lose in a slow guest, so there are several
/// attempts. Each is a separate plan with its own fork, because some systems only fail over once.
pub(super) fn pause_isolated(maker: &PlanMaker) -> Vec<PlanDraft> {
    let attempt = maker.aimed_at_leader(|maker| {
        long_isolation(maker).add(AT_ONCE, maker.fault_length, format!("pause {}", maker.leader()))
    });
    vec![attempt; PAUSE_ATTEMPTS]
}

/// Isolates the leader, and cuts the power of all followers once they have failed over. The isolation ends when they
/// begin to boot, so the old leader is back before them. That gives it the chance to lead again, although it has missed
/// its successor's writes.
pub(super) fn failover_restart(maker: &PlanMaker) -> PlanDraft {
    let blackout = format!("blackout {}", maker.followers().join(" "));
    long_isolation(maker).add(maker.fault_length, maker.fault_length / 2, blackout)
}

/// Isolates the leader for one and a half times the usual length, which leaves room for another fault.
fn long_isolation(maker: &PlanMaker) -> PlanDraft {
    PlanDraft::starting_with(maker.fault_length * 3 / 2, format!("isolate {}", maker.leader()))
}
