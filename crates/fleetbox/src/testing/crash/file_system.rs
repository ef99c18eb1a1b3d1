//! The file systems that a crash test can create on its disk, and the parser of their names.

use crate::base::error::{Error, Result};
use crate::base::words::{Worded, words};

words! {
    /// The file system that a [`CrashTest`](super::CrashTest) uses. The matching `mkfs` tool must be installed in the
    /// guest.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    #[non_exhaustive]
    pub enum FileSystem {
        /// ext4, from the package `e2fsprogs`.
        Ext4 = "ext4",
        /// XFS, from the package `xfsprogs`.
        Xfs = "xfs",
        /// btrfs, from the package `btrfs-progs`.
        Btrfs = "btrfs",
    }

    /// Returns the file system type, as passed to `mount`.
    pub fn as_str;
}

impl std::str::FromStr for FileSystem {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        Self::of_word(text).ok_or_else(|| {
            Error::refused(
                format!("{text:?} is not a supported file system"),
                "use ext4, xfs or btrfs",
            )
        })
    }
}
