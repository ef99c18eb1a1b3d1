//! Owns a short path to a directory that other processes can use, too. It must not know what is in the directory.

use std::io;
use std::path::{Path, PathBuf};

use tempfile::TempDir;

/// A short path to a directory, which works while this exists.
pub(crate) struct ShortLink {
    pub path: PathBuf,
    _link: TempDir,
}

impl ShortLink {
    /// The way through a link in a private directory. On a Mac the directory for temporary files has a long path, too.
    pub(crate) fn to(dir: &Path) -> io::Result<Self> {
        let link = tempfile::Builder::new().prefix("fleetbox").tempdir_in("/tmp")?;
        let path = link.path().join("d");
        std::os::unix::fs::symlink(dir, &path)?;
        Ok(Self { path, _link: link })
    }
}
