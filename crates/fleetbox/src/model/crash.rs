//! Defines the data of a crash test: the recorded requests to a disk, and the states in which a power cut can leave it.
//!
//! - A *recording* is the list of [`DiskEvent`]s that a workload caused. It includes *marks*, with which the workload
//!   records its acknowledged writes.
//! - A *crash point* is a position in a recording at which the power is cut.
//! - Writes before the last flush are durable. Later writes are split into *pieces* of a block or a sector, and each
//!   piece may or may not have reached the disk.
//! - A [`CrashState`] is a crash point together with the set of pieces that were lost.
//!
//! `testing/crash/` chooses which states to check.

use std::ops::Range;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::base::erased::json;
use crate::base::erased::sort::Sort;
use crate::base::error::{Error, Result};
use crate::base::words::{Worded, words};

pub(crate) const SECTOR_BYTES: u64 = 512;
pub(crate) const BLOCK_BYTES: u64 = 4096;
/// The last mark of every recording, as in the logs of the kernel's dm-log-writes.
pub(crate) const END_MARK: &str = "dm-log-writes-end";
/// The maximum length of a mark. It must fit into one sector, together with four 64-bit header fields and a NUL.
pub(crate) const MARK_BYTES_MAX: usize = 479;
/// The maximum size of a recording. With this limit, a [`CrashState`] fits into one message to a holder (the process
/// that runs a cluster's VMs).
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
    /// A write with "force unit access", which is durable once it completes. Unlike a flush, it does not make earlier
    /// writes durable.
    Fua(u64, u32),
    Discard(u64, u32),
    Flush,
    /// A mark of the workload, or an encoded [`RecordingNote`].
    Mark(String),
}

/// Distinguishes a [`RecordingNote`] from a user's mark, which cannot contain a line break.
const NOTE_PREFIX: char = '\n';

/// An annotation that fleetbox itself adds to a recording. It is stored as a mark, but the user's check of a crash
/// state never sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum RecordingNote {
    /// The request numbers of injected I/O errors count from here.
    WorkloadBegins,
    FailedWrite {
        offset: u64,
    },
    FailedFlush,
    /// The events before this note form a crash state, and the events after it are the recovery from that state.
    /// `first_cut` describes the moment of the power cut, for messages.
    RecoveryBegins {
        first_cut: String,
    },
}

impl RecordingNote {
    /// Encodes this note as the text of a mark.
    pub(crate) fn text(&self) -> String {
        format!("{NOTE_PREFIX}{}", serde_json::json!(self))
    }
}

impl From<RecordingNote> for DiskEvent {
    fn from(note: RecordingNote) -> Self {
        Self::Mark(note.text())
    }
}

/// Identifies one of a crash test's recordings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RecordingId {
    pub model: CrashModel,
    /// `None` for the model's recording of the plain workload. Recordings of recoveries and I/O errors are numbered.
    pub number: Option<u32>,
}

impl RecordingId {
    /// Identifies the recording of the plain workload under `model`.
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

/// A part of a write or discard that reaches the disk either completely or not at all.
pub(crate) struct WritePiece {
    /// The index of its event in the recording.
    pub event: usize,
    /// The affected bytes of the disk.
    pub range: Range<u64>,
}

impl DiskEvent {
    /// Returns the bytes of the disk that this event changes. The range is empty for flushes and marks.
    pub(crate) fn range(&self) -> Range<u64> {
        match *self {
            Self::Write(offset, length)
            | Self::Fua(offset, length)
            | Self::Discard(offset, length) => offset..offset.saturating_add(length.into()),
            Self::Flush | Self::Mark(_) => 0..0,
        }
    }

    /// Returns the text if this is a mark of the workload, but not if it is a [`RecordingNote`].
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

    /// Whether this event makes any data durable.
    pub(crate) fn is_barrier(&self) -> bool {
        matches!(self, Self::Flush | Self::Fua(..))
    }

    /// Splits this event into the byte ranges that a power cut before the next flush can lose independently.
    ///
    /// A write is split at block boundaries, or at sector boundaries with `by_sector`. A discard is a single piece.
    /// Other events yield nothing, including a [`DiskEvent::Fua`] write, which cannot be lost.
    pub(crate) fn pieces(&self, by_sector: bool) -> impl Iterator<Item = Range<u64>> + use<> {
        let mut remaining = match self {
            Self::Write(..) | Self::Discard(..) => self.range(),
            _ => 0..0,
        };
        let piece_bytes = match self {
            Self::Discard(..) => u64::MAX,
            _ if by_sector => SECTOR_BYTES,
            _ => BLOCK_BYTES,
        };

        std::iter::from_fn(move || {
            if remaining.is_empty() {
                return None;
            }
            // Boundaries are aligned on the disk, so the first and last piece of a write can be shorter.
            let start = remaining.start;
            let next_boundary = start.saturating_add(piece_bytes - start % piece_bytes);
            let end = remaining.end.min(next_boundary);
            remaining.start = end;
            Some(start..end)
        })
    }
}

/// The content of a disk after a power cut, relative to a recording.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CrashState {
    /// The crash point: the number of events that happened before the power cut.
    pub point: usize,
    /// Whether writes are split into sectors rather than blocks.
    pub by_sector: bool,
    /// A bitmap with one bit for each [unflushed](CrashState::unflushed) piece, which is set if the piece was lost.
    /// Pieces beyond its end were not lost.
    #[serde(with = "crate::base::base64")]
    lost: Vec<u8>,
}

impl CrashState {
    /// Returns the state at `point` in which nothing was lost.
    pub(crate) fn whole(point: usize, by_sector: bool) -> Self {
        Self { point, by_sector, lost: Vec::new() }
    }

    /// Returns the state at the same point that loses exactly the unflushed pieces with these indices.
    pub(crate) fn losing(&self, pieces: impl IntoIterator<Item = usize>) -> Self {
        let mut lost = Vec::new();
        for piece in pieces {
            lost.resize(lost.len().max(piece / 8 + 1), 0);
            lost[piece / 8] |= 1 << (piece % 8);
        }
        Self { lost, ..*self }
    }

    /// Whether the unflushed piece with this index was lost.
    pub(crate) fn loses(&self, piece: usize) -> bool {
        self.lost.get(piece / 8).is_some_and(|bits| bits >> (piece % 8) & 1 == 1)
    }

    /// Returns the indices of the lost pieces.
    pub(crate) fn lost(&self) -> Vec<usize> {
        (0..self.lost.len() * 8).filter(|piece| self.loses(*piece)).collect()
    }

    /// Returns the indices of the events from the last flush up to the crash point.
    fn unflushed_events(&self, events: &[DiskEvent]) -> Range<usize> {
        let before_crash = &events[..self.point.min(events.len())];
        let last_flush = before_crash.iter().rposition(|event| *event == DiskEvent::Flush);
        last_flush.unwrap_or(0)..before_crash.len()
    }

    /// Yields the pieces that a power cut at this point could lose, in the order of the bits in `lost`.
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

    /// Returns everything that reached the disk in this state, in the order in which it must be replayed.
    pub(crate) fn kept(&self, events: &[DiskEvent]) -> Vec<WritePiece> {
        let unflushed = self.unflushed_events(events);
        let mut kept = Vec::new();

        // Everything before the last flush is durable, and so is each FUA write after it. Apart from flushes, which are
        // removed below, those are the only barriers.
        for (index, event) in events[..unflushed.end].iter().enumerate() {
            if index < unflushed.start || event.is_barrier() {
                kept.push(WritePiece { event: index, range: event.range() });
            }
        }
        for (index, piece) in self.unflushed(events).enumerate() {
            if !self.loses(index) {
                kept.push(piece);
            }
        }

        // Flushes and marks write nothing.
        kept.retain(|piece| !piece.range.is_empty());
        // FUA writes and surviving pieces can overlap, so restore the recorded order.
        kept.order_by_key(|piece| piece.event);
        kept
    }

    /// Returns the marks that the workload had recorded before the power cut.
    pub(crate) fn marks(&self, events: &[DiskEvent]) -> Vec<String> {
        events.iter().take(self.point).filter_map(DiskEvent::mark).map(str::to_owned).collect()
    }
}

/// A *finding*, a failure that a crash test has found, as it is stored beside its recording: the failing state, and the
/// settings needed to replay it.
///
/// Format 1 lacks the model, the causes and the mount point. Format 3 adds the fields after `check_timeout`. See
/// [`FindingRecord::with_oldest_format`] for when it is written.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct FindingRecord {
    pub format: u32,
    pub state: CrashState,
    #[serde(default, skip_serializing_if = "CrashModel::is_lazy")]
    pub model: CrashModel,
    /// The likely causes of the failure, one sentence each.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub causes: Vec<String>,
    pub file_system: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mount_point: Option<String>,
    pub mount_options: String,
    /// The check, if it is a shell command.
    pub check: Option<String>,
    /// The patterns for guest health problems that the test tolerates.
    pub allowed: Vec<String>,
    pub check_timeout: Duration,
    /// The [`RecordingId::number`] of the recording that `state` refers to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recording: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fault: Option<FaultRecord>,
    /// Whether each check follows a real boot. Releases that lack this field replay the finding without a boot.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub real_boots: bool,
    /// The test's other findings, which share its snapshot.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub others: Vec<FindingRecord>,
}

/// The settings needed to run a workload again with a finding's I/O error.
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

    /// Selects the oldest format that can represent this record, so that engines of earlier releases can still read
    /// most findings. `fault` needs no check, because a finding with an I/O error always has a numbered `recording`.
    pub(crate) fn with_oldest_format(self) -> Self {
        let fits_format_2 = self.recording.is_none() && self.others.is_empty();
        Self { format: if fits_format_2 { 2 } else { Self::FORMAT }, ..self }
    }

    pub(crate) fn recording_id(&self) -> RecordingId {
        RecordingId { model: self.model, number: self.recording }
    }
}

/// Validates the mount point of the recorded disk, as far as the path alone allows. The guest checks whether the
/// directory is in use.
pub(crate) fn check_mount_point(path: &str) -> Result<()> {
    const PATH_BYTES_MAX: usize = 1000;

    let parts: Vec<_> = path.split('/').filter(|part| !matches!(*part, "" | ".")).collect();
    let problem = match parts[..] {
        _ if !path.starts_with('/') || parts.contains(&"..") => {
            "it must be an absolute path without `..`"
        }
        _ if path.len() > PATH_BYTES_MAX || path.contains(char::is_control) => {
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

/// Validates the size limit of a recording, and converts it to bytes.
pub(crate) fn recording_bytes(limit_mib: u32) -> Result<u64> {
    if (1..=RECORDING_MIB_MAX).contains(&limit_mib) {
        return Ok(u64::from(limit_mib) << 20);
    }
    Err(Error::refused(
        format!("a recording cannot have a limit of {limit_mib} MiB"),
        format!("use 1 to {RECORDING_MIB_MAX} MiB"),
    ))
}
