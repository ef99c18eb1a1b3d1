//! Fixtures for the unpacking tests: a builder for hostile archives, and a directory to unpack them into.

use std::fs;
use std::path::PathBuf;

use tar::{EntryType, Header};

use crate::base::error::ErrorKind;
use crate::ssh::copy::limits::CopyLimits;
use crate::ssh::copy::unpack::{UnpackResult, Unpacked, UnpackedFiles, unpack};

/// An archive written by hand, because libraries refuse to write such archives.
#[derive(Default)]
pub(super) struct Hostile(pub Vec<u8>);

impl Hostile {
    pub(super) fn raw(
        mut self,
        kind: EntryType,
        name: &[u8],
        link: &[u8],
        mode: u32,
        data: &[u8],
    ) -> Self {
        let mut header = Header::new_gnu();
        header.as_old_mut().name[..name.len()].copy_from_slice(name);
        header.as_old_mut().linkname[..link.len()].copy_from_slice(link);
        header.set_entry_type(kind);
        header.set_mode(mode);
        header.set_mtime(1_000_000_000);
        header.set_size(data.len() as u64);
        header.set_cksum();
        self.0.extend_from_slice(header.as_bytes());
        self.0.extend_from_slice(data);
        self.0.resize(self.0.len().next_multiple_of(512), 0);
        self
    }

    pub(super) fn file(self, name: &str, data: &str) -> Self {
        self.raw(EntryType::Regular, name.as_bytes(), b"", 0o644, data.as_bytes())
    }

    pub(super) fn dir(self, name: &str) -> Self {
        self.raw(EntryType::Directory, name.as_bytes(), b"", 0o755, b"")
    }

    pub(super) fn symlink(self, name: &str, target: &str) -> Self {
        self.raw(EntryType::Symlink, name.as_bytes(), target.as_bytes(), 0o777, b"")
    }

    pub(super) fn link(self, name: &str, target: &str) -> Self {
        self.raw(EntryType::Link, name.as_bytes(), target.as_bytes(), 0o644, b"")
    }

    pub(super) fn stream(&self, kind: &str) -> Vec<u8> {
        [kind.as_bytes(), b"\n", &self.0, &[0; 1024]].concat()
    }
}

/// A destination, and beside it files that must not be touched.
pub(super) struct Place(pub tempfile::TempDir);

impl Place {
    pub(super) fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join("dst")).unwrap();
        fs::write(dir.path().join("secret"), "secret").unwrap();
        fs::create_dir(dir.path().join("outside")).unwrap();
        Self(dir)
    }

    pub(super) fn dst(&self) -> PathBuf {
        self.0.path().join("dst")
    }

    pub(super) fn unpack(&self, archive: &Hostile) -> UnpackResult<UnpackedFiles> {
        self.unpack_within(archive, CopyLimits::default()).map(|Unpacked { files, .. }| files)
    }

    pub(super) fn unpack_within(
        &self,
        archive: &Hostile,
        limits: CopyLimits,
    ) -> UnpackResult<Unpacked> {
        unpack(archive.stream("d").as_slice(), &self.dst(), None, limits)
    }

    pub(super) fn read(&self, name: &str) -> String {
        fs::read_to_string(self.dst().join(name)).unwrap()
    }

    #[track_caller]
    pub(super) fn untouched(&self) {
        assert_eq!(fs::read_to_string(self.0.path().join("secret")).unwrap(), "secret");
        assert_eq!(fs::read_dir(self.0.path().join("outside")).unwrap().count(), 0);
        assert_eq!(fs::read_dir(self.0.path()).unwrap().count(), 3);
    }

    /// Checks that the archive is refused, that the error names the entry, and that nothing outside was touched.
    #[track_caller]
    pub(super) fn refuses(archive: &Hostile, entry: &str) {
        let place = Self::new();
        let failure = place.unpack(archive).unwrap_err();
        let error = failure.into_error("copy x to y");
        assert_eq!(error.kind(), ErrorKind::Copy, "{error:?}");
        assert!(error.report().contains(entry), "{error:?}");
        place.untouched();
    }
}
