//! The public types that describe a finding: a crash state on which the check failed, and what was lost in it.
//!
//! They are plain data. `explain` fills them in, and `text` prints them.
//!
//! A *crash state* is one of the disk contents that a power cut could leave. The *uncrashed disk* has every write. A
//! *mark* is a line with which the workload records that the program has acknowledged a change.

use crate::base::words::words;
use crate::model::crash::{CrashModel, InjectedFault};

words! {
    /// The way in which a crash state failed.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    #[non_exhaustive]
    pub enum CrashFailure {
        /// The file system cannot be mounted.
        Mount = "mount" => "the mount fails",
        /// The check failed.
        Check = "check" => "the check fails",
        /// The guest has a [health problem](crate::Vm::health), such as a kernel panic.
        Health = "health" => "the guest fails its health check",
        /// Mounting and checking the state timed out.
        Timeout = "timeout" => "the check hangs",
    }

    /// Returns the name used in JSON output.
    pub fn as_str;
}

/// A crash state that failed, with an explanation of what was lost.
///
/// Marks and file names come from the guest, so pass them through [`harmless`](crate::harmless) before printing them.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct CrashFinding {
    /// The name to pass to [`CrashReplay`](super::CrashReplay).
    pub name: String,
    /// A description of when the power was cut.
    pub when: String,
    /// The model that produced the state.
    pub model: CrashModel,
    /// How the state failed.
    pub failure: CrashFailure,
    /// The error message from the check, the mount or the guest.
    pub message: String,
    /// The marks recorded before the crash.
    pub marks: Vec<String>,
    /// The first mark after the crash.
    pub next_mark: Option<String>,
    /// The first mark whose change was lost, and all later marks before the crash. Empty if the check also fails when
    /// it is given no marks.
    pub lost_marks: Vec<String>,
    /// The likely causes, one sentence each. Empty if there is not enough evidence to suggest one.
    pub causes: Vec<String>,
    /// Up to 1,000 files that differ from the uncrashed disk. The workload may have changed some after the crash point.
    pub files: Vec<DifferingFile>,
    /// Why `files` is incomplete, if it is.
    pub files_note: Option<String>,
    /// The unflushed blocks that were lost. Empty if the disk contains everything that the guest kernel had sent to it.
    pub lost_blocks: Vec<LostBlock>,
    /// Whether shrinking ran to completion.
    pub is_shrunk: bool,
    /// The command that checks this state again.
    pub replay: String,
    /// The command that opens a shell with this state mounted.
    pub shell: String,
    /// The [I/O error](super::CrashTest::io_errors) that was injected, if any. The finding then lists no files or
    /// blocks.
    pub fault: Option<InjectedFault>,
    /// Whether the power was cut a second time, [during the recovery](super::CrashTest::recovery).
    pub is_during_recovery: bool,
    /// How many other states or runs failed in the same way. Only
    /// [`CrashTest::all_findings`](super::CrashTest::all_findings) looks for them.
    pub alike: usize,
}

/// A file or directory that differs between a crash state and the uncrashed disk.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct DifferingFile {
    /// The path in the guest. Bytes that are not valid UTF-8 appear as `\xNN`.
    pub path: String,
    /// How the file differs.
    pub difference: FileDifference,
    /// The file size in the crash state.
    pub bytes: Option<u64>,
    /// The file size on the uncrashed disk.
    pub uncrashed_bytes: Option<u64>,
}

words! {
    /// How a file in a crash state differs from the same file on the uncrashed disk.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    #[non_exhaustive]
    pub enum FileDifference {
        /// The file does not exist.
        Missing = "missing",
        /// The file is empty.
        Empty = "empty",
        /// The file was modified, but is shorter than on the uncrashed disk.
        Truncated = "truncated",
        /// Some or all of the file's contents are out of date.
        Stale = "stale",
        /// The file exists only in the crash state.
        Extra = "extra",
        /// The file contains only zeros.
        Zeroed = "zeroed",
    }

    /// Returns the name used in JSON output.
    pub fn as_str;
}

/// A part of a write that did not reach the disk.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct LostBlock {
    /// The disk offset, in bytes.
    pub offset: u64,
    /// The length, in bytes.
    pub bytes: u64,
    /// The file or directory that the block belongs to. `None` for the journal and other metadata.
    pub file: Option<String>,
}
