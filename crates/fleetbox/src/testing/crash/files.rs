//! What the crash agent reports about the files on the recorded disk.
//!
//! While the workload runs, the agent sends a [`FileChange`] for each path that changes between two marks. After a
//! failure, it sends a [`ComparedFile`] for each path of interest. `causes` explains a finding from both.
//!
//! The crash agent is a crash test's helper in the guest. A *mark* is a line with which the workload records that the
//! program has acknowledged a change.

use serde::Deserialize;

use super::{DifferingFile, FileDifference};

/// The file at a path at one moment. A different inode means that the file was replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
pub(super) struct FileVersion {
    pub inode: u64,
    /// The size. In a [`ComparedFile`], it is 0 for a directory.
    pub bytes: u64,
}

/// Everything that the workload did to one path between two marks. The order of these actions is not known.
#[derive(Debug, Clone, Default, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "any of these can happen together")]
pub(super) struct FileChange {
    pub path: String,
    /// The number of marks before this change. The host fills it in.
    #[serde(skip)]
    pub marks_before: usize,
    pub was_created: bool,
    /// Closing a file that was open for writing also counts as a write.
    pub was_written: bool,
    /// Whether such a close was the only event.
    pub was_only_closed: bool,
    /// Whether another file was renamed to this path.
    pub was_renamed_here: bool,
    pub was_deleted: bool,
    pub has_new_attributes: bool,
    /// The file as the program saw it at the next mark, or `None` if it did not exist then.
    pub now: Option<FileVersion>,
}

/// One path on three disks: before the workload, in the failing crash state, and at the end without a crash. A version
/// is `None` if the path does not exist on that disk.
#[derive(Debug, Clone, Default, Deserialize)]
pub(super) struct ComparedFile {
    pub path: String,
    /// Whether the crashed and the uncrashed disk disagree on its existence or content.
    pub differs: bool,
    /// Whether they disagree on its mode, owner or extended attributes.
    #[serde(default)]
    pub attributes_differ: bool,
    /// Whether the last writes before the crash have changed it.
    pub has_just_changed: bool,
    /// The offset from which the crashed file contains only zeros, if the uncrashed file has data after that offset.
    pub unfilled_from: Option<u64>,
    pub before: Option<FileVersion>,
    pub crashed: Option<FileVersion>,
    pub uncrashed: Option<FileVersion>,
}

impl ComparedFile {
    /// Classifies how the crashed file differs from the uncrashed one, if it does.
    pub(super) fn difference(&self) -> Option<DifferingFile> {
        if !self.differs {
            return None;
        }

        let bytes = self.crashed.map(|version| version.bytes);
        let uncrashed_bytes = self.uncrashed.map(|version| version.bytes);
        let difference = match (bytes, uncrashed_bytes) {
            (None, _) => FileDifference::Missing,
            (_, None) => FileDifference::Extra,
            (Some(0), _) => FileDifference::Empty,
            _ if self.unfilled_from == Some(0) => FileDifference::Zeroed,
            // A shorter file that is still as it was before the workload is merely stale.
            _ if bytes < uncrashed_bytes && self.crashed != self.before => {
                FileDifference::Truncated
            }
            _ => FileDifference::Stale,
        };
        Some(DifferingFile { path: self.path.clone(), difference, bytes, uncrashed_bytes })
    }
}
