//! Defines the entries of a cluster's timeline, and formats them for display.
//!
//! The timeline is a log of what happened to a cluster and its VMs, such as boots, power cuts and faults. It is written
//! by the *holder*, the process that runs a cluster's VMs.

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
    /// The host's wall-clock time at the event. The clock may jump, so entries are not sorted by this field.
    pub at: SystemTime,
    /// The time since the holder started, measured by the host's monotonic clock. Subtract two values from the same
    /// holder to get the time between the events.
    pub since_start: Duration,
    /// The wall-clock time at which the holder started. All entries from one holder share this value.
    pub holder_started: SystemTime,
    /// The affected VM, if the event applies to only one.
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
    /// A holder took over the cluster. The monotonic time restarts, all earlier faults are healed, and no VM is
    /// running.
    #[non_exhaustive]
    HolderStarted {
        /// The release of fleetbox that the holder runs.
        version: String,
    },
    /// The holder exited normally. This event is not recorded if the holder is killed.
    HolderEnded,
    /// The VM was started and its guest began to boot.
    Boot,
    /// The VM was restored from a snapshot, with a new identity.
    Restore,
    /// The VM was saved in a snapshot.
    #[non_exhaustive]
    Save {
        /// How long the VM was paused while it was saved.
        paused: Duration,
    },
    /// The helper that prepared the guest for a snapshot exited without completing its work.
    #[non_exhaustive]
    HelperFailed {
        /// The step that failed, and the reason.
        why: String,
    },
    /// The VM stopped, for any reason.
    #[non_exhaustive]
    End {
        /// A description of why it stopped.
        why: String,
    },
    /// The VM is being stopped because no process uses it any more, and it is not detached (set to outlive its users).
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
    /// The virtual CPUs were paused.
    Pause,
    /// The virtual CPUs were resumed.
    Resume,
    /// The memory balloon, which reclaims memory from the guest, was resized.
    #[non_exhaustive]
    Balloon {
        /// The total size of the balloon, in MiB.
        mib: u32,
    },
    /// The guest's wall clock was moved.
    #[non_exhaustive]
    ClockJump {
        /// How far the clock was moved, in milliseconds.
        by_ms: i64,
    },
    /// A fault was injected.
    #[non_exhaustive]
    Fault {
        /// The fault's ID, as in [`FaultInfo::id`](crate::FaultInfo::id). It is unique per holder.
        id: u64,
        /// The fault, in the `Display` format of [`FaultKind`](crate::FaultKind).
        what: String,
    },
    /// A fault was healed.
    #[non_exhaustive]
    Heal {
        /// The fault's ID.
        id: u64,
        /// The fault that was healed.
        what: String,
        /// How long the fault lasted.
        lasted: Duration,
    },
    /// A timeline line could not be parsed, for example because a newer release wrote it. This entry reuses the
    /// timestamps of the previous entry.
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
            Self::LetGo => f.write_str("released: no process holds it"),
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
