//! Owns how the events of a cluster's timeline are named and displayed, and [`Cluster::timeline`], which reads them. It
//! must not write entries; the holder does.

use std::fmt;

use crate::api::cluster::Cluster;
use crate::base::error::Result;
use crate::model::spec::Name;
use crate::store::paths::Paths;
use crate::store::timeline;
pub use crate::store::timeline::{TimelineEntry, TimelineEvent};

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

impl Cluster {
    /// Returns the events of the cluster and its members, the oldest first, whichever process caused them: faults and
    /// their healing, boots and ends, stops, power cuts, resets, pauses, resumes, balloons and clock jumps. Requests
    /// that failed or changed nothing are not recorded. Of what a guest does by itself, only its end is.
    ///
    /// The timeline exists until the last member is removed, also while no member runs. It includes the entries of
    /// former holders. At least the newest 4 MiB are kept, which are some 20,000 entries, and at most 8 MiB. An entry
    /// is written before the call that caused it returns. An entry is missing if a full disk or a `kill -9` of the
    /// holder interrupted its writing. Faults that were active when a holder ended have no entry for their healing:
    /// they ended with the holder.
    ///
    /// # Errors
    /// [`ErrorKind::Io`](crate::ErrorKind::Io) if the timeline cannot be read. The timeline of a removed cluster is
    /// empty.
    ///
    /// ```no_run
    /// # fn example(cluster: fleetbox::Cluster) -> fleetbox::Result<()> {
    /// for entry in cluster.timeline()? {
    ///     println!("{:>12.6} {entry}", entry.since_start.as_secs_f64());
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn timeline(&self) -> Result<Vec<TimelineEntry>> {
        let paths = Paths::from_env()?.cluster(&Name::new(self.name())?);
        timeline::read(&paths)
    }
}
