//! Owns reading files from one partition's file system, with a limit on every read.
//! It must not know which files matter.

use std::cell::RefCell;

use super::disk::{DiskRange, DiskReadError};
use super::ext4::{Ext4, Inode, InodeKind};
use crate::base::error::{Error, ErrorKind, Result};

const TEXT_BYTES_MAX: u64 = 1 << 20;
const ENTRIES_MAX: usize = 10_000;
const PIECE_BYTES: usize = 256 << 10;

/// The magic numbers of file systems, with their offsets and names.
const MAGICS: [(u64, &[u8], &str); 3] =
    [(1080, &[0x53, 0xef], EXT4), (0, b"XFSB", "xfs"), (0x1_0040, b"_BHRfS_M", "btrfs")];
pub(super) const EXT4: &str = "ext4";

/// The name of the file system in a partition, if it is one of [`MAGICS`].
pub(super) fn detect_file_system(range: &DiskRange<'_>) -> Option<&'static str> {
    let found = MAGICS.into_iter().find(|(offset, magic, _)| {
        let mut bytes = vec![0; magic.len()];
        // An unreadable partition has no magic number.
        range.read(&mut bytes, *offset).is_ok() && bytes == *magic
    });
    found.map(|(.., name)| name)
}

/// The error for a part of the disk that cannot be read.
pub(super) fn unreadable(part: &str, disk: &str) -> Error {
    Error::new(ErrorKind::ImageUnreadable, format!("cannot read {part} of {disk}"))
        .hint("the image may be incomplete; fetch or build it again")
}

fn unreadable_ext4(disk: &str, fault: DiskReadError) -> Error {
    let error = unreadable("the ext4 file system", disk);
    if fault.is_transient() {
        return Error::new(ErrorKind::Io, error.message()).source(fault);
    }
    error.source(fault)
}

/// One ext4 file system of a disk.
pub(super) struct ImageVolume<'a> {
    ext4: Ext4<'a>,
    /// The disk, as messages name it.
    disk: String,
    /// The first reason why something was skipped.
    first_error: RefCell<Option<DiskReadError>>,
}

impl<'a> ImageVolume<'a> {
    pub(super) fn open(range: DiskRange<'a>, disk: &str) -> Result<Self> {
        let ext4 = Ext4::open(range).map_err(|fault| unreadable_ext4(disk, fault))?;
        Ok(Self { ext4, disk: disk.to_owned(), first_error: RefCell::default() })
    }

    /// The file system's UUID, for `root=UUID=…`.
    pub(super) fn uuid(&self) -> String {
        self.ext4.uuid.to_string()
    }

    /// The reason why something was skipped as if it did not exist; `None` if nothing was.
    pub(super) fn take_error(&self) -> Option<Error> {
        let fault = self.first_error.borrow_mut().take()?;
        Some(unreadable_ext4(&self.disk, fault))
    }

    /// Skips an unreadable part and notes the reason. An image may boot although something in it is damaged.
    fn ok_or_record<T>(&self, found: std::result::Result<T, DiskReadError>) -> Option<T> {
        found.map_err(|fault| _ = self.first_error.borrow_mut().get_or_insert(fault)).ok()
    }

    pub(super) fn inode(&self, path: &str, follows: bool) -> Option<Inode> {
        let found = self.ok_or_record(self.ext4.resolve_path(path.as_bytes(), follows))?;
        found.map(|found| found.inode)
    }

    pub(super) fn is_file(&self, path: &str) -> bool {
        self.inode(path, true).is_some_and(|inode| inode.kind == InodeKind::File)
    }

    pub(super) fn exists(&self, path: &str) -> bool {
        self.inode(path, false).is_some()
    }

    /// A text that differs if the file was changed or replaced.
    pub(super) fn stamp(&self, path: &str) -> String {
        self.inode(path, true).map_or_default(|inode| inode.stamp())
    }

    /// The path after all symbolic links were followed.
    pub(super) fn resolve(&self, path: &str) -> Option<String> {
        let found = self.ok_or_record(self.ext4.resolve_path(path.as_bytes(), true))??;
        String::from_utf8(found.path).ok()
    }

    /// The names in a directory. There are none if it is missing.
    pub(super) fn list_dir(&self, dir: &str) -> Vec<String> {
        let mut names = Vec::new();
        let Some(inode) = self.inode(dir, true) else { return names };
        let shown = self.ext4.for_each_entry(&inode, |name, _| {
            names.extend(std::str::from_utf8(name).ok().map(str::to_owned));
            names.len() < ENTRIES_MAX
        });
        // The names that were read before a fault are valid.
        self.ok_or_record(shown);
        names
    }

    /// The content of a small text file; `None` if it is missing, too large or unreadable.
    pub(super) fn read_text(&self, path: &str) -> Option<String> {
        let inode = self.inode(path, true).filter(|inode| inode.kind == InodeKind::File)?;
        let length = usize::try_from(inode.length_bytes.min(TEXT_BYTES_MAX + 1)).ok()?;
        if length as u64 > TEXT_BYTES_MAX {
            return None;
        }
        let mut bytes = vec![0; length];
        self.ok_or_record(self.ext4.read_at(&inode, 0, &mut bytes))?;
        Some(String::from_utf8_lossy(&bytes).into_owned())
    }

    /// Reads a whole file, unless it is larger than `bytes_max`.
    pub(super) fn read(&self, path: &str, bytes_max: u64) -> Result<Vec<u8>> {
        let mut content = Vec::new();
        self.copy(path, bytes_max, |piece| {
            content.extend_from_slice(piece);
            Ok(())
        })?;
        Ok(content)
    }

    /// The length that a file claims to have, in bytes.
    pub(super) fn length_bytes(&self, path: &str) -> u64 {
        self.inode(path, true).map_or(0, |inode| inode.length_bytes)
    }

    /// Passes a whole file to `put`, piece by piece, unless the file is larger than `bytes_max`.
    pub(super) fn copy(
        &self,
        path: &str,
        bytes_max: u64,
        mut put: impl FnMut(&[u8]) -> Result<()>,
    ) -> Result<()> {
        let failed = || unreadable(&path.escape_debug().to_string(), &self.disk);
        let found =
            self.ext4.resolve_path(path.as_bytes(), true).map_err(|e| failed().source(e))?;
        let Some(inode) = found.map(|found| found.inode).filter(|i| i.kind == InodeKind::File)
        else {
            return Err(failed().because("it is not a file"));
        };
        let length_bytes = inode.length_bytes;
        if length_bytes > bytes_max {
            return Err(failed().because(&format!(
                "its size is {} MiB, but the maximum is {}",
                length_bytes >> 20,
                bytes_max >> 20
            )));
        }
        let mut piece = vec![0; PIECE_BYTES];
        let mut done = 0;
        // The inode only claims this length, so memory is only taken for data that is really there.
        while done < length_bytes {
            let read =
                self.ext4.read_at(&inode, done, &mut piece).map_err(|e| failed().source(e))?;
            put(&piece[..read])?;
            done += read as u64;
        }
        Ok(())
    }
}
