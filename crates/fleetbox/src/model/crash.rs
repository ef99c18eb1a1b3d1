//! Owns what a recorded disk was asked to do, and the states in which a power cut may leave it. It must not choose states.

use std::ops::Range;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::base::erased::json;
use crate::base::erased::sort::Sort;
use crate::base::error::{Error, Result};
use crate::base::words::{Worded, words};

pub(crate) const SECTOR_BYTES: u64 = 512;
pub(crate) const BLOCK_BYTES: u64 = 4096;
/// The last mark of each recording, as in the kernel's.
pub(crate) const END_MARK: &str = "dm-log-writes-end";
/// A mark shares a sector with four numbers and a NUL.
pub(crate) const MARK_BYTES_MAX: usize = 479;
/// With this limit a [`CrashState`] fits into one message to a holder.
pub(crate) const RECORDING_MIB_MAX: u32 = 1024;

words! {
    /// How the guest kernel writes changes back to disk while a [`CrashTest`](crate::testing::CrashTest) records a
    /// workload. A real kernel may behave like any of the first three models at any time.
    #[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
    #[serde(rename_all = "lowercase")]
    #[non_exhaustive]
    pub enum CrashModel {
        /// Data is written back as late as possible. This finds a missing `fsync`.
        #[default]
        Lazy = "lazy",
        /// Each system call reaches the disk before the next one starts. This finds non-atomic updates.
        Eager = "eager",
        /// Data is written back immediately but not flushed, and flushes are slow. This finds missing ordering between
        /// writes, and acknowledgements sent before `fsync` completes.
        Reordered = "reordered",
        /// Like `Lazy`, but with ext4's safeguards turned off. With default settings, ext4 may never produce these
        /// states.
        Portable = "portable",
    }

    /// Returns the name used on the command line and in JSON output.
    pub fn as_str;
}

impl CrashModel {
    #[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
    pub(crate) fn is_lazy(&self) -> bool {
        *self == Self::Lazy
    }
}

impl std::str::FromStr for CrashModel {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        Self::of_word(text).ok_or_else(|| {
            Error::refused(
                format!("{text:?} is not a crash model"),
                "use lazy, eager, reordered or portable",
            )
        })
    }
}

/// An entry of a recording. The numbers are an offset and a length in bytes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum DiskEvent {
    Write(u64, u32),
    /// A write that is durable when it is answered. Earlier writes need not be.
    Fua(u64, u32),
    Discard(u64, u32),
    Flush,
    Mark(String),
}

/// No mark of a user can contain a line break.
const NOTE_PREFIX: char = '\n';

/// What fleetbox itself notes in a recording. It is stored as a mark, but is none for a check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum RecordingNote {
    /// Faults count the requests from here on.
    WorkloadBegins,
    FailedWrite {
        offset: u64,
    },
    FailedFlush,
    /// The events before this one are a crash state, and those after it are the recovery from it.
    RecoveryBegins {
        first_cut: String,
    },
}

impl RecordingNote {
    pub(crate) fn text(&self) -> String {
        format!("{NOTE_PREFIX}{}", serde_json::json!(self))
    }
}

impl From<RecordingNote> for DiskEvent {
    fn from(note: RecordingNote) -> Self {
        Self::Mark(note.text())
    }
}

/// One of a crash test's recordings. Each model has one of the workload; those of recoveries and faults are numbered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RecordingId {
    pub model: CrashModel,
    pub number: Option<u32>,
}

impl RecordingId {
    pub(crate) fn of(model: CrashModel) -> Self {
        Self { model, number: None }
    }
}

words! {
    /// A kind of I/O error that a [`CrashTest`](crate::testing::CrashTest) can inject.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
    #[serde(rename_all = "lowercase")]
    #[non_exhaustive]
    pub enum IoFault {
        /// One write to the disk fails. The program usually learns of it from its next `fsync`.
        Write = "write",
        /// One flush of the disk's cache fails, and so does the `fsync` that asked for it.
        Flush = "flush",
        /// The file system runs out of space.
        Full = "full",
    }

    /// Returns the name used on the command line and in JSON output.
    pub fn as_str;
}

impl IoFault {
    /// All kinds.
    pub const ALL: [Self; 3] = [Self::Write, Self::Flush, Self::Full];
}

impl std::str::FromStr for IoFault {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        Self::of_word(text).ok_or_else(|| {
            Error::refused(
                format!("{text:?} is not a kind of I/O error"),
                "use write, flush or full",
            )
        })
    }
}

/// The I/O error behind a [`CrashFinding`](crate::testing::CrashFinding). `Display` describes it in a clause.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct InjectedFault {
    /// The kind of error.
    pub kind: IoFault,
    /// The number of the failing write or flush, counted from 1. For a full disk, the free bytes at the workload's start.
    pub number: u64,
    /// Whether the check failed right after the workload, with the page cache kept. Otherwise it failed after a power cut.
    pub page_cache_kept: bool,
}

impl InjectedFault {
    pub(crate) fn new(kind: IoFault, number: u64) -> Self {
        Self { kind, number, page_cache_kept: false }
    }
}

impl std::fmt::Display for InjectedFault {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.kind {
            IoFault::Full => write!(f, "the disk has {} KiB free", self.number >> 10),
            kind => write!(f, "{kind} {} fails", self.number),
        }
    }
}

/// A part of a write that reaches the disk whole or not at all.
pub(crate) struct WritePiece {
    /// The index of its event.
    pub event: usize,
    pub range: Range<u64>,
}

impl DiskEvent {
    pub(crate) fn range(&self) -> Range<u64> {
        match *self {
            Self::Write(at, bytes) | Self::Fua(at, bytes) | Self::Discard(at, bytes) => {
                at..at.saturating_add(bytes.into())
            }
            Self::Flush | Self::Mark(_) => 0..0,
        }
    }

    pub(crate) fn mark(&self) -> Option<&str> {
        match self {
            Self::Mark(text) if !text.starts_with(NOTE_PREFIX) => Some(text),
            _ => None,
        }
    }

    pub(crate) fn note(&self) -> Option<RecordingNote> {
        let Self::Mark(text) = self else { return None };
        json::from_slice(text.strip_prefix(NOTE_PREFIX)?.as_bytes()).ok()
    }

    pub(crate) fn is_failed_request(&self) -> bool {
        matches!(self.note(), Some(RecordingNote::FailedWrite { .. } | RecordingNote::FailedFlush))
    }

    pub(crate) fn is_write(&self) -> bool {
        matches!(self, Self::Write(..) | Self::Fua(..))
    }

    /// Whether it makes something durable.
    pub(crate) fn is_barrier(&self) -> bool {
        matches!(self, Self::Flush | Self::Fua(..))
    }

    /// The parts that a power cut before the next flush may lose, each by itself.
    pub(crate) fn pieces(&self, by_sector: bool) -> impl Iterator<Item = Range<u64>> + use<> {
        let (Range { mut start, end }, unit) = match self {
            Self::Write(..) => (self.range(), if by_sector { SECTOR_BYTES } else { BLOCK_BYTES }),
            Self::Discard(..) => (self.range(), u64::MAX),
            _ => (0..0, 1),
        };
        std::iter::from_fn(move || {
            let piece = start..end.min(start.saturating_add(unit - start % unit));
            start = piece.end;
            (!piece.is_empty()).then_some(piece)
        })
    }
}

/// The content of a disk after a power cut.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CrashState {
    /// How many events came before it.
    pub point: usize,
    pub by_sector: bool,
    /// A bit for each [unflushed](CrashState::unflushed) piece.
    #[serde(with = "crate::base::base64")]
    lost: Vec<u8>,
}

impl CrashState {
    /// The state that has all writes.
    pub(crate) fn whole(point: usize, by_sector: bool) -> Self {
        Self { point, by_sector, lost: Vec::new() }
    }

    /// The state at the same point that lacks just these of the unflushed pieces.
    pub(crate) fn losing(&self, pieces: impl IntoIterator<Item = usize>) -> Self {
        let mut lost = Vec::new();
        for piece in pieces {
            lost.resize(lost.len().max(piece / 8 + 1), 0);
            lost[piece / 8] |= 1 << (piece % 8);
        }
        Self { lost, ..*self }
    }

    pub(crate) fn loses(&self, piece: usize) -> bool {
        self.lost.get(piece / 8).is_some_and(|bits| bits >> (piece % 8) & 1 == 1)
    }

    pub(crate) fn lost(&self) -> Vec<usize> {
        (0..self.lost.len() * 8).filter(|piece| self.loses(*piece)).collect()
    }

    /// The events between the last flush and the point.
    fn unflushed_events(&self, events: &[DiskEvent]) -> Range<usize> {
        let before = &events[..self.point.min(events.len())];
        before.iter().rposition(|event| *event == DiskEvent::Flush).unwrap_or(0)..before.len()
    }

    pub(crate) fn unflushed(&self, events: &[DiskEvent]) -> impl Iterator<Item = WritePiece> {
        self.unflushed_events(events).flat_map(|event| {
            events[event].pieces(self.by_sector).map(move |range| WritePiece { event, range })
        })
    }

    pub(crate) fn lost_pieces(&self, events: &[DiskEvent]) -> impl Iterator<Item = WritePiece> {
        self.unflushed(events)
            .enumerate()
            .filter(|(index, _)| self.loses(*index))
            .map(|(_, piece)| piece)
    }

    /// What has reached the disk, in its order.
    pub(crate) fn kept(&self, events: &[DiskEvent]) -> Vec<WritePiece> {
        let window = self.unflushed_events(events);
        let durable =
            (0..window.end).filter(|event| *event < window.start || events[*event].is_barrier());
        let mut kept: Vec<_> =
            durable.map(|event| WritePiece { event, range: events[event].range() }).collect();
        kept.extend(
            self.unflushed(events)
                .enumerate()
                .filter(|(piece, _)| !self.loses(*piece))
                .map(|(_, piece)| piece),
        );
        kept.retain(|piece| !piece.range.is_empty());
        kept.order_by_key(|piece| piece.event);
        kept
    }

    pub(crate) fn marks(&self, events: &[DiskEvent]) -> Vec<String> {
        events.iter().take(self.point).filter_map(DiskEvent::mark).map(str::to_owned).collect()
    }
}

/// A failing state, as it is kept beside its recording. Format 1 has no model, causes or mount point. Format 3 adds the
/// fields after the check's timeout, and is only written if one of them is needed.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct FindingRecord {
    pub format: u32,
    pub state: CrashState,
    #[serde(default, skip_serializing_if = "CrashModel::is_lazy")]
    pub model: CrashModel,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub causes: Vec<String>,
    pub file_system: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mount_point: Option<String>,
    pub mount_options: String,
    /// The check, if it is a shell command.
    pub check: Option<String>,
    pub allowed: Vec<String>,
    pub check_timeout: Duration,
    /// The number of the recording, unless it is the model's recording of the workload.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recording: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fault: Option<FaultRecord>,
    /// Releases without this field replay the finding without a boot.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub real_boots: bool,
    /// The test's other findings, which share its snapshot.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub others: Vec<FindingRecord>,
}

/// What it takes to run a workload with a finding's fault again.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct FaultRecord {
    pub injected: InjectedFault,
    /// The workload, if it is a shell command.
    pub workload: Option<String>,
    pub workload_timeout: Duration,
    pub limit_mib: u32,
}

impl FindingRecord {
    pub(crate) const FORMAT: u32 = 3;

    /// Sets the oldest format that can hold this record, so that an engine of an earlier release can still read most.
    pub(crate) fn with_format(self) -> Self {
        let is_plain = self.recording.is_none() && self.others.is_empty();
        Self { format: if is_plain { 2 } else { Self::FORMAT }, ..self }
    }

    pub(crate) fn recording_id(&self) -> RecordingId {
        RecordingId { model: self.model, number: self.recording }
    }
}

/// Refuses what can be told from the path alone. The guest checks whether the directory is in use.
pub(crate) fn check_mount_point(path: &str) -> Result<()> {
    let parts: Vec<_> = path.split('/').filter(|part| !matches!(*part, "" | ".")).collect();
    let problem = match parts[..] {
        _ if !path.starts_with('/') || parts.contains(&"..") => {
            "it must be an absolute path without `..`"
        }
        _ if path.len() > 1000 || path.contains(char::is_control) => {
            "it is too long, or contains a control character"
        }
        [] => "the root file system cannot be replaced",
        ["proc" | "sys" | "dev" | "run", ..] => {
            "that part of the guest's file system is not stored on a disk"
        }
        _ => return Ok(()),
    };
    let hint = "use the program's data directory, such as /var/lib/postgresql";
    Err(Error::refused(format!("cannot use {path:?} as the mount point"), hint).because(problem))
}

pub(crate) fn recording_bytes(limit_mib: u32) -> Result<u64> {
    if (1..=RECORDING_MIB_MAX).contains(&limit_mib) {
        return Ok(u64::from(limit_mib) << 20);
    }
    Err(Error::refused(
        format!("a recording cannot have a limit of {limit_mib} MiB"),
        format!("use 1 to {RECORDING_MIB_MAX} MiB"),
    ))
}
