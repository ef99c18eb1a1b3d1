//! File operations whose calls or flags are specific to Linux. `sys/macos/files.rs` offers the same items.

use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::path::{Path, PathBuf};

use rustix::fs::{FallocateFlags, OFlags, fallocate};

use crate::sys::nofollow;

/// The flag for opening a directory only to reach its entries. It needs no permission to list them (open(2)).
pub(crate) const TRAVERSE: OFlags = OFlags::PATH;
/// The name under which the extended attribute that marks a download on macOS appears on Linux.
pub(crate) const QUARANTINE: &str = "user.com.apple.quarantine";

/// Closes every descriptor numbered `first` or higher. The holder, the background process that runs a cluster's VMs and
/// network, uses this so that it does not keep open what a test runner has leaked to it.
pub(crate) fn close_from(first: RawFd) {
    let first = u32::try_from(first).unwrap_or(0);
    // Kernels before 5.9 lack this call, and the descriptors then simply stay open.
    // SAFETY: this is called either in a re-executed child before any Rust object owns a descriptor in that range, or
    // in a forked child that exits without using or dropping one (see `join.rs`).
    unsafe { libc::syscall(libc::SYS_close_range, first, u32::MAX, 0) };
}

/// Punches a hole into a file, which frees the disk space of that range. The range then reads as zeros, and the file's
/// length does not change (fallocate(2)).
pub(crate) fn make_hole(file: impl AsFd, offset: u64, bytes: u64) -> io::Result<()> {
    Ok(fallocate(file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, offset, bytes)?)
}

/// A short alias for a directory's path. It is only valid while this value exists.
pub(crate) struct ShortPath {
    pub path: PathBuf,
    _dir: OwnedFd,
}

impl ShortPath {
    /// Opens the directory, and refers to it as `/proc/self/fd/N` (`proc_pid_fd(5)`).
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
