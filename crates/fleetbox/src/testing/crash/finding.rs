//! Owns the public description of a crash state that fails.

use crate::base::words::words;
use crate::model::crash::CrashModel;

words! {
    /// How a crash state has failed.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    #[non_exhaustive]
    pub enum CrashFailure {
        /// The file system cannot be mounted.
        Mount = "mount" => "the mount fails",
        /// The check has failed.
        Check = "check" => "the check fails",
        /// The guest has a [problem](crate::Vm::health), such as a kernel panic.
        Health = "health" => "the guest has a problem",
        /// Mount and check took too long.
        Timeout = "timeout" => "the check hangs",
    }

    /// Its word in JSON.
    pub fn as_str;
}

/// A crash state that fails. Marks and file names are a guest's text; see [`harmless`](crate::harmless).
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct CrashFinding {
    /// Its name for [`CrashReplay`](super::CrashReplay).
    pub name: String,
    /// When the power was cut, in words.
    pub when: String,
    /// The model that produced the state.
    pub model: CrashModel,
    /// How it fails.
    pub failure: CrashFailure,
    /// What the check, the mount or the guest said.
    pub message: String,
    /// The marks before the crash.
    pub marks: Vec<String>,
    /// The first mark after the crash.
    pub next_mark: Option<String>,
    /// The marks from the first one that the check misses. Empty if it also fails without any mark.
    pub lost_marks: Vec<String>,
    /// The likely causes, one sentence each. Empty if the evidence supports none.
    pub causes: Vec<String>,
    /// Up to 1,000 files that differ from the uncrashed disk. The workload may have changed some after the crash point.
    pub files: Vec<DifferingFile>,
    /// Why `files` is incomplete, if it is.
    pub files_note: Option<String>,
    /// The unflushed blocks that the disk lacks. Empty if it has everything that the guest kernel had sent.
    pub lost_blocks: Vec<LostBlock>,
    /// Whether shrinking has finished.
    pub is_shrunk: bool,
    /// The command that checks this state again.
    pub replay: String,
    /// The command that opens a shell on it.
    pub shell: String,
}

/// A file or directory that differs between a crash state and the uncrashed disk.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct DifferingFile {
    /// Its path in the guest. Bytes that are not UTF-8 appear as `\xNN`.
    pub path: String,
    /// How it differs.
    pub difference: FileDifference,
    /// Its size in the crash state.
    pub bytes: Option<u64>,
    /// Its size on the uncrashed disk.
    pub uncrashed_bytes: Option<u64>,
}

words! {
    /// How a file of a crash state differs from the uncrashed disk.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    #[non_exhaustive]
    pub enum FileDifference {
        /// It does not exist.
        Missing = "missing",
        /// It has no content.
        Empty = "empty",
        /// It has changed, but is shorter.
        Truncated = "truncated",
        /// All or part of its content is older.
        Stale = "stale",
        /// Only the crash state has it.
        Extra = "extra",
    }

    /// Its word in JSON.
    pub fn as_str;
}

/// A part of a write that did not reach the disk.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct LostBlock {
    /// Its place on the disk, in bytes.
    pub offset: u64,
    /// Its length.
    pub bytes: u64,
    /// The file or directory that has it. `None` for the journal and other metadata, and on btrfs.
    pub file: Option<String>,
}
