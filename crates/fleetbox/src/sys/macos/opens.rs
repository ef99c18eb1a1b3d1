//! Stands in for Linux's observation of opened files. On macOS, that would require an entitlement.

use std::io;
use std::path::PathBuf;

use crate::sys::opened::OpenedFiles;

pub(crate) enum OpenWatch {}

impl OpenWatch {
    pub(crate) fn start(_directories: Vec<PathBuf>) -> io::Result<Self> {
        Err(io::Error::other("macOS does not report opened files"))
    }

    pub(crate) fn finish(self) -> io::Result<OpenedFiles> {
        match self {}
    }
}
