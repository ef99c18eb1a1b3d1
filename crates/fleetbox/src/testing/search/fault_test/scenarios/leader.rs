//! The plans of the scenarios that are aimed at the leader, or at its majority.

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

pub(super) fn deafen(maker: &PlanMaker) -> PlanDraft {
    let cut = |follower: &str| format!("cut {follower} {}", maker.leader());
    PlanDraft::default().add_each(AT_ONCE, maker.fault_length, maker.followers(), cut)
}

/// A round trip then takes a good part of the failover time, but rarely causes a failover.
pub(super) fn slow_down(maker: &PlanMaker) -> PlanDraft {
    let latency_ms = (maker.fault_length / 10).min(LATENCY_MAX).as_millis();
    let fault = format!("link {} --latency {latency_ms}ms", maker.leader());
    PlanDraft::starting_with(maker.fault_length, fault)
}

pub(super) fn clock_back(maker: &PlanMaker) -> PlanDraft {
    isolate_during_jump(maker, &maker.roles[..1], "-1h")
}

pub(super) fn clock_ahead(maker: &PlanMaker) -> PlanDraft {
    isolate_during_jump(maker, maker.followers(), "1h")
}

fn isolate_during_jump(maker: &PlanMaker, skewed: &[String], by: &str) -> PlanDraft {
    PlanDraft::default()
        .add_each(AT_ONCE, maker.fault_length * 3 / 2, skewed, |vm| format!("clock {vm} --by={by}"))
        .add(maker.fault_length / 4, maker.fault_length, format!("isolate {}", maker.leader()))
}

fn partition(one: &[String], other: &[String]) -> String {
    format!("partition {} / {}", one.join(","), other.join(","))
}

/// A partition does not affect a member that is in none of its groups.
pub(super) fn bridge(maker: &PlanMaker) -> PlanDraft {
    let (with_leader, others) = maker.roles.split_at(maker.minority_size());
    PlanDraft::starting_with(maker.fault_length, partition(with_leader, &others[1..]))
}

/// The followers that fall behind in the first partition must help to elect a leader in the second.
pub(super) fn minority(maker: &PlanMaker) -> PlanDraft {
    let split_at = |place| partition(&maker.roles[..place], &maker.roles[place..]);
    let plan = PlanDraft::starting_with(
        maker.fault_length,
        split_at(maker.roles.len() - maker.minority_size()),
    );
    plan.then(AT_ONCE, maker.fault_length, split_at(maker.minority_size()))
}

/// After a pause, a read races with the rest of the leader's lease, and a slow guest may lose. Each attempt has its own
/// fork, because some systems only fail over once.
pub(super) fn pause_isolated(maker: &PlanMaker) -> Vec<PlanDraft> {
    let attempt = maker.aimed_at_leader(|maker| {
        long_isolation(maker).add(AT_ONCE, maker.fault_length, format!("pause {}", maker.leader()))
    });
    vec![attempt; PAUSE_ATTEMPTS]
}

pub(super) fn failover_restart(maker: &PlanMaker) -> PlanDraft {
    let blackout = format!("blackout {}", maker.followers().join(" "));
    long_isolation(maker).add(maker.fault_length, maker.fault_length / 2, blackout)
}

fn long_isolation(maker: &PlanMaker) -> PlanDraft {
    PlanDraft::starting_with(maker.fault_length * 3 / 2, format!("isolate {}", maker.leader()))
}
