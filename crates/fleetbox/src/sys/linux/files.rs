//! Owns the calls on files that Linux has under names or flags of its own. It must not know what they are for.

use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::path::{Path, PathBuf};

use rustix::fs::{FallocateFlags, OFlags, fallocate};

use crate::sys::nofollow;

/// Opens a directory in order to reach its entries, without the right to list it (open(2)).
pub(crate) const TRAVERSE: OFlags = OFlags::PATH;
/// The extended attribute with which macOS marks a download, as it is called on a copy here.
pub(crate) const QUARANTINE: &str = "user.com.apple.quarantine";

/// Closes every fd from `first` on: descriptors that a test runner left open must not stay open in a holder.
pub(crate) fn close_from(first: RawFd) {
    let first = u32::try_from(first).unwrap_or(0);
    // SAFETY: called in the re-executed child before any Rust object owns an fd in that range.
    // Kernels before 5.9 lack the call; then the inherited fds merely stay open.
    unsafe { libc::syscall(libc::SYS_close_range, first, u32::MAX, 0) };
}

/// Frees the disk space of a part of the file. The part reads as zeros afterwards, and the file's length does not change
/// (fallocate(2)).
pub(crate) fn make_hole(file: impl AsFd, offset: u64, bytes: u64) -> io::Result<()> {
    Ok(fallocate(file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, offset, bytes)?)
}

/// A short path to a directory, which works while this exists.
pub(crate) struct ShortPath {
    pub path: PathBuf,
    _dir: OwnedFd,
}

impl ShortPath {
    /// The way through the open directory (`proc_pid_fd(5)`).
    pub(crate) fn to(dir: &Path) -> io::Result<Self> {
        let dir = nofollow::open_dir(dir)?;
        Ok(Self { path: Path::new("/proc/self/fd").join(dir.as_raw_fd().to_string()), _dir: dir })
    }
}

/// Whether the path is on a file system that is mounted with `noexec`.
pub(crate) fn is_noexec(path: &Path) -> bool {
    rustix::fs::statvfs(path)
        .is_ok_and(|stat| stat.f_flag.contains(rustix::fs::StatVfsMountFlags::NOEXEC))
}
