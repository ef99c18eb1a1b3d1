//! Makes the copy of a single file atomic: the file is written under a temporary name, and renamed when it is complete.
//!
//! Both names are relative to an open directory, and a symbolic link at either name is never followed.

use std::fs::File;

use rustix::fs::{self, AtFlags, Mode};

use super::{CREATE_FLAGS, UnpackFailure, UnpackResult};
use crate::ssh::copy::host_side::CopyTarget;
use crate::sys::random;

/// A file with a temporary name beside its target. It is removed when this is dropped, unless [`PendingFile::keep`] was
/// called.
#[derive(Debug)]
pub(in crate::ssh::copy) struct PendingFile {
    target: CopyTarget,
    temporary: String,
    kept: bool,
}

impl PendingFile {
    pub(super) fn create(target: CopyTarget) -> UnpackResult<(Self, File)> {
        // The name cannot be guessed, and an existing file is never opened. The file is private until its content is
        // written, and then gets the source's mode.
        let random = random::hex::<8>().map_err(UnpackFailure::Destination)?;
        let temporary = format!(".fleetbox-{random}");
        let file = fs::openat(&target.dir, &temporary, CREATE_FLAGS, Mode::RUSR | Mode::WUSR)
            .map_err(|e| UnpackFailure::Write { path: target.path.clone(), source: e.into() })?;
        Ok((Self { target, temporary, kept: false }, File::from(file)))
    }

    /// Replaces the file at the target. If that is a link, the link itself is replaced: renameat(2) does not follow it.
    pub(super) fn keep(mut self) -> UnpackResult<()> {
        let CopyTarget { dir, name, path } = &self.target;
        fs::renameat(dir, &self.temporary, dir, name)
            .map_err(|e| UnpackFailure::Write { path: path.clone(), source: e.into() })?;
        self.kept = true;
        Ok(())
    }
}

impl Drop for PendingFile {
    fn drop(&mut self) {
        if self.kept {
            return;
        }
        if let Err(e) = fs::unlinkat(&self.target.dir, &self.temporary, AtFlags::empty()) {
            log::warn!(
                "cannot remove {} beside {}: {e}",
                self.temporary,
                self.target.path.display()
            );
        }
    }
}
