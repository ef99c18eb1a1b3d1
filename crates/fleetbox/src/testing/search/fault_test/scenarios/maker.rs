//! What a test's plans are made from, the drafts in which they are written, and the random plans.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::api::cluster::{FaultPlan, MemberRole, PlanKind, PlanStep, PlannedFault};
use crate::base::error::Result;
use crate::base::splitmix;
use crate::testing::search::fault_test::FaultTest;
use crate::testing::search::fault_test::profile::SystemProfile;
use crate::testing::search::fault_test::storage::StorageProfile;

pub(super) const AT_ONCE: Duration = Duration::ZERO;
/// The length of a fault that is over as soon as its own work is: a restart, a boot, damage or a step.
pub(super) const BRIEF: Duration = Duration::from_secs(1);

#[derive(Clone, Default)]
pub(in crate::testing::search::fault_test) struct PlanMaker {
    pub members: Vec<String>,
    /// The roles if the leader is known, and otherwise the members. The leader comes first.
    pub roles: Vec<String>,
    /// Only the leader answers reads, but another member can take its place.
    pub followers_refuse_reads: bool,
    pub is_unthrottled: bool,
    /// How long a fault lasts, which is long enough for a failover.
    pub fault_length: Duration,
    /// In whole seconds, which keeps the plans readable.
    pub start_time: Duration,
    pub storage: StorageProfile,
    /// The names of the user's steps.
    pub steps: Vec<String>,
}

/// A plan whose faults are still text, as in a plan file.
#[derive(Clone, Default)]
pub(super) struct PlanDraft(Vec<DraftLine>);

#[derive(Clone)]
struct DraftLine {
    at: Duration,
    length: Duration,
    fault: String,
}

impl PlanDraft {
    pub(super) fn starting_with(length: Duration, fault: String) -> Self {
        Self::default().add(AT_ONCE, length, fault)
    }

    pub(super) fn add(mut self, at: Duration, length: Duration, fault: String) -> Self {
        self.0.push(DraftLine { at, length, fault });
        self
    }

    /// Adds `fault` for each of these members.
    pub(super) fn add_each(
        self,
        at: Duration,
        length: Duration,
        members: &[String],
        fault: impl Fn(&str) -> String,
    ) -> Self {
        members.iter().fold(self, |plan, member| plan.add(at, length, fault(member)))
    }

    /// Adds a fault that begins `gap` after all others have ended, or at once if it is the first.
    pub(super) fn then(self, gap: Duration, length: Duration, fault: String) -> Self {
        let at = self.next_start(gap);
        self.add(at, length, fault)
    }

    pub(super) fn next_start(&self, gap: Duration) -> Duration {
        self.0.iter().map(|line| line.at + line.length + gap).max().unwrap_or_default()
    }

    pub(super) fn steps(&self) -> Result<Vec<PlanStep>> {
        let parse = |line: &DraftLine| {
            let step = format!("0s +1ms {}", line.fault).parse()?;
            Ok(PlanStep { at: line.at, length: line.length, ..step })
        };
        self.0.iter().map(parse).collect()
    }
}

impl PlanMaker {
    pub(in crate::testing::search::fault_test) fn new(
        test: &FaultTest,
        profile: &SystemProfile,
    ) -> Self {
        let members = profile.members.clone();
        let roles = (0..members.len()).map(|place| MemberRole(place).to_string());
        Self {
            roles: if profile.leader.is_some() { roles.collect() } else { members.clone() },
            members,
            followers_refuse_reads: !profile.all_answer_reads && profile.failover.is_some(),
            is_unthrottled: test.is_unthrottled(),
            fault_length: profile.fault_length(),
            start_time: Duration::from_secs(profile.start_time.as_secs()),
            storage: profile.storage.clone(),
            steps: test.load.steps.iter().map(|step| step.name.clone()).collect(),
        }
    }

    pub(super) fn leader(&self) -> &str {
        &self.roles[0]
    }

    pub(super) fn followers(&self) -> &[String] {
        &self.roles[1..]
    }

    /// The size of the largest minority.
    pub(super) fn minority_size(&self) -> usize {
        (self.roles.len() - 1) / 2
    }

    /// Long enough for a server to start, and for a failover after that.
    pub(super) fn recovery_time(&self) -> Duration {
        self.fault_length + self.start_time
    }

    /// If the leader is unknown, each member has its turn. A leader stays one until its turn comes.
    pub(super) fn aimed_at_leader(&self, write: fn(&Self) -> PlanDraft) -> PlanDraft {
        if self.roles != self.members {
            return write(self);
        }
        let mut plan = PlanDraft::default();
        let mut turn = self.clone();
        for _ in &self.members {
            let offset = plan.next_start(self.fault_length / 2);
            for line in write(&turn).0 {
                plan = plan.add(offset + line.at, line.length, line.fault);
            }
            turn.roles.rotate_left(1);
        }
        plan
    }

    /// About six faults, two at a time. If there are files to damage, that comes first.
    pub(in crate::testing::search::fault_test) fn random(
        &self,
        seed: u64,
        kinds: &[PlanKind],
    ) -> Result<FaultPlan> {
        let kinds = kinds.iter().copied().filter(|kind| !PlanKind::NOT_GENERATED.contains(kind));
        let builder = FaultPlan::builder(seed).members(&self.members).kinds(kinds);
        let plan = builder
            .over(self.fault_length * 7 / 2)
            .mean_gap(self.fault_length / 2)
            .mean_length(self.fault_length)
            .build()?;
        // Nobody knows how long a boot takes, so a later fault of that member would come late.
        let mut booting = BTreeSet::new();
        let mut steps = Vec::from_iter(self.random_damage(seed));
        let offset = steps.first().map_or_default(PlanStep::end);
        for step in plan.steps() {
            if step.fault.members().iter().any(|member| booting.contains(member)) {
                continue;
            }
            if step.fault.kind().cuts_power() {
                booting.extend(step.fault.members());
            }
            steps.push(PlanStep { at: step.at + offset, ..step.clone() });
        }
        steps.extend(self.random_step(seed, &steps));
        FaultPlan::of(steps)
    }

    /// `None` if there is nothing to damage, or if one member is no minority.
    fn random_damage(&self, seed: u64) -> Option<PlanStep> {
        let fault = PlannedFault::Damage {
            vm: pick(&self.members, seed, 0)?.clone(),
            pattern: pick(&self.storage.targets, seed, 1)?.pattern.clone(),
            kind: *pick(&self.storage.damage_kinds, seed, 2)?,
            seed,
        };
        (self.minority_size() > 0)
            .then(|| PlanStep::new(self.fault_length, self.recovery_time(), fault))
    }

    /// One of the user's steps, somewhere among these faults. It comes before its member loses power or is paused.
    fn random_step(&self, seed: u64, faults: &[PlanStep]) -> Option<PlanStep> {
        let name = pick(&self.steps, seed, 3)?.clone();
        let vm = pick(&self.members, seed, 4)?.clone();
        let span = faults.iter().map(PlanStep::end).max().unwrap_or_default();
        let stops_vm = |it: &&PlanStep| {
            (it.fault.kind().cuts_power() || it.fault.kind() == PlanKind::Pause)
                && it.fault.members().contains(&vm.as_str())
        };
        let latest = faults.iter().find(stops_vm).map_or(span, |it| it.at);
        let at_ms = splitmix::after(seed, 5).checked_rem(latest.as_millis() as u64);
        let at = at_ms.map_or(span, Duration::from_millis);
        Some(PlanStep::new(at, BRIEF, PlannedFault::Run { vm, name }))
    }
}

/// Chooses by the random number that has this index in the seed's sequence.
fn pick<T>(choices: &[T], seed: u64, index: u64) -> Option<&T> {
    choices.get((splitmix::after(seed, index) as usize).checked_rem(choices.len())?)
}
