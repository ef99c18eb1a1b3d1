//! Defines [`FaultPlan`], a schedule of faults, and validates its steps.
//!
//! A plan is complete before it runs, so it can be printed, edited and replayed. It passes through these files:
//!
//! 1. `random` generates it from a seed, or `text` parses it. `fault` defines the faults that it can contain,
//!    and `end` the conditions that prolong them.
//! 2. This file checks each step, and rejects conflicting steps. That needs no cluster.
//! 3. `run` checks the plan against a cluster, and decides when each fault begins and ends.
//! 4. `kinds` injects and heals each fault, and tells whether it has had its effect. `clock` moves guest clocks.
//!    In a fault test, the hooks in `servers` kill and restart the servers under test.
//! 5. The caller receives the events and the final report that `report` defines.

mod clock;
mod end;
mod fault;
pub(crate) mod kinds;
mod random;
mod report;
mod run;
mod servers;
mod text;

use std::collections::BTreeMap;
use std::time::Duration;

pub use self::end::EndCondition;
pub use self::fault::{PlanKind, PlannedFault};
pub(crate) use self::kinds::server::ServerAction;
pub use self::random::FaultPlanBuilder;
pub use self::report::{PlanEvent, PlanOutcome, PlanReport};
pub(crate) use self::servers::{ClockMover, MemberRole, PlanServers};
use super::link;
use crate::api::vm::{damage, disk};
use crate::base::erased::sort::Sort;
use crate::base::error::{Error, Result};
use crate::base::timeouts;
use crate::model::impairment::DiskImpairment;
use crate::model::spec::Name;

const STEPS_MAX: usize = 10_000;

/// A schedule of faults for [`Cluster::run_plan`](crate::Cluster::run_plan). You can generate a plan from a seed
/// ([`FaultPlan::builder`]), assemble it from steps ([`FaultPlan::of`]) or parse it from text.
///
/// `Display` writes a comment line, which includes the seed of a generated plan, followed by one line per fault: start
/// time, duration and fault. `FromStr` parses that text back into an equal plan. It ignores blank lines and lines that
/// start with `#`, and rejects text with no steps.
///
/// In a [fault test](crate::testing::FaultTest), a step can name a role instead of a member: `@leader`, `@follower-1`,
/// `@follower-2` and so on. It can also have an [`EndCondition`].
///
/// ```
/// use fleetbox::FaultPlan;
///
/// let plan: FaultPlan = "
///     ## A partition and a slow link, then a power cut.
///     1.200s +3.400s partition node-1 / node-2,node-3
///     2s     +1s     link node-3 --latency 300ms --loss 5% --seed 7
///     5s     +2s     isolate node-2
///     6s     +500ms  pause node-1
///     8s     +10s    power-cut node-3
///     8s     +1m     clock node-1 --by=-1h
///     9s     +1s     cut node-1 node-2
/// "
/// .parse()?;
/// assert_eq!(plan.steps().len(), 7);
/// assert_eq!(plan.to_string().parse::<FaultPlan>()?, plan);
/// # Ok::<(), fleetbox::Error>(())
/// ```
#[derive(Debug, Clone)]
pub struct FaultPlan {
    seed: Option<u64>,
    /// The steps, in the order in which they begin.
    steps: Vec<PlanStep>,
    /// The measurements that a fault test stored with this plan when the plan failed. They do not change the schedule,
    /// so they are neither compared nor printed.
    pub(crate) measurements: Option<String>,
}

impl PartialEq for FaultPlan {
    fn eq(&self, other: &Self) -> bool {
        self.seed == other.seed && self.steps == other.steps
    }
}

/// A fault in a plan, with its start time and duration.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct PlanStep {
    /// When the fault starts, relative to the start of the plan.
    pub at: Duration,
    /// How long the fault lasts.
    pub length: Duration,
    /// The fault.
    pub fault: PlannedFault,
    /// What must also have happened before the fault ends.
    pub until: Option<EndCondition>,
}

impl PlanStep {
    /// A fault that begins `at` after the plan's start and lasts for `length`.
    #[must_use]
    pub fn new(at: Duration, length: Duration, fault: PlannedFault) -> Self {
        Self { at, length, fault, until: None }
    }

    /// Keeps the fault active until the condition is met too. Only a fault test can run such a step.
    #[must_use]
    pub fn until(self, condition: EndCondition) -> Self {
        Self { until: Some(condition), ..self }
    }
}

impl FaultPlan {
    /// Returns a builder that generates a plan from a seed. The same seed and settings produce the same plan in every
    /// release and on every host.
    pub fn builder(seed: u64) -> FaultPlanBuilder {
        FaultPlanBuilder::new(seed)
    }

    /// Creates a plan from steps, which may be in any order.
    ///
    /// # Errors
    /// Returns [`ErrorKind::InvalidName`](crate::ErrorKind::InvalidName) if a member name is invalid, and
    /// [`ErrorKind::InvalidSpec`](crate::ErrorKind::InvalidSpec) if:
    /// - The plan has more than 10,000 steps.
    /// - A step has zero length, ends more than a week into the plan, or contains an invalid fault.
    /// - Two VM-level faults (power cut, pause or clock jump) overlap on one member.
    /// - A network fault starts while the plan has one of its members powered off.
    ///
    /// ```
    /// use std::time::Duration;
    /// use fleetbox::{FaultPlan, PlanStep, PlannedFault};
    ///
    /// let isolate = PlannedFault::Isolate { vm: "node-2".into() };
    /// let at = Duration::from_millis(1200);
    /// let length = Duration::from_secs(3);
    /// let plan = FaultPlan::of([PlanStep::new(at, length, isolate)])?;
    /// assert_eq!(plan.to_string(), "# fleetbox fault plan\n1.200s +3.000s isolate node-2\n");
    /// # Ok::<(), fleetbox::Error>(())
    /// ```
    pub fn of(steps: impl IntoIterator<Item = PlanStep>) -> Result<Self> {
        // One extra step is enough to detect an oversized plan, even if the iterator is endless.
        let mut steps: Vec<PlanStep> = steps.into_iter().take(STEPS_MAX + 1).collect();
        if steps.len() > STEPS_MAX {
            let message = format!("a fault plan can contain at most {STEPS_MAX} faults");
            return Err(Error::refused(message, "remove some faults"));
        }
        steps.order_by_key(|step| step.at);
        for step in &steps {
            check_step(step)?;
        }
        check_overlaps(&steps).map_err(|(_, error)| error)?;
        Ok(Self { seed: None, steps, measurements: None })
    }

    /// Returns the seed, if the plan was generated from one.
    #[must_use]
    pub fn seed(&self) -> Option<u64> {
        self.seed
    }

    /// The plan's steps, in the order in which they begin.
    #[must_use]
    pub fn steps(&self) -> &[PlanStep] {
        &self.steps
    }

    /// The time from the plan's start to the end of its last fault.
    #[must_use]
    pub fn span(&self) -> Duration {
        self.steps.iter().map(PlanStep::end).max().unwrap_or_default()
    }
}

impl PlanStep {
    pub(crate) fn end(&self) -> Duration {
        self.at.saturating_add(self.length)
    }
}

/// Validates one step's member names, times and arguments.
fn check_step(step: &PlanStep) -> Result<()> {
    for name in step.fault.members() {
        if !name.starts_with('@') {
            Name::new(name)?;
        } else if MemberRole::of(name).is_none() {
            let shown = format!("{name:.100}");
            return Err(Error::refused(format!("{shown:?} is not a role"), MemberRole::HINT));
        }
    }
    if step.length.is_zero() {
        return Err(refused(step, "has zero duration", "use a duration greater than zero"));
    }
    if step.end() > timeouts::FAULT_PLAN_SPAN_MAX {
        return Err(refused(
            step,
            "ends after more than a week",
            "shorten the plan to a week or less",
        ));
    }
    if let Some((problem, hint)) = step.fault.argument_problem() {
        return Err(refused(step, &problem, hint));
    }
    if let Some(problem) = step.until.and_then(|condition| condition.problem_with(step)) {
        return Err(refused(step, problem, "change the end condition, or leave it out"));
    }
    match &step.fault {
        PlannedFault::Link { impairment, .. } => link::check(impairment),
        PlannedFault::Damage { pattern, .. } => damage::check_pattern(pattern),
        PlannedFault::SlowFlush { by, .. } => {
            disk::check(&DiskImpairment { flush_delay: Some(*by), ..DiskImpairment::default() })
        }
        _ => Ok(()),
    }
}

/// Checks that no step conflicts with an earlier one. `steps` must be sorted by start time. The error includes the
/// index of the later step, so that the parser can report its line.
fn check_overlaps(steps: &[PlanStep]) -> Result<(), (usize, Error)> {
    // A VM-level fault is one that acts on a VM or its server, such as a power cut, pause or clock jump. A member can
    // have only one at a time, so only its latest one can still be active.
    let mut last_vm_fault: BTreeMap<&str, &PlanStep> = BTreeMap::new();
    for (index, step) in steps.iter().enumerate() {
        let is_vm_level = step.fault.kind().is_vm_level();
        for vm in step.fault.members() {
            let Some(earlier) = last_vm_fault.get(vm) else { continue };
            if earlier.end() <= step.at {
                continue;
            }
            // Other faults, such as a partition, may begin on a paused member, but not on one that is powered off,
            // because injecting a fault requires a running VM.
            if is_vm_level || earlier.fault.kind().cuts_power() {
                let problem = format!("begins while {vm} is still affected by `{earlier}`");
                let hint = "schedule the two faults so that they do not overlap";
                return Err((index, refused(step, &problem, hint)));
            }
        }
        if is_vm_level {
            last_vm_fault.extend(step.fault.members().into_iter().map(|vm| (vm, step)));
        }
    }
    Ok(())
}

fn refused(step: &PlanStep, problem: &str, hint: &str) -> Error {
    Error::refused(format!("the fault `{step}` {problem}"), hint)
}
