//! File operations whose calls or flags are specific to macOS. `sys/linux/files.rs` offers the same items.

use std::io;
use std::os::fd::{AsFd, AsRawFd, RawFd};
use std::path::{Path, PathBuf};

use rustix::fs::OFlags;
use rustix::process::{Resource, getrlimit};

use crate::sys::{nofollow, socket_path};

/// The flag for opening a directory only to reach its entries.
pub(crate) const TRAVERSE: OFlags = OFlags::RDONLY;
/// The extended attribute with which macOS marks a download.
pub(crate) const QUARANTINE: &str = "com.apple.quarantine";

/// The default limit on a process's open descriptors (`kern.maxfilesperproc`).
const DESCRIPTORS_MAX: u64 = 245_760;

/// Closes every descriptor numbered `first` or higher. The holder, the background process that runs a cluster's VMs and
/// network, uses this so that it does not keep open what a test runner has leaked to it.
pub(crate) fn close_from(first: RawFd) {
    // macOS has no close_range(2), so try every possible number. The soft limit may be infinite, and needs a cap.
    let soft_limit = getrlimit(Resource::Nofile).current.unwrap_or(DESCRIPTORS_MAX);
    let end = soft_limit.min(DESCRIPTORS_MAX);
    for fd in first..RawFd::try_from(end).unwrap_or(first) {
        // SAFETY: called in the re-executed child before any Rust object owns an fd in that range.
        unsafe { libc::close(fd) };
    }
}

/// Punches a hole into a file, which frees the disk space of that range. Both ends must be multiples of the file
/// system's block size. The range then reads as zeros, and the file's length does not change (fcntl(2), `F_PUNCHHOLE`).
pub(crate) fn make_hole(file: impl AsFd, offset: u64, bytes: u64) -> io::Result<()> {
    let to_off_t = |number: u64| libc::off_t::try_from(number).map_err(io::Error::other);
    let hole = libc::fpunchhole_t {
        fp_flags: 0,
        reserved: 0,
        fp_offset: to_off_t(offset)?,
        fp_length: to_off_t(bytes)?,
    };
    // SAFETY: the fd is open, and the structure lives through the call.
    let status =
        unsafe { libc::fcntl(file.as_fd().as_raw_fd(), libc::F_PUNCHHOLE, &raw const hole) };
    if status < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// A short alias for a directory's path. It is only valid while this value exists.
pub(crate) struct ShortPath {
    pub path: PathBuf,
    _link: tempfile::TempDir,
}

impl ShortPath {
    /// Refers to the directory through a symbolic link in a private temporary directory.
    pub(crate) fn to(dir: &Path) -> io::Result<Self> {
        // Fail as on Linux if the directory is missing, or its path contains an untrusted link.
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
