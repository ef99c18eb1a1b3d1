//! Makes the plans of a fault test. These are pure functions of what the baseline has measured.

use std::collections::BTreeSet;
use std::time::Duration;

use super::load::UserStep;
use super::load_plans::LoadPlans;
use super::storage::StorageProfile;
use super::storage_plans::StoragePlans;
use crate::api::cluster::{FaultPlan, MemberRole, PlanKind, PlanStep, PlannedFault};
use crate::base::error::Result;
use crate::base::words::words;
use crate::model::impairment::Impairment;

const HOUR_MS: i64 = 3_600_000;
/// The boot makes a power cut last much longer.
const BLACKOUT: Duration = Duration::from_secs(1);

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
        /// Splits the cluster into halves, which both still reach one follower.
        Bridge = "bridge",
        /// Cuts off the largest minority, first without the leader and then with it.
        Minority = "minority",
        /// Sets the followers' clocks ahead by an hour, and isolates the leader.
        ClockAhead = "clock-ahead",
        /// Pauses the leader's VM, which stops its clocks, and resumes it while it is still isolated.
        PauseIsolated = "pause-isolated",
        /// Isolates the leader, and after the failover cuts the power of all others. The old leader is back before them.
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
        /// The leader runs each [step](super::FaultTest::step) while a follower is isolated, and while it is isolated itself.
        StepPartition = "step-partition",
        /// Each member in turn runs a [step](super::FaultTest::step) and is restarted, as in a rolling upgrade.
        StepRolling = "step-rolling",
    }

    /// Returns the name used on the command line and in reports.
    pub fn as_str;
}

impl FaultScenario {
    /// Returns every scenario in the default order, which begins with those that differ most.
    pub fn all() -> impl Iterator<Item = Self> {
        [
            Self::DamageLeader,
            Self::DamageLagging,
            Self::StepPartition,
            Self::StepRolling,
            Self::IsolateLeader,
            Self::DeafenLeader,
            Self::SlowLeader,
            Self::ClockBack,
            Self::Blackout,
            Self::CutAfterAck,
            Self::KillLeader,
            Self::PauseLeader,
            Self::PowerOffLeader,
            Self::Bridge,
            Self::Minority,
            Self::ClockAhead,
            Self::PauseIsolated,
            Self::FailoverRestart,
            Self::CutAtFlush,
            Self::LaggingFollower,
            Self::RepeatedKills,
            Self::KillInRecovery,
            Self::SlowDisk,
            Self::PacketLoss,
        ]
        .into_iter()
    }

    pub(super) fn members_min(self) -> usize {
        match self {
            Self::Blackout
            | Self::KillLeader
            | Self::PauseLeader
            | Self::CutAfterAck
            | Self::CutAtFlush
            | Self::RepeatedKills
            | Self::KillInRecovery
            | Self::SlowDisk
            | Self::StepRolling => 1,
            Self::Bridge | Self::Minority | Self::DamageLeader | Self::DamageLagging => 3,
            _ => 2,
        }
    }

    pub(super) fn is_damage(self) -> bool {
        matches!(self, Self::DamageLeader | Self::DamageLagging)
    }

    pub(super) fn is_aimed(self) -> bool {
        matches!(self, Self::CutAfterAck | Self::CutAtFlush)
    }

    pub(super) fn needs_durable_disks(self) -> bool {
        self.is_aimed() || self == Self::SlowDisk
    }

    pub(super) fn needs_steps(self) -> bool {
        matches!(self, Self::StepPartition | Self::StepRolling)
    }

    pub(super) fn runs_steps(self) -> bool {
        self.needs_steps() || self == Self::LaggingFollower
    }

    /// After a pause, a read races with the rest of the leader's lease, and a slow guest may lose. Each attempt has its own
    /// fork, because some systems only fail over once.
    pub(super) fn attempts(self) -> usize {
        if self == Self::PauseIsolated { 3 } else { 1 }
    }

    /// `cast` begins with the leader.
    fn steps(self, cast: &[String], length: Duration) -> Vec<PlanStep> {
        let leader = || cast[0].clone();
        let followers = &cast[1..];
        let half = length / 2;
        let first = |fault| PlanStep::new(Duration::ZERO, length, fault);
        let longer = |fault| PlanStep::new(Duration::ZERO, length + half, fault);
        let isolate = PlannedFault::Isolate { vm: leader() };
        let isolate_later = PlanStep::new(half / 2, length, isolate.clone());
        let split = |one: &[String], other: &[String]| PlannedFault::Partition {
            groups: vec![one.to_vec(), other.to_vec()],
        };
        let minority = (cast.len() - 1) / 2;
        let majority = cast.len() - minority;
        match self {
            Self::IsolateLeader => vec![first(isolate)],
            Self::DeafenLeader => followers
                .iter()
                .map(|from| first(PlannedFault::Cut { from: from.clone(), to: leader() }))
                .collect(),
            Self::SlowLeader => {
                // A round trip then takes a good part of the failover time, but rarely causes a failover.
                let impairment = Impairment {
                    latency: (length / 10).min(Duration::from_secs(5)),
                    ..Impairment::default()
                };
                vec![first(PlannedFault::Link { vm: leader(), peer: None, impairment, seed: None })]
            }
            Self::ClockBack => vec![
                longer(PlannedFault::ClockJump { vm: leader(), by_ms: -HOUR_MS }),
                isolate_later,
            ],
            Self::Blackout => vec![PlanStep::new(
                Duration::ZERO,
                BLACKOUT,
                PlannedFault::Blackout { vms: cast.to_vec() },
            )],
            Self::KillLeader => vec![first(PlannedFault::Kill { vm: leader() })],
            Self::PauseLeader => vec![first(PlannedFault::PauseProcess { vm: leader() })],
            Self::PowerOffLeader => vec![first(PlannedFault::PowerCut { vm: leader() })],
            // A partition does not affect a member that is in none of its groups.
            Self::Bridge => vec![first(split(&cast[..minority], &cast[minority + 1..]))],
            Self::Minority => vec![
                first(split(&cast[..majority], &cast[majority..])),
                // The followers that have fallen behind must then help to elect a leader.
                PlanStep::new(length, length, split(&cast[..minority], &cast[minority..])),
            ],
            Self::ClockAhead => {
                let jumps = followers
                    .iter()
                    .map(|vm| longer(PlannedFault::ClockJump { vm: vm.clone(), by_ms: HOUR_MS }));
                jumps.chain([isolate_later]).collect()
            }
            Self::PauseIsolated => {
                vec![longer(isolate), first(PlannedFault::Pause { vm: leader() })]
            }
            Self::FailoverRestart => vec![
                longer(isolate),
                PlanStep::new(length, half, PlannedFault::Blackout { vms: followers.to_vec() }),
            ],
            _ => unreachable!("`StoragePlans` and `LoadPlans` make the others"),
        }
    }
}

pub(super) struct PlanMaker<'a> {
    pub members: &'a [String],
    pub has_leader: bool,
    /// Only the leader answers reads, but another member can take its place.
    pub hides_followers: bool,
    pub kinds: &'a [PlanKind],
    /// How long a fault lasts.
    pub length: Duration,
    pub start_time: Duration,
    pub storage: &'a StorageProfile,
    pub steps: &'a [UserStep],
}

impl PlanMaker<'_> {
    /// Empty if the system gives the scenario nothing to aim at.
    pub(super) fn plans(&self, scenario: FaultScenario) -> Result<Vec<FaultPlan>> {
        let cast =
            if self.has_leader && !scenario.is_aimed() { &self.roles() } else { self.members };
        let storage = self.storage_plans(cast);
        let load = self.load_plans(cast);
        let plans = match scenario {
            FaultScenario::LaggingFollower => load.lagging_follower(),
            FaultScenario::RepeatedKills => vec![load.repeated_kills()],
            FaultScenario::KillInRecovery => vec![load.kill_in_recovery()],
            FaultScenario::SlowDisk => vec![load.slow_disk()],
            FaultScenario::PacketLoss => vec![load.packet_loss()],
            FaultScenario::StepPartition => load.step_partition(),
            FaultScenario::StepRolling => load.step_rolling(),
            FaultScenario::CutAfterAck => storage.cut_after_ack(),
            FaultScenario::CutAtFlush => storage.cut_at_flush(),
            FaultScenario::DamageLeader => storage.damage_leader(),
            FaultScenario::DamageLagging => storage.damage_lagging(),
            _ => return Ok(vec![self.scenario(scenario)?]),
        };
        plans.into_iter().map(FaultPlan::of).collect()
    }

    fn storage_plans<'a>(&'a self, cast: &'a [String]) -> StoragePlans<'a> {
        StoragePlans {
            storage: self.storage,
            cast,
            length: self.length,
            start_time: self.start_time,
        }
    }

    fn load_plans<'a>(&'a self, cast: &'a [String]) -> LoadPlans<'a> {
        LoadPlans {
            members: self.members,
            hides_followers: self.hides_followers,
            cast,
            length: self.length,
            start_time: self.start_time,
            steps: self.steps,
        }
    }

    fn roles(&self) -> Vec<String> {
        (0..self.members.len()).map(|place| MemberRole(place).to_string()).collect()
    }

    pub(super) fn scenario(&self, scenario: FaultScenario) -> Result<FaultPlan> {
        if scenario == FaultScenario::Blackout {
            return FaultPlan::of(scenario.steps(self.members, self.length));
        }
        if self.has_leader {
            return FaultPlan::of(scenario.steps(&self.roles(), self.length));
        }
        // If there is a leader, it stays one until its turn comes.
        let mut cast = self.members.to_vec();
        let mut steps: Vec<PlanStep> = Vec::new();
        for _ in self.members {
            let offset =
                steps.iter().map(|step| step.end() + self.length / 2).max().unwrap_or_default();
            steps.extend(
                scenario
                    .steps(&cast, self.length)
                    .into_iter()
                    .map(|step| PlanStep { at: step.at + offset, ..step }),
            );
            cast.rotate_left(1);
        }
        FaultPlan::of(steps)
    }

    /// About six faults, two at a time. If there are files to damage, that comes first.
    pub(super) fn random(&self, seed: u64) -> Result<FaultPlan> {
        let kinds =
            self.kinds.iter().copied().filter(|kind| !PlanKind::NOT_GENERATED.contains(kind));
        let builder = FaultPlan::builder(seed).members(self.members).kinds(kinds);
        let plan = builder
            .over(self.length * 7 / 2)
            .mean_gap(self.length / 2)
            .mean_length(self.length)
            .build()?;
        // Nobody knows how long a boot takes, so a later fault of that member would come late.
        let mut booting = BTreeSet::new();
        let mut steps = Vec::from_iter(self.storage_plans(self.members).random_damage(seed));
        let offset = steps.first().map(PlanStep::end).unwrap_or_default();
        for step in plan.steps() {
            if step.fault.members().iter().any(|member| booting.contains(member)) {
                continue;
            }
            if step.fault.kind().cuts_power() {
                booting.extend(step.fault.members());
            }
            steps.push(PlanStep { at: step.at + offset, ..step.clone() });
        }
        steps.extend(self.load_plans(self.members).random_step(seed, &steps));
        FaultPlan::of(steps)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::vm::damage::DamageKind;
    use crate::testing::search::fault_test::storage::DamageTarget;

    #[test]
    fn every_plan_is_valid_for_every_size_and_survives_its_file() {
        let kinds: Vec<_> = PlanKind::every().chain(PlanKind::OF_SERVER).collect();
        let storage = StorageProfile {
            targets: vec![DamageTarget { pattern: "data/*".to_owned(), files: 2 }],
            damage_kinds: DamageKind::all().collect(),
            flush_sizes_kib: (1..50).collect(),
        };
        for size in 1..=7 {
            let members: Vec<_> = (1..=size).map(|number| format!("n{number}")).collect();
            for has_leader in [true, false] {
                let maker = PlanMaker {
                    members: &members,
                    has_leader,
                    hides_followers: has_leader,
                    kinds: &kinds,
                    length: Duration::from_secs(if has_leader { 7 } else { 121 }),
                    start_time: Duration::ZERO,
                    storage: &storage,
                    steps: &[UserStep { name: "compact".to_owned(), command: String::new() }],
                };
                let named = FaultScenario::all()
                    .filter(|it| it.members_min() <= size)
                    .flat_map(|it| maker.plans(it).unwrap());
                for plan in named.chain((0..30).map(|seed| maker.random(seed).unwrap())) {
                    assert_eq!(plan.to_string().parse::<FaultPlan>().unwrap(), plan);
                    let damaged =
                        plan.steps().iter().filter(|step| step.fault.kind() == PlanKind::Damage);
                    assert!(damaged.count() * 2 < size, "{plan}");
                }
            }
        }
    }

    #[test]
    fn followers_that_refuse_reads_get_to_lead_after_their_faults() {
        let maker = PlanMaker {
            members: &["a", "b", "c"].map(String::from),
            has_leader: true,
            hides_followers: true,
            kinds: &[],
            length: Duration::from_secs(4),
            start_time: Duration::ZERO,
            storage: &StorageProfile::default(),
            steps: &[],
        };
        let isolated_by = |scenario| {
            let plan = maker.plans(scenario).unwrap().remove(0);
            let isolations = plan.steps().iter().filter(|it| it.fault.kind() == PlanKind::Isolate);
            isolations.map(|it| it.fault.members().concat()).collect::<Vec<_>>()
        };
        assert_eq!(isolated_by(FaultScenario::KillInRecovery), ["a", "b"]);
        for scenario in
            [FaultScenario::RepeatedKills, FaultScenario::SlowDisk, FaultScenario::PacketLoss]
        {
            assert_eq!(isolated_by(scenario), [2, 0].map(|place| MemberRole(place).to_string()));
        }
    }

    #[test]
    fn without_a_known_leader_each_member_has_its_turn() {
        let members = ["a", "b"].map(String::from);
        let maker = PlanMaker {
            members: &members,
            has_leader: false,
            hides_followers: false,
            kinds: &[],
            length: Duration::from_secs(4),
            start_time: Duration::ZERO,
            storage: &StorageProfile::default(),
            steps: &[],
        };
        assert_eq!(
            maker.scenario(FaultScenario::KillLeader).unwrap(),
            "0s +4s kill a\n6s +4s kill b".parse().unwrap()
        );
    }
}
