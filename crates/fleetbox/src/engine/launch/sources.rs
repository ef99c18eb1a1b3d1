//! Maps the caller's paths to files on this host.
//!
//! A local caller's files are used in place. A remote caller's paths refer to its own computer, so they only resolve to
//! *blobs*, the copies that it has uploaded. A *fixture* is a host directory that is packed into a read-only drive for
//! the guest. A remote caller uploads the finished drives instead of the directories.

use std::path::{Path, PathBuf};

use crate::base::error::{Error, ErrorKind, Result};
use crate::disk::kernel::stage::StagedKernel;
use crate::model::fixture::FixtureSpec;
use crate::model::request::SentFiles;
use crate::model::spec::VmSpec;
use crate::store::paths::Paths;

/// Where a start finds the caller's files.
#[derive(Clone, Copy)]
pub(crate) struct Sources<'a> {
    pub paths: &'a Paths,
    /// The uploads of a remote caller. `None` for a local caller.
    pub sent: Option<&'a SentFiles>,
    /// The caller's kernel and modules, once they have been located and unpacked.
    pub staged: Option<&'a StagedKernel>,
}

impl Sources<'_> {
    pub(super) fn file(self, path: &Path) -> Result<PathBuf> {
        let Some(sent) = self.sent else { return Ok(path.to_owned()) };
        Ok(self.paths.blobs().join(&sent.files.get(path).ok_or_else(|| not_sent(path))?.0))
    }

    /// Returns the spec with the kernel paths resolved. A remote caller's fixtures are left out, since it packs them
    /// itself.
    pub(super) fn spec(self, spec: &VmSpec) -> Result<VmSpec> {
        let mut spec = self.staged.map_or_else(|| spec.clone(), |staged| staged.applied_to(spec));
        for path in spec.kernel.file.iter_mut().chain(&mut spec.kernel.initrd) {
            *path = self.file(path)?;
        }
        spec.fixtures.retain(|_| self.sent.is_none());
        Ok(spec)
    }

    /// Returns the fixtures with the directories to pack. Members only share their drives if these match, since
    /// the staged modules directory depends on the kernel and the image.
    pub(super) fn staged_fixtures(self, fixtures: &[FixtureSpec]) -> Vec<FixtureSpec> {
        let spec = VmSpec { fixtures: fixtures.to_vec(), ..VmSpec::default() };
        self.staged.map(|staged| staged.applied_to(&spec)).unwrap_or(spec).fixtures
    }

    /// Whether the spec's kernel files and fixtures can be resolved. Only false if a remote caller did not upload them.
    pub(super) fn has_all(self, spec: &VmSpec) -> bool {
        self.spec(spec).is_ok() && self.drives(&spec.fixtures).is_ok()
    }

    /// Returns the drives that a remote caller packed for these fixtures, or `None` if this host must pack them.
    pub(super) fn drives(self, fixtures: &[FixtureSpec]) -> Result<Option<Vec<PathBuf>>> {
        let Some(sent) = self.sent else { return Ok(None) };
        // A blank drive has no files, so it needs no upload.
        let Some(first) = fixtures.iter().find(|it| !it.is_blank()) else { return Ok(None) };
        // Drives are uploaded as one set for each VM, so the whole list must match. `first` is only for the error.
        let found = sent.drives.iter().find(|(specs, _)| specs == fixtures);
        let (_, blobs) = found.ok_or_else(|| not_sent(&first.host))?;
        Ok(Some(blobs.iter().map(|blob| self.paths.blobs().join(&blob.0)).collect()))
    }
}

fn not_sent(path: &Path) -> Error {
    Error::new(ErrorKind::InvalidPath, format!("the VM needs {}", path.display())).hint(
        "specify its fixtures and kernel again: only the files that you specify are sent to a remote host",
    )
}
