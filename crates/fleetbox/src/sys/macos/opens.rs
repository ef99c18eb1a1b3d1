//! The macOS stand-in for `sys/linux/opens.rs`, which records the files that are opened in some directories. On macOS
//! that would require an entitlement, so starting a watch always fails.

use std::io;
use std::path::PathBuf;

use crate::sys::opened::OpenedFiles;

/// A watch on the opening of files. It has no values, because a watch can never be started.
pub(crate) enum OpenWatch {}

impl OpenWatch {
    pub(crate) fn start(_directories: Vec<PathBuf>) -> io::Result<Self> {
        Err(io::Error::other("macOS does not report opened files"))
    }

    pub(crate) fn finish(self) -> io::Result<OpenedFiles> {
        match self {}
    }
}
