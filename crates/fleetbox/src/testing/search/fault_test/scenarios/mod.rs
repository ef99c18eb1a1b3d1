//! The built-in *scenarios* of a fault test: named sequences of faults that have broken many replicated systems.
//!
//! This file contains the table of scenarios. A row states what a scenario needs, and which function builds its plans.
//!
//! 1. `choice` selects the rows that a test runs, and reports the scenarios that it cannot run.
//! 2. `maker` gathers the inputs for the plans, such as how long a fault must last to cause a failover in this system.
//! 3. The row's function, in `leader`, `recovery` or `storage`, turns those inputs into plans. It is a pure function.
//!
//! A run only gets the resulting plan, and does not know which scenario it came from.

mod choice;
mod leader;
mod maker;
mod recovery;
mod storage;
#[cfg(test)]
mod tests;

use self::FaultScenario as S;
use self::ScenarioNeed::{Damage, DurableDisks, Steps, StoppedClocks};
use self::ScenarioPlans::{AtLeader, One, Several};
use self::maker::PlanDraft;
pub(super) use self::maker::PlanMaker;
pub(super) use self::recovery::with_implied_lag;
use crate::api::cluster::FaultPlan;
use crate::base::error::Result;
use crate::base::words::words;

words! {
    /// A sequence of faults that has broken many replicated systems.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    #[non_exhaustive]
    pub enum FaultScenario {
        /// Cuts the leader off from the other members.
        IsolateLeader = "isolate-leader",
        /// The leader can send, but not receive.
        DeafenLeader = "deafen-leader",
        /// Delays the leader's traffic, so that clients and members retry.
        SlowLeader = "slow-leader",
        /// Sets the leader's clock back by an hour, and isolates it.
        ClockBack = "clock-back",
        /// Cuts the power of all members at once.
        Blackout = "blackout",
        /// Kills the leader's server.
        KillLeader = "kill-leader",
        /// Pauses the leader's server, while its kernel keeps running.
        PauseLeader = "pause-leader",
        /// Cuts the leader's power.
        PowerOffLeader = "power-off-leader",
        /// Splits the cluster into two halves, except for one follower that can still reach both.
        Bridge = "bridge",
        /// Cuts off the largest minority, first without the leader and then with it.
        Minority = "minority",
        /// Sets the followers' clocks ahead by an hour, and isolates the leader.
        ClockAhead = "clock-ahead",
        /// Pauses the leader's VM, which stops its clocks, and resumes it while it is still isolated.
        PauseIsolated = "pause-isolated",
        /// Isolates the leader, and after the failover cuts the power of all others. The old leader is back before
        /// them.
        FailoverRestart = "failover-restart",
        /// Cuts the power of all members right after an acknowledgement. Needs durable disks.
        CutAfterAck = "cut-after-ack",
        /// Cuts the power of all members at up to ten different flushes, one in each run. Needs durable disks.
        CutAtFlush = "cut-at-flush",
        /// Kills all servers, damages a minority that includes the leader, and restarts that minority first.
        DamageLeader = "damage-leader",
        /// Damages the leader, and lets it reach only followers that have missed the latest writes.
        DamageLagging = "damage-lagging",
        /// Kills a follower for long enough that the leader may compact its log, and later gives it the chance to lead.
        LaggingFollower = "lagging-follower",
        /// Kills six servers briefly, one after another.
        RepeatedKills = "repeated-kills",
        /// Kills a server again at four points of its recovery.
        KillInRecovery = "kill-in-recovery",
        /// Delays the leader's flushes by three different times, the last of which is a stall. Needs durable disks.
        SlowDisk = "slow-disk",
        /// Drops a fifth of the leader's packets, and then half of them.
        PacketLoss = "packet-loss",
        /// The leader runs each [step](super::FaultTest::step) while a follower is isolated, and while it is isolated
        /// itself.
        StepPartition = "step-partition",
        /// Each member in turn runs a [step](super::FaultTest::step) and is restarted, as in a rolling upgrade.
        StepRolling = "step-rolling",
        /// Cuts the power of all members. The leader only comes back after the others have had the time to replace it.
        LeaderLast = "leader-last",
    }

    /// Returns the name used on the command line and in reports.
    pub fn as_str;
}

/// The columns are the scenario, its minimum number of members, any other requirement, and the function for its plans.
/// The rows are in the default order, which begins with the scenarios that differ most from each other.
const SCENARIOS: [ScenarioRow; 25] = [
    row(S::DamageLeader, 3, Some(Damage), Several(storage::damage_leader)),
    row(S::DamageLagging, 3, Some(Damage), Several(storage::damage_lagging)),
    row(S::StepPartition, 2, Some(Steps), Several(recovery::step_partition)),
    row(S::StepRolling, 1, Some(Steps), Several(recovery::step_rolling)),
    row(S::IsolateLeader, 2, None, AtLeader(leader::isolate)),
    row(S::DeafenLeader, 2, None, AtLeader(leader::deafen)),
    row(S::SlowLeader, 2, None, AtLeader(leader::slow_down)),
    row(S::ClockBack, 2, None, AtLeader(leader::clock_back)),
    row(S::Blackout, 1, None, One(storage::blackout)),
    row(S::CutAfterAck, 1, Some(DurableDisks), One(storage::cut_after_ack)),
    row(S::KillLeader, 1, None, AtLeader(leader::kill)),
    row(S::PauseLeader, 1, None, AtLeader(leader::pause_server)),
    row(S::PowerOffLeader, 2, None, AtLeader(leader::power_off)),
    row(S::Bridge, 3, None, AtLeader(leader::bridge)),
    row(S::Minority, 3, None, AtLeader(leader::minority)),
    row(S::ClockAhead, 2, None, AtLeader(leader::clock_ahead)),
    row(S::PauseIsolated, 2, Some(StoppedClocks), Several(leader::pause_isolated)),
    row(S::FailoverRestart, 2, None, AtLeader(leader::failover_restart)),
    row(S::CutAtFlush, 1, Some(DurableDisks), Several(storage::cut_at_flush)),
    row(S::LaggingFollower, 2, None, Several(recovery::lagging_follower)),
    row(S::RepeatedKills, 1, None, One(recovery::repeated_kills)),
    row(S::KillInRecovery, 1, None, One(recovery::kill_in_recovery)),
    row(S::SlowDisk, 1, Some(DurableDisks), One(recovery::slow_disk)),
    row(S::PacketLoss, 2, None, One(recovery::packet_loss)),
    row(S::LeaderLast, 2, None, One(storage::leader_last)),
];

#[derive(Clone, Copy)]
pub(super) struct ScenarioRow {
    scenario: FaultScenario,
    pub members_min: usize,
    pub need: Option<ScenarioNeed>,
    plans: ScenarioPlans,
}

/// What a scenario requires, besides enough members.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ScenarioNeed {
    /// The test names files to damage, that is, to corrupt on purpose.
    Damage,
    /// The test defines a *step*, a command of the user's that a plan can run, such as a compaction.
    Steps,
    /// The members' disks lose their unflushed writes in a power cut.
    DurableDisks,
    /// A guest's clocks stand still while its VM is paused.
    StoppedClocks,
}

/// The function that builds a scenario's plans, and how to call it.
#[derive(Clone, Copy)]
enum ScenarioPlans {
    /// A single plan.
    One(fn(&PlanMaker) -> PlanDraft),
    /// A single plan that targets the leader. If the leader is unknown, its faults are repeated with each member in
    /// that role.
    AtLeader(fn(&PlanMaker) -> PlanDraft),
    /// Several plans, each of which runs on a new fork. The list is empty if the scenario has no target in this system,
    /// for example because the server never flushes its disk.
    Several(fn(&PlanMaker) -> Vec<PlanDraft>),
}

const fn row(
    scenario: FaultScenario,
    members_min: usize,
    need: Option<ScenarioNeed>,
    plans: ScenarioPlans,
) -> ScenarioRow {
    ScenarioRow { scenario, members_min, need, plans }
}

impl FaultScenario {
    /// Returns every scenario in the default order, which begins with the scenarios that differ most from each other.
    pub fn all() -> impl Iterator<Item = Self> {
        SCENARIOS.into_iter().map(|row| row.scenario)
    }

    pub(super) fn row(self) -> ScenarioRow {
        SCENARIOS.into_iter().find(|row| row.scenario == self).expect("every scenario has a row")
    }

    pub(super) fn needs(self, need: ScenarioNeed) -> bool {
        self.row().need == Some(need)
    }

    /// Builds this scenario's plans for the system that `maker` describes.
    pub(super) fn plans(self, maker: &PlanMaker) -> Result<Vec<FaultPlan>> {
        let drafts = match self.row().plans {
            One(build) => vec![build(maker)],
            AtLeader(build) => vec![maker.aimed_at_leader(build)],
            Several(build) => build(maker),
        };
        drafts.iter().map(|draft| FaultPlan::of(draft.steps()?)).collect()
    }
}
