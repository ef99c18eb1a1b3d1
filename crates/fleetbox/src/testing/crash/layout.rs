//! Tells the file system's own blocks on the recorded disk, such as its journal, from blocks that may belong to files.
//!
//! The crash agent reports these ranges after it has formatted the disk. They let a crash test skip states that only
//! differ in metadata that no mount would show, and label the writes on a finding's page.

use std::ops::Range;

use serde::Deserialize;

use crate::base::erased::sort::Sort;

/// Bounds each list that a guest sends. Any further ranges are treated as file data, which only costs more states.
const RANGES_MAX: usize = 4096;

/// The byte ranges of the file system's own blocks. Lookups require [`DiskLayout::sorted`].
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct DiskLayout {
    pub journal: Vec<Range<u64>>,
    /// Superblocks, bitmaps and inode tables.
    pub metadata: Vec<Range<u64>>,
    /// The trees of btrfs. Nothing refers to a new tree block until a flush and a new superblock have followed it.
    pub copy_on_write: Vec<Range<u64>>,
}

impl DiskLayout {
    /// Bounds the lists that a guest has sent, and sorts them for binary search.
    pub(super) fn sorted(mut self) -> Self {
        for ranges in [&mut self.journal, &mut self.metadata, &mut self.copy_on_write] {
            ranges.truncate(RANGES_MAX);
            ranges.order_by_key(|range| range.start);
        }
        self
    }

    /// Describes the block at this offset if it is one of the file system's own. Returns `None` if it may belong to a
    /// file or a directory.
    pub(super) fn purpose(&self, offset: u64) -> Option<&'static str> {
        if contains(&self.journal, offset) {
            Some("the file system's journal")
        } else if contains(&self.metadata, offset) || self.is_invisible(offset) {
            Some("file system metadata")
        } else {
            None
        }
    }

    /// Whether a write to this offset has no visible effect until a later write refers to it.
    pub(super) fn is_invisible(&self, offset: u64) -> bool {
        contains(&self.copy_on_write, offset)
    }
}

fn contains(sorted_ranges: &[Range<u64>], offset: u64) -> bool {
    let candidate = sorted_ranges.partition_point(|range| range.end <= offset);
    sorted_ranges.get(candidate).is_some_and(|range| range.contains(&offset))
}

/// Whether the journal keeps the file system consistent, no matter which of its own unflushed blocks reach the disk.
///
/// That requires a flush between each transaction and its commit record, and a replay of the journal. Some mount
/// options turn off one or the other.
pub(super) fn is_journal_ordered(mount_options: &str) -> bool {
    let unordered = ["nobarrier", "barrier=0", "journal_async_commit", "noload", "norecovery"];
    !mount_options.split(',').any(|option| unordered.contains(&option))
}
