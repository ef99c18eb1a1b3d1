//! Owns the calls on files that macOS has under names or flags of its own. It must not know what they are for.

use std::io;
use std::os::fd::{AsFd, AsRawFd, RawFd};
use std::path::{Path, PathBuf};

use rustix::fs::OFlags;
use rustix::process::{Resource, getrlimit};

use crate::sys::{nofollow, socket_path};

/// Opens a directory in order to reach its entries.
pub(crate) const TRAVERSE: OFlags = OFlags::RDONLY;
/// The extended attribute with which macOS marks a download.
pub(crate) const QUARANTINE: &str = "com.apple.quarantine";

/// The most descriptors that a process has by default (`kern.maxfilesperproc`).
const DESCRIPTORS_MAX: u64 = 245_760;

/// Closes every fd from `first` on: descriptors that a test runner left open must not stay open in a holder.
pub(crate) fn close_from(first: RawFd) {
    let end =
        getrlimit(Resource::Nofile).current.map_or(DESCRIPTORS_MAX, |n| n.min(DESCRIPTORS_MAX));
    for fd in first..RawFd::try_from(end).unwrap_or(first) {
        // SAFETY: called in the re-executed child before any Rust object owns an fd in that range.
        unsafe { libc::close(fd) };
    }
}

/// Frees the disk space of a part of the file, whose ends must be multiples of the file system's block. The part reads as
/// zeros afterwards, and the file's length does not change (fcntl(2), `F_PUNCHHOLE`).
pub(crate) fn make_hole(file: impl AsFd, offset: u64, bytes: u64) -> io::Result<()> {
    let part = |number: u64| libc::off_t::try_from(number).map_err(io::Error::other);
    let hole = libc::fpunchhole_t {
        fp_flags: 0,
        reserved: 0,
        fp_offset: part(offset)?,
        fp_length: part(bytes)?,
    };
    // SAFETY: the fd is open, and the structure lives through the call.
    let made = unsafe { libc::fcntl(file.as_fd().as_raw_fd(), libc::F_PUNCHHOLE, &raw const hole) };
    if made < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// A short path to a directory, which works while this exists.
pub(crate) struct ShortPath {
    pub path: PathBuf,
    _link: tempfile::TempDir,
}

impl ShortPath {
    /// The way through a link in a private directory.
    pub(crate) fn to(dir: &Path) -> io::Result<Self> {
        nofollow::open_dir(dir)?;
        let link = socket_path::short_temp_dir()?;
        let path = link.path().join("d");
        std::os::unix::fs::symlink(dir, &path)?;
        Ok(Self { path, _link: link })
    }
}

/// Whether the path is on a file system that is mounted with `noexec`.
pub(crate) fn is_noexec(path: &Path) -> bool {
    rustix::fs::statfs(path).is_ok_and(|stat| stat.f_flags & libc::MNT_NOEXEC.cast_unsigned() != 0)
}
