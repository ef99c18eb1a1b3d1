//! Creates files and directories atomically, so that they appear complete or not at all, with access for their owner
//! only.
//!
//! The content is written under a temporary name in the same directory, and then renamed into place. A killed process
//! can only leave such a temporary name behind, which cleanups recognize by its prefix.

use std::io::{self, Write};
use std::path::{Path, PathBuf};

use rustix::fs::OFlags;
use serde::Serialize;

use crate::base::error::{Error, ErrorKind, Result};
use crate::sys::{nofollow, random};

/// The name prefix of files and directories that are still being written.
pub(crate) const STAGING_PREFIX: &str = ".new-";
/// The name prefix of files and directories that are being removed.
pub(crate) const GONE: &str = ".gone-";

/// Creates `dir` and any missing parents, with access for their owner only.
pub(crate) fn make_private_dir(dir: &Path) -> Result<()> {
    nofollow::make_dirs(dir).map_err(|e| {
        Error::new(
            ErrorKind::StateRoot,
            format!("cannot create the state directory {}", dir.display()),
        )
        .hint("set FLEETBOX_HOME to a directory you can write to")
        .source(e)
    })
}

/// Creates or replaces a file atomically. Only its owner can read it.
pub(crate) fn write_atomic(path: &Path, content: &[u8]) -> Result<()> {
    let staging_path = path.with_file_name(staging_name()?);
    write_and_rename(&staging_path, path, content).map_err(|e| {
        // The file may not exist if opening it failed.
        drop(nofollow::remove_file(&staging_path));
        Error::io("write", path, e)
    })
}

fn write_and_rename(staging_path: &Path, path: &Path, content: &[u8]) -> io::Result<()> {
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL;
    let mut file = nofollow::open_file(staging_path, flags)?;
    file.write_all(content)?;
    // Flush first, or a host crash could persist the rename without the data.
    file.sync_data()?;
    nofollow::rename(staging_path, path)
}

/// Writes a value as JSON, with [`write_atomic`].
pub(crate) fn write_json(path: &Path, value: &impl Serialize) -> Result<()> {
    let json = serde_json::to_vec_pretty(value)
        .map_err(|e| Error::new(ErrorKind::Internal, "cannot write a record").source(e))?;
    write_atomic(path, &json)
}

fn staging_name() -> Result<String> {
    Ok(format!("{STAGING_PREFIX}{}", random::hex::<8>()?))
}

/// A directory under a temporary name, which the caller fills and then renames into place. Dropping this removes the
/// directory, unless [`StagingDir::keep`] was called.
#[derive(Debug)]
pub(crate) struct StagingDir {
    path: PathBuf,
    kept: bool,
}

impl StagingDir {
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Cancels the removal. Call this after renaming the directory.
    pub(crate) fn keep(mut self) {
        self.kept = true;
    }
}

impl Drop for StagingDir {
    fn drop(&mut self) {
        if !self.kept
            && let Err(e) = nofollow::remove_dir_all(&self.path)
        {
            log::warn!("cannot remove {}: {e}", self.path.display());
        }
    }
}

/// Creates a directory in `parent`, under a temporary name.
pub(crate) fn create_staging_dir(parent: &Path) -> Result<StagingDir> {
    let path = parent.join(staging_name()?);
    nofollow::make_dir(&path).map_err(|e| Error::io("create", &path, e))?;
    Ok(StagingDir { path, kept: false })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn a_directory_that_is_not_kept_goes() {
        let parent = tempfile::tempdir().unwrap();
        let gone = create_staging_dir(parent.path()).unwrap();
        let kept = create_staging_dir(parent.path()).unwrap();
        std::fs::write(gone.path().join("f"), "").unwrap();
        assert_eq!(gone.path().metadata().unwrap().permissions().mode() & 0o777, 0o700);
        drop(gone);
        kept.keep();
        assert_eq!(std::fs::read_dir(parent.path()).unwrap().count(), 1);
        assert!(create_staging_dir(&parent.path().join("none")).is_err());
    }

    #[test]
    fn a_file_is_written_whole_and_private() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("f");
        write_atomic(&path, b"one").unwrap();
        write_atomic(&path, b"two").unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), b"two");
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
