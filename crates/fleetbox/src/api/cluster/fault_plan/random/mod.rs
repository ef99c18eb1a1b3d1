//! Generates a fault plan from a seed.
//!
//! Users replay recorded seeds, so a seed must give the same plan in every release and on every host. All draws use
//! integer arithmetic and come from one sequence: adding, removing or reordering a draw changes the plan, as does
//! changing its range. A new kind of fault must leave the draws of the existing kinds unchanged.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{FaultPlan, PlanKind, PlanStep, PlannedFault};
use crate::base::error::{Error, Result};
use crate::base::{splitmix, timeouts};
use crate::model::impairment::Impairment;
use crate::model::spec::Name;

/// The default duration of a plan.
const DEFAULT_SPAN: Duration = Duration::from_mins(1);
/// The default for both the mean gap between faults and their mean duration.
const DEFAULT_MEAN: Duration = Duration::from_secs(5);
/// The exclusive bound on the seed of a link fault or torn cut, which keeps it short enough to read out.
const FAULT_SEED_LIMIT: u64 = 1 << 32;
const CLOCK_JUMP_SECONDS_MAX: u64 = 3600;

/// [Generates](FaultPlanBuilder::build) a random fault plan from a seed. Created by [`FaultPlan::builder`].
///
/// Faults may overlap, but each member has at most one VM-level fault (power cut, pause or clock jump) at a time. All
/// times are whole milliseconds.
///
/// ```
/// use std::time::Duration;
/// use fleetbox::{FaultPlan, PlanKind};
///
/// let plan = FaultPlan::builder(42)
///     .over(Duration::from_secs(30))
///     .members(["node-1", "node-2", "node-3"])
///     .kinds([PlanKind::Partition, PlanKind::PowerCut])
///     .build()?;
/// print!("{plan}");
/// # Ok::<(), fleetbox::Error>(())
/// ```
#[derive(Debug, Clone)]
#[must_use = "no plan is generated until `build` is called"]
pub struct FaultPlanBuilder {
    seed: u64,
    over: Duration,
    members: Vec<String>,
    kinds: Vec<PlanKind>,
    mean_gap: Duration,
    mean_length: Duration,
}

impl FaultPlanBuilder {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            seed,
            over: DEFAULT_SPAN,
            members: Vec::new(),
            kinds: PlanKind::ALL.to_vec(),
            mean_gap: DEFAULT_MEAN,
            mean_length: DEFAULT_MEAN,
        }
    }

    /// Sets the duration of the plan, up to a week. All faults start and end within it. Default: one minute.
    pub fn over(mut self, over: Duration) -> Self {
        self.over = over;
        self
    }

    /// Sets the members to inject faults into. Their order affects the generated plan. There is no default.
    pub fn members<I: IntoIterator<Item: Into<String>>>(mut self, members: I) -> Self {
        self.members = members.into_iter().map(Into::into).collect();
        self
    }

    /// Sets the fault kinds to choose from, with equal probability. Their order does not matter. Kinds that need two
    /// members are skipped if only one is available. Default: [`PlanKind::ALL`].
    pub fn kinds(mut self, kinds: impl IntoIterator<Item = PlanKind>) -> Self {
        self.kinds = kinds.into_iter().collect();
        self
    }

    /// Sets the mean time between the starts of consecutive faults, at least one millisecond. Each gap is 0.5 to 1.5
    /// times the mean. Default: 5 s.
    pub fn mean_gap(mut self, gap: Duration) -> Self {
        self.mean_gap = gap;
        self
    }

    /// Sets the mean fault duration, at least one millisecond. Each fault lasts 0.5 to 1.5 times the mean, but never
    /// past the end of the plan. Default: 5 s.
    pub fn mean_length(mut self, length: Duration) -> Self {
        self.mean_length = length;
        self
    }

    /// Generates the plan.
    ///
    /// # Errors
    /// - [`ErrorKind::InvalidSpec`](crate::ErrorKind::InvalidSpec) if there are no members, a member is named twice, no
    ///   fault kind applies, a duration is too short or too long, or there could be more than 10,000 faults.
    /// - [`ErrorKind::InvalidName`](crate::ErrorKind::InvalidName) if a name is invalid.
    pub fn build(self) -> Result<FaultPlan> {
        self.check()?;
        // Put the kinds in a fixed order, so that the caller's order and duplicates do not affect the plan.
        let kinds: Vec<PlanKind> = PlanKind::every()
            .chain(PlanKind::OF_SERVER)
            .filter(|kind| self.kinds.contains(kind))
            .collect();
        let mut generator = PlanGenerator {
            rng: RandomNumbers::new(self.seed),
            members: &self.members,
            busy_until: BTreeMap::new(),
            off_until: BTreeMap::new(),
        };
        let span_ms = ms(self.over);
        let mean_gap_ms = ms(self.mean_gap);
        let mean_length_ms = ms(self.mean_length);
        let mut steps = Vec::new();
        let mut at_ms = generator.rng.around(mean_gap_ms);
        while at_ms < span_ms {
            let length_ms = generator.rng.around(mean_length_ms).min(span_ms - at_ms);
            if let Some(fault) = generator.draw_fault(&kinds, at_ms) {
                generator.reserve_members(&fault, at_ms + length_ms);
                let at = Duration::from_millis(at_ms);
                let length = Duration::from_millis(length_ms);
                steps.push(PlanStep::new(at, length, fault));
            }
            at_ms += generator.rng.around(mean_gap_ms);
        }
        let plan = FaultPlan::of(steps)?;
        Ok(FaultPlan { seed: Some(self.seed), ..plan })
    }

    /// Generates the plan for `seed + number`. Uses `all` as the members if the builder has none.
    pub(crate) fn nth(&self, number: u64, all: &[String]) -> Result<FaultPlan> {
        let members = if self.members.is_empty() { all } else { &self.members }.to_vec();
        Self { seed: self.seed.wrapping_add(number), members, ..self.clone() }.build()
    }

    fn check(&self) -> Result<()> {
        for (index, member) in self.members.iter().enumerate() {
            Name::new(member)?;
            if self.members[..index].contains(member) {
                return Err(Error::refused(
                    format!("the fault plan names {member} twice"),
                    "name each member once",
                ));
            }
        }
        if self.members.is_empty() {
            return Err(Error::refused(
                "the fault plan has no members",
                "list the members to inject faults into",
            ));
        }
        if let Some(kind) = self.kinds.iter().find(|kind| PlanKind::NOT_GENERATED.contains(kind)) {
            return Err(Error::refused(
                format!("`{kind}` faults cannot be generated"),
                "write such steps yourself, or use a fault test",
            ));
        }
        if self.kinds.iter().all(|kind| self.members.len() < 2 && kind.needs_two()) {
            return Err(Error::refused(
                "none of the selected fault kinds works with a single member",
                "add more fault kinds or more members",
            ));
        }
        if self.over > timeouts::FAULT_PLAN_SPAN_MAX {
            return Err(Error::refused(
                "the fault plan is longer than a week",
                "shorten the plan to a week or less",
            ));
        }
        for (setting, time) in
            [("span", self.over), ("mean gap", self.mean_gap), ("mean length", self.mean_length)]
        {
            if time < Duration::from_millis(1) {
                return Err(Error::refused(
                    format!("a {setting} of {} is too short", humantime::format_duration(time)),
                    "use at least a millisecond",
                ));
            }
        }
        // Assume that every gap is the minimum, half of the mean, so that the check holds for any seed.
        if ms(self.over) / (ms(self.mean_gap) / 2).max(1) > super::STEPS_MAX as u64 {
            return Err(Error::refused(
                format!("the fault plan may have more than {} faults", super::STEPS_MAX),
                "use a longer gap or a shorter span",
            ));
        }
        Ok(())
    }
}

fn ms(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// The state of a plan that is being generated.
struct PlanGenerator<'a> {
    rng: RandomNumbers,
    members: &'a [String],
    /// When each member's latest VM-level fault ends, in milliseconds.
    busy_until: BTreeMap<String, u64>,
    /// When each member's latest power cut ends, in milliseconds.
    off_until: BTreeMap<String, u64>,
}

impl PlanGenerator<'_> {
    /// Draws a fault that begins `at_ms` into the plan. Returns `None` if no kind has enough free members.
    fn draw_fault(&mut self, kinds: &[PlanKind], at_ms: u64) -> Option<PlannedFault> {
        let first = self.rng.below(kinds.len() as u64) as usize;
        // If the drawn kind lacks free members, try the following kinds. A skipped kind consumes no random numbers.
        for offset in 0..kinds.len() {
            let kind = kinds[(first + offset) % kinds.len()];
            if let Some(fault) = self.draw_of_kind(kind, at_ms) {
                return Some(fault);
            }
        }
        None
    }

    /// Draws the members and arguments for one kind of fault. Returns `None` if too few members are free.
    fn draw_of_kind(&mut self, kind: PlanKind, at_ms: u64) -> Option<PlannedFault> {
        // These are the rules of `check_overlaps`: VM-level faults, such as power cuts, pauses and clock jumps, exclude
        // each other on one member. Any other fault only needs its members to be on.
        let blocked_until = if kind.is_vm_level() { &self.busy_until } else { &self.off_until };
        let is_free = |vm: &&String| blocked_until.get(*vm).is_none_or(|until| *until <= at_ms);
        let mut free: Vec<String> = self.members.iter().filter(is_free).cloned().collect();
        let members_needed = if kind.needs_two() { 2 } else { 1 };
        if free.len() < members_needed {
            return None;
        }
        Some(match kind {
            PlanKind::Partition => {
                self.rng.shuffle(&mut free);
                // Leave at least one member on each side.
                let split = 1 + self.rng.below(free.len() as u64 - 1) as usize;
                let other = free.split_off(split);
                PlannedFault::Partition { groups: vec![free, other] }
            }
            PlanKind::Cut => {
                let from = self.rng.take(&mut free);
                let to = self.rng.take(&mut free);
                PlannedFault::Cut { from, to }
            }
            PlanKind::Isolate => PlannedFault::Isolate { vm: self.rng.take(&mut free) },
            PlanKind::Link => self.draw_link(free),
            // `check` has rejected these kinds, which need knowledge of the program under test.
            PlanKind::Damage | PlanKind::CutAtFlush | PlanKind::CutAfterAck | PlanKind::Run => {
                return None;
            }
            PlanKind::PowerCut => PlannedFault::PowerCut { vm: self.rng.take(&mut free) },
            PlanKind::Pause => PlannedFault::Pause { vm: self.rng.take(&mut free) },
            PlanKind::Kill => PlannedFault::Kill { vm: self.rng.take(&mut free) },
            PlanKind::PauseProcess => PlannedFault::PauseProcess { vm: self.rng.take(&mut free) },
            PlanKind::SlowFlush => PlannedFault::SlowFlush {
                vm: self.rng.take(&mut free),
                // 100 ms to 2 s.
                by: Duration::from_millis(100 * (1 + self.rng.below(20))),
            },
            PlanKind::TornCut => PlannedFault::TornCut {
                vm: self.rng.take(&mut free),
                seed: self.rng.below(FAULT_SEED_LIMIT),
            },
            PlanKind::Blackout => {
                self.rng.shuffle(&mut free);
                let count = 2 + self.rng.below(free.len() as u64 - 1) as usize;
                free.truncate(count);
                PlannedFault::Blackout { vms: free }
            }
            PlanKind::ClockJump => {
                let vm = self.rng.take(&mut free);
                let by_ms = (1 + self.rng.below(CLOCK_JUMP_SECONDS_MAX)).cast_signed() * 1000;
                let by_ms = if self.rng.below(2) == 0 { by_ms } else { -by_ms };
                PlannedFault::ClockJump { vm, by_ms }
            }
        })
    }

    /// Draws a link fault for one member or a pair. It has one impairment: 10 to 500 ms of latency with 20% jitter,
    /// 1 to 30% loss, or a bandwidth limit of 100 kbit/s to 10 Mbit/s.
    fn draw_link(&mut self, mut free: Vec<String>) -> PlannedFault {
        let vm = self.rng.take(&mut free);
        // The draw happens even if no peer is free. Swapping the operands would skip it and shift all later draws.
        let has_peer = self.rng.below(2) == 0 && !free.is_empty();
        let peer = if has_peer { Some(self.rng.take(&mut free)) } else { None };
        let mut impairment = Impairment::default();
        match self.rng.below(3) {
            0 => {
                let latency_ms = 10 * (1 + self.rng.below(50));
                impairment.latency = Duration::from_millis(latency_ms);
                impairment.jitter = Duration::from_millis(latency_ms / 5);
            }
            1 => impairment.loss = f64::from(1 + self.rng.below(30) as u32) / 100.0,
            _ => impairment.bandwidth_kbit_per_s = Some(100 * (1 + self.rng.below(100))),
        }
        let seed = Some(self.rng.below(FAULT_SEED_LIMIT));
        PlannedFault::Link { vm, peer, impairment, seed }
    }

    /// Marks the members of a VM-level fault as busy until `end_ms`.
    fn reserve_members(&mut self, fault: &PlannedFault, end_ms: u64) {
        let kind = fault.kind();
        if !kind.is_vm_level() {
            return;
        }
        for vm in fault.members() {
            self.busy_until.insert(vm.to_owned(), end_ms);
            if kind.cuts_power() {
                self.off_until.insert(vm.to_owned(), end_ms);
            }
        }
    }
}

/// The `SplitMix64` sequence for a seed. A third-party generator could change its sequence between versions.
struct RandomNumbers {
    seed: u64,
    count: u64,
}

impl RandomNumbers {
    fn new(seed: u64) -> Self {
        Self { seed, count: 0 }
    }

    fn next(&mut self) -> u64 {
        self.count += 1;
        splitmix::after(self.seed, self.count - 1)
    }

    /// Draws a number in `0..count`, where `count` must not be 0, by multiplying and shifting (Lemire 2019). The
    /// paper's bias correction is omitted because the ranges here are small.
    fn below(&mut self, count: u64) -> u64 {
        ((u128::from(self.next()) * u128::from(count)) >> 64) as u64
    }

    /// Draws a number between half and one and a half times `mean`, at least 1.
    fn around(&mut self, mean: u64) -> u64 {
        (mean / 2).saturating_add(self.below(mean.saturating_add(1))).max(1)
    }

    /// Removes and returns a random element.
    fn take(&mut self, from: &mut Vec<String>) -> String {
        let index = self.below(from.len() as u64) as usize;
        from.remove(index)
    }

    /// A Fisher-Yates shuffle.
    fn shuffle(&mut self, all: &mut [String]) {
        for last in (1..all.len()).rev() {
            let other = self.below(last as u64 + 1) as usize;
            all.swap(last, other);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::error::ErrorKind;

    fn three(seed: u64) -> FaultPlanBuilder {
        FaultPlan::builder(seed).members(["node-1", "node-2", "node-3"])
    }

    /// The expected numbers are from the `SplitMix64` reference implementation for the seed 1234567.
    #[test]
    fn the_dice_are_those_of_the_paper() {
        let mut rng = RandomNumbers::new(1_234_567);
        let drawn: Vec<u64> = (0..3).map(|_| rng.next()).collect();
        assert_eq!(
            drawn,
            [6_457_827_717_110_365_317, 3_203_168_211_198_807_973, 9_817_491_932_198_370_423]
        );
    }

    /// The expected plan was recorded once and must never change.
    #[test]
    fn a_seed_draws_the_same_plan_for_ever() {
        let plan = three(42).over(Duration::from_secs(150)).build().unwrap();
        assert_eq!(plan.to_string(), include_str!("seed-42.txt"));
    }

    #[test]
    fn every_seed_gives_a_plan_that_makes_sense() {
        let s = Duration::from_secs;
        for seed in 0..300 {
            let members = ["a", "b", "c", "d"].into_iter().take(1 + (seed % 4) as usize);
            let plan = FaultPlan::builder(seed)
                .members(members)
                .over(s(120))
                .mean_gap(s(1))
                .mean_length(s(6))
                .build()
                .unwrap();
            assert!(plan.span() <= s(120));
            // A single member is often powered off, and no fault can begin during that time.
            let least = if seed % 4 == 0 { 20 } else { 60 };
            assert!((least..=240).contains(&plan.steps().len()), "{}", plan.steps().len());
            assert_eq!(plan.to_string().parse::<FaultPlan>().unwrap(), plan);
        }
    }

    #[test]
    fn only_what_was_asked_for_is_drawn_and_times_are_as_asked() {
        let kinds = [PlanKind::Pause, PlanKind::Link];
        let s = Duration::from_secs;
        let plan = three(5).kinds(kinds).over(s(2000)).mean_gap(s(10)).mean_length(s(2)).build();
        let plan = plan.unwrap();
        assert!(plan.steps().iter().all(|step| kinds.contains(&step.fault.kind())));
        assert!(kinds.iter().all(|kind| plan.steps().iter().any(|s| s.fault.kind() == *kind)));
        assert!((170..=230).contains(&plan.steps().len()), "{}", plan.steps().len());
        assert!(plan.steps().iter().all(|step| step.length >= s(1) && step.length <= s(3)));
    }

    #[test]
    fn faults_of_the_greatest_length_last_to_the_end_of_the_plan() {
        let over = Duration::from_secs(50);
        let plan = three(5).over(over).mean_length(Duration::MAX).build().unwrap();
        assert_eq!(plan.steps().iter().map(PlanStep::end).min(), Some(over));
    }

    #[test]
    fn what_cannot_be_drawn_is_refused() {
        let zero = Duration::ZERO;
        for bad in [
            FaultPlan::builder(1),
            three(1).members(["a", "a"]),
            three(1).kinds([]),
            three(1).members(["a"]).kinds([PlanKind::Cut, PlanKind::Partition]),
            three(1).over(zero),
            three(1).mean_gap(zero),
            three(1).mean_length(zero),
            three(1).over(timeouts::FAULT_PLAN_SPAN_MAX + Duration::from_secs(1)),
            three(1).mean_gap(Duration::from_millis(1)),
        ] {
            let error = bad.build().unwrap_err();
            assert_eq!(error.kind(), ErrorKind::InvalidSpec);
            assert!(error.hint_text().is_some(), "{}", error.report());
        }
        assert_eq!(three(1).members(["../x"]).build().unwrap_err().kind(), ErrorKind::InvalidName);
    }
}
