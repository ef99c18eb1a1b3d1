//! Owns where the file system keeps its own blocks on the recorded disk.

use std::ops::Range;

use serde::Deserialize;

use crate::base::erased::sort::Sort;

/// Ranges beyond this count as file data, which only costs more states.
const RANGES_MAX: usize = 4096;

/// Byte ranges in the order of the disk.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct DiskLayout {
    pub journal: Vec<Range<u64>>,
    /// Superblocks, bitmaps and inode tables.
    pub metadata: Vec<Range<u64>>,
    /// The trees of btrfs. Nothing refers to a new block of them until a flush and a new superblock have followed it.
    pub copy_on_write: Vec<Range<u64>>,
}

impl DiskLayout {
    /// Makes a guest's answer fit for lookups.
    pub(super) fn sorted(mut self) -> Self {
        for ranges in [&mut self.journal, &mut self.metadata, &mut self.copy_on_write] {
            ranges.truncate(RANGES_MAX);
            ranges.order_by_key(|range| range.start);
        }
        self
    }

    /// What the block at this offset is for, unless it may belong to a file or a directory.
    pub(super) fn purpose(&self, offset: u64) -> Option<&'static str> {
        if contains(&self.journal, offset) {
            Some("the file system's journal")
        } else if contains(&self.metadata, offset) || self.is_invisible(offset) {
            Some("file system metadata")
        } else {
            None
        }
    }

    /// Whether a write to this offset changes nothing by itself that a mount would show.
    pub(super) fn is_invisible(&self, offset: u64) -> bool {
        contains(&self.copy_on_write, offset)
    }
}

fn contains(ranges: &[Range<u64>], offset: u64) -> bool {
    let next = ranges.partition_point(|range| range.end <= offset);
    ranges.get(next).is_some_and(|range| range.contains(&offset))
}

/// Whether the journal makes it irrelevant which of the file system's own unflushed blocks reach the disk. It does if a flush separates
/// each commit record from its transaction.
pub(super) fn is_journal_ordered(mount_options: &str) -> bool {
    let unordered = ["nobarrier", "barrier=0", "journal_async_commit", "noload", "norecovery"];
    !mount_options.split(',').any(|option| unordered.contains(&option))
}
