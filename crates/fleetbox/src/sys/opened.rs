//! The result of watching directories with `system::opens`: which files were opened, and whether each was read or
//! written first. A test's *setup* prepares VMs, and is cached until one of its inputs changes. This order tells those
//! inputs from files that the setup generated.

use std::collections::HashMap;
use std::path::PathBuf;

pub(crate) type OpenedFiles = HashMap<PathBuf, FileUse>;

/// The order in which a file was read and written. A read or write only counts once the file is closed again.
#[derive(Clone, Copy, PartialEq, Eq)]
#[cfg_attr(target_os = "macos", expect(dead_code, reason = "macOS reports nothing"))]
pub(crate) enum FileUse {
    /// It was opened, but has not been closed yet.
    StillOpen,
    /// It was created or written before anything read it.
    WrittenFirst,
    /// Its first use and its last use were reads. It may have been written in between.
    Read,
    /// It was read first, and nothing has read it since it was last written.
    ReadThenWritten,
}
