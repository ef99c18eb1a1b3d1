//! Reads files by path from one partition of an untrusted disk, with a size limit on every read.
//!
//! [`ImageVolume`] wraps the ext4 reader for code that probes many paths, such as the search for a kernel. An image may
//! boot even though part of it is damaged, so a probe treats an unreadable file as missing. The first such error is
//! kept, and the caller reports it if the whole search fails. Only `read` and `copy` return errors directly. They are
//! for files that the caller has already chosen, and has no alternative to.

use std::cell::RefCell;

use super::disk::{DiskRange, DiskReadError};
use super::ext4::{Ext4, Inode, InodeKind};
use crate::base::error::{Error, ErrorKind, Result};

const TEXT_BYTES_MAX: u64 = 1 << 20;
/// A directory listing is cut off after this many names.
const ENTRIES_MAX: usize = 10_000;
const CHUNK_BYTES: usize = 256 << 10;

pub(super) const EXT4: &str = "ext4";
/// The offset, magic number and name of each known file system. Only ext4 can be read. The others are recognized so
/// that an error can name them.
const MAGICS: [(u64, &[u8], &str); 3] =
    [(1080, &[0x53, 0xef], EXT4), (0, b"XFSB", "xfs"), (0x1_0040, b"_BHRfS_M", "btrfs")];

/// Returns the name of the file system in a partition, or `None` if it is unknown or unreadable.
pub(super) fn detect_file_system(range: &DiskRange<'_>) -> Option<&'static str> {
    for (offset, magic, name) in MAGICS {
        let mut bytes = vec![0; magic.len()];
        if range.read(&mut bytes, offset).is_ok() && bytes == magic {
            return Some(name);
        }
    }
    None
}

/// The error for a `part` of a disk that cannot be read.
pub(super) fn unreadable(part: &str, disk_name: &str) -> Error {
    Error::new(ErrorKind::ImageUnreadable, format!("cannot read {part} of {disk_name}"))
        .hint("the image may be incomplete; fetch or build it again")
}

fn unreadable_ext4(disk_name: &str, cause: DiskReadError) -> Error {
    with_cause(unreadable("the ext4 file system", disk_name), cause)
}

fn with_cause(error: Error, cause: DiskReadError) -> Error {
    // `ImageUnreadable` can be cached as a fact about the image, so a passing problem of the host gets another kind.
    if cause.is_transient() {
        return Error::new(ErrorKind::Io, error.message()).source(cause);
    }
    error.source(cause)
}

/// One ext4 file system of a disk.
pub(super) struct ImageVolume<'a> {
    ext4: Ext4<'a>,
    /// How error messages refer to the disk, such as "the image debian-12".
    disk_name: String,
    /// The first error that a probe has swallowed. Later ones may only follow from it, as when the limit on reading
    /// this disk has been reached.
    first_error: RefCell<Option<DiskReadError>>,
}

impl<'a> ImageVolume<'a> {
    pub(super) fn open(range: DiskRange<'a>, disk_name: &str) -> Result<Self> {
        let ext4 = Ext4::open(range).map_err(|cause| unreadable_ext4(disk_name, cause))?;
        Ok(Self { ext4, disk_name: disk_name.to_owned(), first_error: RefCell::default() })
    }

    /// The file system's UUID, for `root=UUID=…`.
    pub(super) fn uuid(&self) -> String {
        self.ext4.uuid.to_string()
    }

    /// Takes the first error that made a probe treat a file as missing.
    pub(super) fn take_error(&self) -> Option<Error> {
        let cause = self.first_error.borrow_mut().take()?;
        Some(unreadable_ext4(&self.disk_name, cause))
    }

    /// Like `Result::ok`, but keeps the first error for [`Self::take_error`].
    fn ok_or_record<T>(&self, result: Result<T, DiskReadError>) -> Option<T> {
        match result {
            Ok(value) => Some(value),
            Err(error) => {
                self.first_error.borrow_mut().get_or_insert(error);
                None
            }
        }
    }

    /// Returns the inode at `path`. `follow_link` says whether a symbolic link at the end of the path is followed.
    pub(super) fn inode(&self, path: &str, follow_link: bool) -> Option<Inode> {
        let found = self.ok_or_record(self.ext4.resolve_path(path.as_bytes(), follow_link))?;
        found.map(|found| found.inode)
    }

    /// Whether `path` is a regular file, or a link to one.
    pub(super) fn is_file(&self, path: &str) -> bool {
        self.inode(path, true).is_some_and(|inode| inode.kind == InodeKind::File)
    }

    /// Whether `path` exists. A dangling link counts.
    pub(super) fn exists(&self, path: &str) -> bool {
        self.inode(path, false).is_some()
    }

    /// The size that a file claims to have, or 0 if it is missing.
    pub(super) fn length_bytes(&self, path: &str) -> u64 {
        self.inode(path, true).map_or(0, |inode| inode.length_bytes)
    }

    /// A fingerprint that changes when the file is modified or replaced. It is empty if the file is missing.
    pub(super) fn stamp(&self, path: &str) -> String {
        self.inode(path, true).map_or_default(|inode| inode.stamp())
    }

    /// Returns `path` with all symbolic links resolved.
    pub(super) fn resolve(&self, path: &str) -> Option<String> {
        let found = self.ok_or_record(self.ext4.resolve_path(path.as_bytes(), true))??;
        String::from_utf8(found.path).ok()
    }

    /// Returns the UTF-8 names in a directory, including `.` and `..`. A missing directory has none.
    pub(super) fn list_dir(&self, dir: &str) -> Vec<String> {
        let mut names = Vec::new();
        let Some(inode) = self.inode(dir, true) else { return names };
        let result = self.ext4.for_each_entry(&inode, |name, _| {
            if let Ok(name) = std::str::from_utf8(name) {
                names.push(name.to_owned());
            }
            names.len() < ENTRIES_MAX
        });
        // The names that were read before an error are still valid.
        self.ok_or_record(result);
        names
    }

    /// Reads a small text file. Returns `None` if it is missing, too large or unreadable.
    pub(super) fn read_text(&self, path: &str) -> Option<String> {
        let inode = self.inode(path, true)?;
        if inode.kind != InodeKind::File || inode.length_bytes > TEXT_BYTES_MAX {
            return None;
        }
        let mut bytes = vec![0; inode.length_bytes as usize];
        self.ok_or_record(self.ext4.read_at(&inode, 0, &mut bytes))?;
        Some(String::from_utf8_lossy(&bytes).into_owned())
    }

    /// Reads a whole file into memory. A file larger than `bytes_max` is an error.
    pub(super) fn read(&self, path: &str, bytes_max: u64) -> Result<Vec<u8>> {
        // The inode only claims its length, so the vector grows as data is read rather than being allocated up front.
        let mut content = Vec::new();
        self.copy(path, bytes_max, |chunk| {
            content.extend_from_slice(chunk);
            Ok(())
        })?;
        Ok(content)
    }

    /// Passes a whole file to `write`, one chunk at a time. A file larger than `bytes_max` is an error.
    pub(super) fn copy(
        &self,
        path: &str,
        bytes_max: u64,
        mut write: impl FnMut(&[u8]) -> Result<()>,
    ) -> Result<()> {
        let failed = || unreadable(&path.escape_debug().to_string(), &self.disk_name);
        let found =
            self.ext4.resolve_path(path.as_bytes(), true).map_err(|e| with_cause(failed(), e))?;
        let inode = match found {
            Some(found) if found.inode.kind == InodeKind::File => found.inode,
            _ => return Err(failed().because("it is not a file")),
        };
        if inode.length_bytes > bytes_max {
            return Err(failed().because(&format!(
                "its size is {} MiB, but the maximum is {}",
                inode.length_bytes >> 20,
                bytes_max >> 20
            )));
        }

        let mut chunk = vec![0; CHUNK_BYTES];
        let mut offset = 0;
        while offset < inode.length_bytes {
            let read_bytes = self
                .ext4
                .read_at(&inode, offset, &mut chunk)
                .map_err(|e| with_cause(failed(), e))?;
            write(&chunk[..read_bytes])?;
            offset += read_bytes as u64;
        }
        Ok(())
    }
}
