//! Owns what a guest reports about the files of the recorded disk.

use serde::Deserialize;

use super::{DifferingFile, FileDifference};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
pub(super) struct FileVersion {
    pub inode: u64,
    /// 0 for a directory in a [`ComparedFile`].
    pub bytes: u64,
}

/// What the workload did to one path between two marks, in no known order.
#[derive(Debug, Clone, Default, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "any of these can happen together")]
pub(super) struct FileChange {
    pub path: String,
    #[serde(skip)]
    pub marks_before: usize,
    pub was_created: bool,
    /// Includes being closed after it was open for writing.
    pub was_written: bool,
    pub was_only_closed: bool,
    pub was_renamed_here: bool,
    pub was_deleted: bool,
    pub has_new_attributes: bool,
    /// The file as the program saw it at the next mark.
    pub now: Option<FileVersion>,
}

/// One path in three states of the disk.
#[derive(Debug, Clone, Default, Deserialize)]
pub(super) struct ComparedFile {
    pub path: String,
    /// Whether the crashed and the uncrashed disk disagree on its existence or content.
    pub differs: bool,
    /// Whether they disagree on its mode, owner or extended attributes.
    #[serde(default)]
    pub attributes_differ: bool,
    /// Whether the crashed disk's last writes have changed it.
    pub has_just_changed: bool,
    /// The offset from which the crashed file has only zeros, where the uncrashed one has data.
    pub unfilled_from: Option<u64>,
    /// Before the workload.
    pub before: Option<FileVersion>,
    pub crashed: Option<FileVersion>,
    pub uncrashed: Option<FileVersion>,
}

impl ComparedFile {
    pub(super) fn difference(&self) -> Option<DifferingFile> {
        let bytes = self.crashed.map(|version| version.bytes);
        let uncrashed_bytes = self.uncrashed.map(|version| version.bytes);
        let difference = match (bytes, uncrashed_bytes) {
            (None, _) => FileDifference::Missing,
            (_, None) => FileDifference::Extra,
            (Some(0), _) => FileDifference::Empty,
            _ if self.unfilled_from == Some(0) => FileDifference::Zeroed,
            _ if bytes < uncrashed_bytes && self.crashed != self.before => {
                FileDifference::Truncated
            }
            _ => FileDifference::Stale,
        };
        self.differs.then(|| DifferingFile {
            path: self.path.clone(),
            difference,
            bytes,
            uncrashed_bytes,
        })
    }
}
