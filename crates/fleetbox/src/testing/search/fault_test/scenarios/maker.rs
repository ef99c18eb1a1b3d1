//! The building blocks for a fault test's plans, and the generator of its random plans.
//!
//! [`PlanMaker`] contains the facts that a plan may depend on, most of which the test has measured beforehand. The
//! function of each *scenario*, a built-in sequence of faults, uses them to write a [`PlanDraft`], in which each fault
//! is spelled as in a plan file. Nothing here does I/O.
//!
//! To *damage* a member is to corrupt one of its files. The *user's steps* are commands, such as a compaction, that a
//! plan can run, whereas a `PlanStep` is any line of a plan.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::api::cluster::{FaultPlan, MemberRole, PlanKind, PlanStep, PlannedFault};
use crate::base::error::Result;
use crate::base::splitmix;
use crate::testing::search::fault_test::FaultTest;
use crate::testing::search::fault_test::profile::SystemProfile;
use crate::testing::search::fault_test::storage::StorageProfile;

/// A start time or a gap of zero.
pub(super) const AT_ONCE: Duration = Duration::ZERO;
/// The planned duration of a fault that should end as soon as possible, such as a restart, a reboot or a user's step.
pub(super) const BRIEF: Duration = Duration::from_secs(1);

// Each random choice uses a fixed position in the seed's sequence of random numbers. A seed must keep producing the
// same plan, so these must not change.
const DRAW_DAMAGED_MEMBER: u64 = 0;
const DRAW_DAMAGE_PATTERN: u64 = 1;
const DRAW_DAMAGE_KIND: u64 = 2;
const DRAW_STEP_NAME: u64 = 3;
const DRAW_STEP_MEMBER: u64 = 4;
const DRAW_STEP_TIME: u64 = 5;

/// The inputs from which a test's plans are built.
#[derive(Clone, Default)]
pub(in crate::testing::search::fault_test) struct PlanMaker {
    /// The labels of the members.
    pub members: Vec<String>,
    /// The names for the leader and then for each follower: `@leader`, `@follower-1` and so on. If the test cannot
    /// identify the leader, these are the members' labels instead, and the first member stands in for the leader.
    pub roles: Vec<String>,
    /// Some members refuse reads, but the system can fail over. A follower's data can then only be checked by making
    /// that follower the leader.
    pub followers_refuse_reads: bool,
    /// Whether the clients write as fast as they can.
    pub is_unthrottled: bool,
    /// The usual duration of a fault, which is long enough for a failover.
    pub fault_length: Duration,
    /// How long the servers take to start, rounded down to whole seconds to keep the plans readable.
    pub start_time: Duration,
    pub storage: StorageProfile,
    /// The names of the user's steps.
    pub steps: Vec<String>,
}

/// A plan under construction, whose faults are still text.
#[derive(Clone, Default)]
pub(super) struct PlanDraft(Vec<DraftLine>);

#[derive(Clone)]
struct DraftLine {
    start: Duration,
    length: Duration,
    /// The fault as a plan file spells it, such as `isolate @leader`.
    fault: String,
}

impl PlanDraft {
    /// Returns a draft with one fault, which begins at once.
    pub(super) fn starting_with(length: Duration, fault: String) -> Self {
        Self::default().add(AT_ONCE, length, fault)
    }

    /// Adds a fault. `start` counts from the beginning of the plan.
    pub(super) fn add(mut self, start: Duration, length: Duration, fault: String) -> Self {
        self.0.push(DraftLine { start, length, fault });
        self
    }

    /// Adds simultaneous faults, one for each of these members.
    pub(super) fn add_each(
        mut self,
        start: Duration,
        length: Duration,
        members: &[String],
        fault_for: impl Fn(&str) -> String,
    ) -> Self {
        for member in members {
            self.0.push(DraftLine { start, length, fault: fault_for(member) });
        }
        self
    }

    /// Adds a fault that begins `gap` after all others have ended, or at once if it is the first.
    pub(super) fn then(self, gap: Duration, length: Duration, fault: String) -> Self {
        let start = self.next_start(gap);
        self.add(start, length, fault)
    }

    /// Returns the time `gap` after the end of the last fault, or zero if there is no fault yet.
    pub(super) fn next_start(&self, gap: Duration) -> Duration {
        self.0.iter().map(|line| line.start + line.length + gap).max().unwrap_or_default()
    }

    /// Parses the faults, and returns them as the steps of a plan.
    pub(super) fn steps(&self) -> Result<Vec<PlanStep>> {
        let mut steps = Vec::new();
        for line in &self.0 {
            // The parser needs a whole line, so it gets placeholder times, which are then replaced.
            let parsed: PlanStep = format!("0s +1ms {}", line.fault).parse()?;
            steps.push(PlanStep { at: line.start, length: line.length, ..parsed });
        }
        Ok(steps)
    }
}

impl PlanMaker {
    pub(in crate::testing::search::fault_test) fn new(
        test: &FaultTest,
        profile: &SystemProfile,
    ) -> Self {
        let members = profile.members.clone();
        let roles = if profile.leader.is_some() {
            (0..members.len()).map(|index| MemberRole(index).to_string()).collect()
        } else {
            members.clone()
        };
        Self {
            members,
            roles,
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

    /// Returns the size of the largest minority, which is how many members can fail while a majority remains.
    pub(super) fn minority_size(&self) -> usize {
        (self.roles.len() - 1) / 2
    }

    /// Returns a time that is long enough for a server to start, and for a failover after that.
    pub(super) fn recovery_time(&self) -> Duration {
        self.fault_length + self.start_time
    }

    /// Calls `build` to get a plan whose faults hit the leader.
    ///
    /// If the leader is unknown, the faults are repeated with each member in the leader's role. The real leader should
    /// keep its position while the others are hit, so one of the repeats reaches it.
    pub(super) fn aimed_at_leader(&self, build: fn(&Self) -> PlanDraft) -> PlanDraft {
        // Without a known leader, `roles` contains the members' labels.
        let is_leader_known = self.roles != self.members;
        if is_leader_known {
            return build(self);
        }

        let mut plan = PlanDraft::default();
        let mut rotated = self.clone();
        for _ in &self.members {
            let offset = plan.next_start(self.fault_length / 2);
            for line in build(&rotated).0 {
                plan = plan.add(offset + line.start, line.length, line.fault);
            }
            rotated.roles.rotate_left(1);
        }
        plan
    }

    /// Returns the random plan for a seed, with about six faults of the given kinds, and about two at a time. If the
    /// test has files to damage, the plan begins with damage. If it has steps, the plan runs one of them.
    pub(in crate::testing::search::fault_test) fn random(
        &self,
        seed: u64,
        kinds: &[PlanKind],
    ) -> Result<FaultPlan> {
        // The generator cannot make faults that need knowledge of the system, such as a file to damage or a flush to
        // aim at. Damage and the user's steps are added separately below.
        let kinds = kinds.iter().copied().filter(|kind| !PlanKind::NOT_GENERATED.contains(kind));
        let generated = FaultPlan::builder(seed)
            .members(&self.members)
            .kinds(kinds)
            .over(self.fault_length * 7 / 2)
            .mean_gap(self.fault_length / 2)
            .mean_length(self.fault_length)
            .build()?;

        // The generated faults are shifted to begin after the damage.
        let mut steps = Vec::new();
        let mut offset = Duration::ZERO;
        if let Some(damage) = self.random_damage(seed) {
            offset = damage.end();
            steps.push(damage);
        }

        // The duration of a boot is unknown, so any later fault of a member that has lost power could come late. Such
        // faults are dropped.
        let mut rebooted = BTreeSet::new();
        for step in generated.steps() {
            if step.fault.members().iter().any(|member| rebooted.contains(member)) {
                continue;
            }
            if step.fault.kind().cuts_power() {
                rebooted.extend(step.fault.members());
            }
            steps.push(PlanStep { at: step.at + offset, ..step.clone() });
        }

        if let Some(user_step) = self.random_user_step(seed, &steps) {
            steps.push(user_step);
        }
        FaultPlan::of(steps)
    }

    /// Returns a step that damages a file on one member. Returns `None` if there is nothing to damage, or if the
    /// cluster is too small to keep a majority without that member.
    fn random_damage(&self, seed: u64) -> Option<PlanStep> {
        let vm = pick(&self.members, seed, DRAW_DAMAGED_MEMBER)?.clone();
        let pattern = pick(&self.storage.targets, seed, DRAW_DAMAGE_PATTERN)?.pattern.clone();
        let kind = *pick(&self.storage.damage_kinds, seed, DRAW_DAMAGE_KIND)?;
        if self.minority_size() == 0 {
            return None;
        }
        let fault = PlannedFault::Damage { vm, pattern, kind, seed };
        Some(PlanStep::new(self.fault_length, self.recovery_time(), fault))
    }

    /// Returns a plan step that runs one of the user's steps at a random time during these faults, or `None` if the
    /// test has no steps.
    fn random_user_step(&self, seed: u64, faults: &[PlanStep]) -> Option<PlanStep> {
        let name = pick(&self.steps, seed, DRAW_STEP_NAME)?.clone();
        let vm = pick(&self.members, seed, DRAW_STEP_MEMBER)?.clone();

        // The command needs a running VM, so it starts before the first fault that powers off or pauses its VM.
        let plan_end = faults.iter().map(PlanStep::end).max().unwrap_or_default();
        let first_stop = faults.iter().find(|step| {
            let kind = step.fault.kind();
            (kind.cuts_power() || kind == PlanKind::Pause)
                && step.fault.members().contains(&vm.as_str())
        });
        let latest_start_ms = first_stop.map_or(plan_end, |step| step.at).as_millis() as u64;

        // If that fault begins at once, there is no time before it, so the command runs after all faults.
        let start = match splitmix::after(seed, DRAW_STEP_TIME).checked_rem(latest_start_ms) {
            Some(start_ms) => Duration::from_millis(start_ms),
            None => plan_end,
        };
        Some(PlanStep::new(start, BRIEF, PlannedFault::Run { vm, name }))
    }
}

/// Picks one of the choices, using the random number at position `draw` in the seed's sequence. Returns `None` if there
/// are no choices.
fn pick<T>(choices: &[T], seed: u64, draw: u64) -> Option<&T> {
    if choices.is_empty() {
        return None;
    }
    let random = splitmix::after(seed, draw) as usize;
    Some(&choices[random % choices.len()])
}
