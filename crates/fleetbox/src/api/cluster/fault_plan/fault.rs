//! Defines [`PlannedFault`], a fault with its members and arguments, and [`PlanKind`], its keyword in a plan. The
//! methods here classify faults and validate their arguments. `kinds` injects them.

use std::time::Duration;

use crate::api::vm::JUMP_MS_MAX;
use crate::api::vm::damage::DamageKind;
use crate::base::words::words;
use crate::model::impairment::Impairment;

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
    /// Sends SIGKILL to the server of a [fault test](crate::testing::FaultTest), and restarts it when the fault ends.
    Kill {
        /// The member.
        vm: String,
    },
    /// Sends SIGSTOP to the server of a [fault test](crate::testing::FaultTest), and SIGCONT when the fault ends.
    PauseProcess {
        /// The member.
        vm: String,
    },
    /// [`Vm::damage`](crate::Vm::damage). Only a read error is healed when the fault ends. For damage that restores a
    /// file's older content, that content dates from the start of the plan, or from the start of the step if the member
    /// was damaged or powered off earlier.
    ///
    /// A fault test kills the server first, and starts it again right after the damage.
    /// There, a bit flip with an even seed hits one of the written values, if it can find one.
    Damage {
        /// The member.
        vm: String,
        /// The files to choose from. It cannot contain white space.
        pattern: String,
        /// What happens to the file.
        kind: DamageKind,
        /// See [`FileDamage::seed`](crate::FileDamage::seed).
        seed: u64,
    },
    /// Calls [`Cluster::cut_at_flush`](crate::Cluster::cut_at_flush), and restarts the members when the fault ends. The
    /// count begins at the step's time, and the step's length is measured from the cut.
    CutAtFlush {
        /// The members.
        vms: Vec<String>,
        /// The number of the flush, from 1.
        nth: u64,
        /// See [`FlushCut::count_from_kib`](crate::FlushCut::count_from_kib).
        from_kib: u64,
        /// The seed for torn writes, if there are to be any.
        torn: Option<u64>,
    },
    /// Cuts the power as soon as the next write of a [fault test](crate::testing::FaultTest) is acknowledged, and
    /// restarts the members when the fault ends. Their flushes are delayed for up to 20 seconds before the cut, so that
    /// a flush issued after the acknowledgement cannot save the write.
    CutAfterAck {
        /// The members.
        vms: Vec<String>,
        /// The seed for torn writes, if there are to be any.
        torn: Option<u64>,
    },
    /// Runs a command of [`FaultTest::step`](crate::testing::FaultTest::step). The step lasts at least until the
    /// command has ended, and so does each fault that outlasts the step in the plan.
    Run {
        /// The member.
        vm: String,
        /// The command's name.
        name: String,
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
        /// `damage`; not in generated plans.
        Damage = "damage",
        /// `cut-at-flush`; needs a durable disk, and is not in generated plans.
        CutAtFlush = "cut-at-flush",
        /// `cut-after-ack`; needs a durable disk and a fault test, and is not in generated plans.
        CutAfterAck = "cut-after-ack",
        /// `run`; only in a fault test.
        Run = "run",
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

    /// The kinds that need knowledge of the program under test, which a seed cannot supply.
    pub(crate) const NOT_GENERATED: [Self; 4] =
        [Self::Damage, Self::CutAtFlush, Self::CutAfterAck, Self::Run];

    /// Returns every kind that can be generated for [`Cluster::run_plan`](crate::Cluster::run_plan), including the
    /// opt-in kinds that are not in [`PlanKind::ALL`].
    pub fn every() -> impl Iterator<Item = Self> {
        // The generator picks kinds by index, so reordering them here, in `ALL` or in `OF_SERVER` changes a seed's
        // plan.
        Self::ALL.into_iter().chain([Self::SlowFlush, Self::TornCut, Self::Blackout])
    }

    pub(crate) fn cuts_power(self) -> bool {
        matches!(self, Self::PowerCut | Self::TornCut | Self::Blackout) || self.is_aimed()
    }

    /// Whether this is an aimed power cut: from the step's start time, it waits for a flush or an acknowledged write.
    pub(super) fn is_aimed(self) -> bool {
        matches!(self, Self::CutAtFlush | Self::CutAfterAck)
    }

    pub(crate) fn restarts_server(self) -> bool {
        self.cuts_power() || matches!(self, Self::Kill | Self::Damage)
    }

    pub(super) fn needs_two(self) -> bool {
        matches!(self, Self::Cut | Self::Partition | Self::Blackout)
    }

    /// Whether the fault stops, pauses or restarts a VM or its server, damages its files, or moves its clock. A plan
    /// can schedule only one such fault at a time for each member.
    pub(super) fn is_vm_level(self) -> bool {
        self.restarts_server() || matches!(self, Self::Pause | Self::ClockJump | Self::PauseProcess)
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
            Self::Damage { .. } => PlanKind::Damage,
            Self::CutAtFlush { .. } => PlanKind::CutAtFlush,
            Self::CutAfterAck { .. } => PlanKind::CutAfterAck,
            Self::Run { .. } => PlanKind::Run,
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
            | Self::Damage { vm, .. }
            | Self::Run { vm, .. }
            | Self::ClockJump { vm, .. }
            | Self::SlowFlush { vm, .. }
            | Self::TornCut { vm, .. } => vec![vm],
            Self::Blackout { vms }
            | Self::CutAtFlush { vms, .. }
            | Self::CutAfterAck { vms, .. } => vms.iter().map(String::as_str).collect(),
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
            | Self::Damage { vm, .. }
            | Self::Run { vm, .. }
            | Self::ClockJump { vm, .. }
            | Self::SlowFlush { vm, .. }
            | Self::TornCut { vm, .. } => vec![vm],
            Self::Blackout { vms }
            | Self::CutAtFlush { vms, .. }
            | Self::CutAfterAck { vms, .. } => vms.iter_mut().collect(),
        }
    }

    /// The seed of a power cut with *torn* writes, which chooses the unflushed blocks that survive.
    pub(super) fn torn_seed(&self) -> Option<u64> {
        match self {
            Self::TornCut { seed, .. } => Some(*seed),
            Self::CutAtFlush { torn, .. } | Self::CutAfterAck { torn, .. } => *torn,
            _ => None,
        }
    }

    /// Returns a description and a hint if the arguments are invalid. The description completes "the fault X ...".
    pub(super) fn argument_problem(&self) -> Option<(String, &'static str)> {
        let mut names = self.members();
        names.sort_unstable();
        if let Some([name, _]) = names.windows(2).find(|pair| pair[0] == pair[1]) {
            return Some((format!("names {name} twice"), "name each member once"));
        }
        match self {
            Self::Partition { groups } if groups.len() < 2 || groups.iter().any(Vec::is_empty) => {
                Some((
                    "needs at least two non-empty groups".to_owned(),
                    "separate groups with `/` and members with `,`",
                ))
            }
            Self::Blackout { vms }
            | Self::CutAtFlush { vms, .. }
            | Self::CutAfterAck { vms, .. }
                if vms.is_empty() =>
            {
                Some(("has no members".to_owned(), "name at least one"))
            }
            Self::CutAtFlush { nth: 0, .. } => {
                Some(("has the flush number 0".to_owned(), "count flushes from 1"))
            }
            // A plan's text is split at white space, so such a pattern could not be printed and parsed again.
            Self::Damage { pattern, .. } if pattern.contains(char::is_whitespace) => {
                Some(("has white space in its pattern".to_owned(), "write `?` in its place"))
            }
            Self::Run { name, .. } if !is_command_name(name) => Some((
                "has an invalid name".to_owned(),
                "use letters, digits, dots, hyphens and underscores",
            )),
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

fn is_command_name(name: &str) -> bool {
    !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
}
