//! Owns [`FaultPlan`], a schedule of faults, and its checks. `draw` makes a plan from a seed, `text` writes and reads
//! it, and `run` carries it out on a cluster. It must not cause a fault.

mod clock;
mod draw;
mod run;
mod servers;
mod suffer;
mod text;

use std::collections::BTreeMap;
use std::time::Duration;

pub use self::draw::FaultPlanBuilder;
pub use self::run::{PlanEvent, PlanOutcome, PlanReport};
pub(crate) use self::servers::{MemberRole, PlanServers, ServerAction};
use super::link;
use crate::api::vm::{JUMP_MS_MAX, disk};
use crate::base::erased::sort::Sort;
use crate::base::error::{Error, Result};
use crate::base::timeouts;
use crate::base::words::words;
use crate::model::impairment::{DiskImpairment, Impairment};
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
/// `@follower-2` and so on.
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
#[derive(Debug, Clone, PartialEq)]
pub struct FaultPlan {
    seed: Option<u64>,
    /// The steps, in the order in which they begin.
    steps: Vec<PlanStep>,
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
}

impl PlanStep {
    /// A fault that begins `at` after the plan's start and lasts for `length`.
    #[must_use]
    pub fn new(at: Duration, length: Duration, fault: PlannedFault) -> Self {
        Self { at, length, fault }
    }
}

/// A fault that a plan can inject.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub enum PlannedFault {
    /// [`Cluster::cut`](crate::Cluster::cut).
    Cut {
        /// The sender whose frames are dropped.
        from: String,
        /// The intended recipient of those frames.
        to: String,
    },
    /// [`Cluster::partition`](crate::Cluster::partition).
    Partition {
        /// The groups of members. The members of a group still reach one another.
        groups: Vec<Vec<String>>,
    },
    /// [`Cluster::isolate`](crate::Cluster::isolate).
    Isolate {
        /// The member to isolate.
        vm: String,
    },
    /// [`Cluster::link`](crate::Cluster::link), or with a peer
    /// [`Cluster::link_between`](crate::Cluster::link_between).
    Link {
        /// The member.
        vm: String,
        /// The member at the other end, or `None` for every peer except the host.
        peer: Option<String>,
        /// The link's impairment.
        impairment: Impairment,
        /// The link's random seed. If `None`, a seed is chosen when the fault starts.
        seed: Option<u64>,
    },
    /// Calls [`Vm::power_cut`](crate::Vm::power_cut), and restarts the VM when the fault ends.
    PowerCut {
        /// The member.
        vm: String,
    },
    /// Calls [`Vm::pause`](crate::Vm::pause), and [`Vm::resume`](crate::Vm::resume) when the fault ends.
    Pause {
        /// The member.
        vm: String,
    },
    /// Calls [`Vm::clock_jump`](crate::Vm::clock_jump), and reverses the jump when the fault ends.
    ClockJump {
        /// The member.
        vm: String,
        /// The size of the jump in milliseconds. Negative values move the clock backwards.
        by_ms: i64,
    },
    /// [`VmDisk::flush_delay`](crate::VmDisk::flush_delay) on each durable disk of the member.
    SlowFlush {
        /// The member.
        vm: String,
        /// How much longer each flush takes.
        by: Duration,
    },
    /// Calls [`Vm::power_cut_torn`](crate::Vm::power_cut_torn), and restarts the VM when the fault ends.
    TornCut {
        /// The member.
        vm: String,
        /// The seed that determines which blocks survive.
        seed: u64,
    },
    /// Calls [`Cluster::blackout`](crate::Cluster::blackout), and restarts the members when the fault ends.
    Blackout {
        /// The members.
        vms: Vec<String>,
    },
    /// Sends SIGKILL to the server of a [fault test](crate::testing::FaultTest), and starts it again when the fault ends.
    Kill {
        /// The member.
        vm: String,
    },
    /// Sends SIGSTOP to the server of a [fault test](crate::testing::FaultTest), and SIGCONT when the fault ends.
    PauseProcess {
        /// The member.
        vm: String,
    },
}

words! {
    /// A kind of [`PlannedFault`]. `Display` and `FromStr` use its keyword in the plan text format.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
    #[non_exhaustive]
    pub enum PlanKind {
        /// `cut`; needs two members.
        Cut = "cut",
        /// `partition`; needs two members.
        Partition = "partition",
        /// `isolate`.
        Isolate = "isolate",
        /// `link`.
        Link = "link",
        /// `power-cut`.
        PowerCut = "power-cut",
        /// `pause`; needs [`Capabilities::pause`](crate::Capabilities::pause).
        Pause = "pause",
        /// `clock`; needs [`Capabilities::clock`](crate::Capabilities::clock).
        ClockJump = "clock",
        /// `slow-flush`; needs a durable disk.
        SlowFlush = "slow-flush",
        /// `torn-cut`; needs a durable disk.
        TornCut = "torn-cut",
        /// `blackout`; generated plans apply it to two or more members.
        Blackout = "blackout",
        /// `kill`; only in a fault test.
        Kill = "kill",
        /// `pause-process`; only in a fault test.
        PauseProcess = "pause-process",
    }

    /// Returns the keyword for this kind in the plan text format.
    pub fn as_str;
}

impl PlanKind {
    /// The kinds that generated plans use by default.
    pub const ALL: [Self; 7] = [
        Self::Cut,
        Self::Partition,
        Self::Isolate,
        Self::Link,
        Self::PowerCut,
        Self::Pause,
        Self::ClockJump,
    ];

    /// The kinds that need a [fault test](crate::testing::FaultTest), which knows the server's processes.
    pub const OF_SERVER: [Self; 2] = [Self::Kill, Self::PauseProcess];

    /// Returns every kind that [`Cluster::run_plan`](crate::Cluster::run_plan) accepts, including the opt-in kinds that
    /// are not in [`PlanKind::ALL`].
    pub fn every() -> impl Iterator<Item = Self> {
        Self::ALL.into_iter().chain([Self::SlowFlush, Self::TornCut, Self::Blackout])
    }

    pub(crate) fn cuts_power(self) -> bool {
        matches!(self, Self::PowerCut | Self::TornCut | Self::Blackout)
    }

    fn needs_two(self) -> bool {
        matches!(self, Self::Cut | Self::Partition | Self::Blackout)
    }

    /// Whether the fault concerns a VM and not the network. A member has at most one such fault at a time.
    fn is_of_machine(self) -> bool {
        self.cuts_power()
            || matches!(self, Self::Pause | Self::ClockJump | Self::Kill | Self::PauseProcess)
    }
}

impl PlannedFault {
    /// The kind of this fault.
    #[must_use]
    pub fn kind(&self) -> PlanKind {
        match self {
            Self::Cut { .. } => PlanKind::Cut,
            Self::Partition { .. } => PlanKind::Partition,
            Self::Isolate { .. } => PlanKind::Isolate,
            Self::Link { .. } => PlanKind::Link,
            Self::PowerCut { .. } => PlanKind::PowerCut,
            Self::Pause { .. } => PlanKind::Pause,
            Self::ClockJump { .. } => PlanKind::ClockJump,
            Self::SlowFlush { .. } => PlanKind::SlowFlush,
            Self::TornCut { .. } => PlanKind::TornCut,
            Self::Blackout { .. } => PlanKind::Blackout,
            Self::Kill { .. } => PlanKind::Kill,
            Self::PauseProcess { .. } => PlanKind::PauseProcess,
        }
    }

    /// Returns the members involved in this fault.
    #[must_use]
    pub fn members(&self) -> Vec<&str> {
        match self {
            Self::Cut { from, to } => vec![from, to],
            Self::Partition { groups } => groups.iter().flatten().map(String::as_str).collect(),
            Self::Link { vm, peer, .. } => {
                std::iter::once(vm).chain(peer).map(String::as_str).collect()
            }
            Self::Isolate { vm }
            | Self::PowerCut { vm }
            | Self::Pause { vm }
            | Self::Kill { vm }
            | Self::PauseProcess { vm }
            | Self::ClockJump { vm, .. }
            | Self::SlowFlush { vm, .. }
            | Self::TornCut { vm, .. } => vec![vm],
            Self::Blackout { vms } => vms.iter().map(String::as_str).collect(),
        }
    }

    pub(crate) fn members_mut(&mut self) -> Vec<&mut String> {
        match self {
            Self::Cut { from, to } => vec![from, to],
            Self::Partition { groups } => groups.iter_mut().flatten().collect(),
            Self::Link { vm, peer, .. } => std::iter::once(vm).chain(peer).collect(),
            Self::Isolate { vm }
            | Self::PowerCut { vm }
            | Self::Pause { vm }
            | Self::Kill { vm }
            | Self::PauseProcess { vm }
            | Self::ClockJump { vm, .. }
            | Self::SlowFlush { vm, .. }
            | Self::TornCut { vm, .. } => vec![vm],
            Self::Blackout { vms } => vms.iter_mut().collect(),
        }
    }

    /// Why the fault is impossible, and a hint; `None` if it is possible.
    fn nonsense(&self) -> Option<(String, &'static str)> {
        let mut names = self.members();
        names.sort_unstable();
        let mut pairs = names.iter().zip(names.iter().skip(1));
        if let Some((name, _)) = pairs.find(|(one, other)| one == other) {
            return Some((format!("names {name} twice"), "name each member once"));
        }
        match self {
            Self::Partition { groups } if groups.len() < 2 || groups.iter().any(Vec::is_empty) => {
                Some((
                    "needs at least two non-empty groups".to_owned(),
                    "separate groups with `/` and members with `,`",
                ))
            }
            Self::Blackout { vms } if vms.is_empty() => {
                Some(("has no members".to_owned(), "name at least one"))
            }
            Self::ClockJump { by_ms, .. } if *by_ms == 0 || by_ms.unsigned_abs() > JUMP_MS_MAX => {
                Some((
                    format!("cannot jump by {by_ms} ms"),
                    "use at least a millisecond and at most a hundred years",
                ))
            }
            _ => None,
        }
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
    /// let (at, length) = (Duration::from_millis(1200), Duration::from_secs(3));
    /// let plan = FaultPlan::of([PlanStep::new(at, length, isolate)])?;
    /// assert_eq!(plan.to_string(), "# fleetbox fault plan\n1.200s +3.000s isolate node-2\n");
    /// # Ok::<(), fleetbox::Error>(())
    /// ```
    pub fn of(steps: impl IntoIterator<Item = PlanStep>) -> Result<Self> {
        let mut steps: Vec<PlanStep> = steps.into_iter().take(STEPS_MAX + 1).collect();
        if steps.len() > STEPS_MAX {
            let message = format!("a fault plan can contain at most {STEPS_MAX} faults");
            return Err(Error::refused(message, "remove some faults"));
        }
        steps.order_by_key(|step| step.at);
        for step in &steps {
            check(step)?;
        }
        check_together(&steps).map_err(|(_, error)| error)?;
        Ok(Self { seed: None, steps })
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

/// Checks a step by itself.
fn check(step: &PlanStep) -> Result<()> {
    for name in step.fault.members() {
        if MemberRole::of(name).is_none() {
            let for_role =
                |e: Error| if name.starts_with('@') { e.hint(MemberRole::HINT) } else { e };
            Name::new(name).map_err(for_role)?;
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
    if let Some((what, hint)) = step.fault.nonsense() {
        return Err(refused(step, &what, hint));
    }
    match &step.fault {
        PlannedFault::Link { impairment, .. } => link::check(impairment),
        PlannedFault::SlowFlush { by, .. } => {
            disk::check(&DiskImpairment { flush_delay: Some(*by), ..DiskImpairment::default() })
        }
        _ => Ok(()),
    }
}

/// Checks that no step, of those in their order, conflicts with an earlier one. The error has the step's place.
fn check_together(steps: &[PlanStep]) -> Result<(), (usize, Error)> {
    let mut busy: BTreeMap<&str, &PlanStep> = BTreeMap::new();
    for (place, step) in steps.iter().enumerate() {
        let of_machine = step.fault.kind().is_of_machine();
        for vm in step.fault.members() {
            let Some(earlier) = busy.get(vm).filter(|earlier| earlier.end() > step.at) else {
                continue;
            };
            if of_machine || earlier.fault.kind().cuts_power() {
                return Err((
                    place,
                    refused(
                        step,
                        &format!("begins while {vm} is still affected by `{earlier}`"),
                        "schedule the two faults so that they do not overlap",
                    ),
                ));
            }
        }
        if of_machine {
            busy.extend(step.fault.members().into_iter().map(|vm| (vm, step)));
        }
    }
    Ok(())
}

fn refused(step: &PlanStep, what: &str, hint: &str) -> Error {
    Error::refused(format!("the fault `{step}` {what}"), hint)
}
