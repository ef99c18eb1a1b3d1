//! Owns the entries of a cluster's timeline, and how they are displayed.

use std::fmt;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

/// An event in the life of a cluster or one of its members, from
/// [`Cluster::timeline`](crate::Cluster::timeline).
///
/// `Display` prints everything but the times, on one line.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TimelineEntry {
    /// The host's wall clock at the event. It may jump, so entries are not sorted by it.
    pub at: SystemTime,
    /// The time since the start of the holder, by the host's monotonic clock. For two entries of the same holder, the
    /// difference is the time between them.
    pub since_start: Duration,
    /// The wall clock at the start of the holder. It is the same for all entries of one holder.
    pub holder_started: SystemTime,
    /// The member, if the event concerns only one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vm: Option<String>,
    /// The event.
    #[serde(flatten)]
    pub event: TimelineEvent,
}

/// What happened to a cluster or a member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "snake_case")]
#[non_exhaustive]
pub enum TimelineEvent {
    /// A holder took over the cluster. The monotonic time begins again, all earlier faults are healed, and no member
    /// runs.
    #[non_exhaustive]
    HolderStarted {
        /// The release of fleetbox that the holder runs.
        version: String,
    },
    /// The holder ended normally. A holder that is killed leaves no such entry.
    HolderEnded,
    /// The machine was started, and its guest begins to boot.
    Boot,
    /// The machine was restored from a snapshot, with a new identity.
    Restore,
    /// The machine was saved in a snapshot.
    #[non_exhaustive]
    Save {
        /// How long the machine was paused for that.
        paused: Duration,
    },
    /// The helper that prepared the guest for a snapshot ended, and could not do all its work.
    #[non_exhaustive]
    HelperFailed {
        /// The step that failed, and the reason.
        why: String,
    },
    /// The machine ended, for any reason.
    #[non_exhaustive]
    End {
        /// The reason, in words.
        why: String,
    },
    /// No process holds the VM any more, and it was not detached, so it is ended.
    LetGo,
    /// The guest was asked to shut down.
    #[non_exhaustive]
    StopAsked {
        /// How long the guest may take before its power is cut.
        grace: Duration,
    },
    /// The power was cut.
    PowerCut,
    /// The reset button was pressed.
    Reset,
    /// The processors were stopped.
    Pause,
    /// The processors were started again.
    Resume,
    /// The size of the balloon was set, which takes memory from the guest.
    #[non_exhaustive]
    Balloon {
        /// How much memory the balloon takes in total, in MiB.
        mib: u32,
    },
    /// The guest's wall clock was moved.
    #[non_exhaustive]
    ClockJump {
        /// How far the clock was moved, in milliseconds.
        by_ms: i64,
    },
    /// A fault began.
    #[non_exhaustive]
    Fault {
        /// The number of the fault, the same as [`FaultInfo::id`](crate::FaultInfo::id). It is unique for one holder.
        id: u64,
        /// The fault, as [`FaultKind`](crate::FaultKind)'s `Display` writes it.
        what: String,
    },
    /// A fault was healed.
    #[non_exhaustive]
    Heal {
        /// The number of the fault.
        id: u64,
        /// The fault that was healed.
        what: String,
        /// How long the fault lasted.
        lasted: Duration,
    },
    /// A line of the timeline cannot be read, for example one of a newer release. The entry has the times of the one
    /// before it.
    #[non_exhaustive]
    Unreadable {
        /// The file, and what is wrong with the line.
        why: String,
    },
}

impl TimelineEvent {
    /// The stable name of the event in `snake_case`: `holder_started`, `boot`, `fault`, `heal`, …
    #[must_use]
    pub fn word(&self) -> &'static str {
        match self {
            Self::HolderStarted { .. } => "holder_started",
            Self::HolderEnded => "holder_ended",
            Self::Boot => "boot",
            Self::Restore => "restore",
            Self::Save { .. } => "save",
            Self::HelperFailed { .. } => "helper_failed",
            Self::End { .. } => "end",
            Self::LetGo => "let_go",
            Self::StopAsked { .. } => "stop_asked",
            Self::PowerCut => "power_cut",
            Self::Reset => "reset",
            Self::Pause => "pause",
            Self::Resume => "resume",
            Self::Balloon { .. } => "balloon",
            Self::ClockJump { .. } => "clock_jump",
            Self::Fault { .. } => "fault",
            Self::Heal { .. } => "heal",
            Self::Unreadable { .. } => "unreadable",
        }
    }
}

impl fmt::Display for TimelineEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::HolderStarted { version } => write!(f, "holder started (fleetbox {version})"),
            Self::HolderEnded => f.write_str("holder ended"),
            Self::Boot => f.write_str("boot"),
            Self::Restore => f.write_str("restored from a snapshot"),
            Self::Save { paused } => {
                write!(f, "saved in a snapshot, paused for {} ms", paused.as_millis())
            }
            Self::HelperFailed { why } => write!(f, "the helper in the guest failed: {why}"),
            Self::Unreadable { why } => write!(f, "a line cannot be read: {why}"),
            Self::End { why } => write!(f, "end: {why}"),
            Self::LetGo => f.write_str("let go: no process holds it"),
            Self::StopAsked { grace } => {
                write!(
                    f,
                    "shutdown requested, power cut after {}",
                    humantime::format_duration(*grace)
                )
            }
            Self::PowerCut => f.write_str("power cut"),
            Self::Reset => f.write_str("reset"),
            Self::Pause => f.write_str("pause"),
            Self::Resume => f.write_str("resume"),
            Self::Balloon { mib } => write!(f, "balloon of {mib} MiB"),
            Self::ClockJump { by_ms } => write!(f, "clock jump by {by_ms} ms"),
            Self::Fault { id, what } => write!(f, "fault {id}: {what}"),
            Self::Heal { id, what, lasted } => {
                write!(f, "heal {id}: {what}, after {:.3} s", lasted.as_secs_f64())
            }
        }
    }
}

impl fmt::Display for TimelineEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(vm) = &self.vm {
            write!(f, "{vm}: ")?;
        }
        self.event.fmt(f)
    }
}
