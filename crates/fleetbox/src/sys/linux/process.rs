//! Owns what only Linux tells about this process, and the rights that it gives up. It must not start a process.

use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::path::PathBuf;

use rustix::process::{PidfdFlags, getpid, pidfd_open};
use rustix::thread::CapabilitySet;

use super::capability;

/// A clock that runs on while the host sleeps, and the same without that time (`clock_gettime(2)`).
pub(crate) const SLEEP_CLOCKS: [libc::clockid_t; 2] = [libc::CLOCK_BOOTTIME, libc::CLOCK_MONOTONIC];

/// This executable, even if its file was replaced meanwhile, for example by a rebuild.
pub(crate) fn own_executable() -> PathBuf {
    PathBuf::from("/proc/self/exe")
}

/// Whether this process got privileges from its executable file (`AT_SECURE`, getauxval(3)). Its environment and
/// descriptors then come from a caller with fewer privileges.
pub(crate) fn has_rights_of_its_file() -> bool {
    // SAFETY: getauxval takes a plain integer and only reads what the kernel left at the start.
    unsafe { libc::getauxval(libc::AT_SECURE) != 0 }
}

/// A descriptor that becomes readable when this process ends. Another process may have it.
pub(crate) fn own_end() -> io::Result<Option<OwnedFd>> {
    Ok(Some(pidfd_open(getpid(), PidfdFlags::empty())?))
}

/// Not needed here: a caller sends [`own_end`], which works between pid namespaces, too.
#[expect(clippy::unnecessary_wraps, reason = "other systems can fail")]
pub(crate) fn peer_exit_fd(_socket: BorrowedFd<'_>) -> io::Result<Option<OwnedFd>> {
    Ok(None)
}

/// The mode bits that this process's new files do not get. 0o022 if the kernel does not report it (before Linux 4.7):
/// reading it with umask(2) would change it for all threads for a moment.
pub(crate) fn umask() -> u32 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let told = status.lines().find_map(|line| line.strip_prefix("Umask:"));
    told.and_then(|octal| u32::from_str_radix(octal.trim(), 8).ok()).unwrap_or(0o022)
}

/// Gives this thread the user's rights to files. The thread cannot get back those that it had.
pub(crate) fn take_file_rights(uid: u32, gid: u32, groups: &[libc::gid_t]) -> io::Result<()> {
    // SAFETY: the pointer and the count are those of a live slice; the system call, unlike the function of the C library,
    // changes this thread only. The other calls take plain integers.
    let now = unsafe {
        if libc::syscall(libc::SYS_setgroups, groups.len(), groups.as_ptr()) != 0 {
            return Err(io::Error::last_os_error());
        }
        libc::setfsgid(gid);
        libc::setfsuid(uid);
        // These calls report no errors. With an invalid id they return the current one.
        (libc::setfsuid(u32::MAX).cast_unsigned(), libc::setfsgid(u32::MAX).cast_unsigned())
    };
    if now != (uid, gid) {
        return Err(io::ErrorKind::PermissionDenied.into());
    }
    // Root's capabilities would open any file.
    capability::keep_only(CapabilitySet::empty())
}

/// Gives up all capabilities of this thread.
pub(crate) fn give_up_privileges() -> io::Result<()> {
    capability::keep_only(CapabilitySet::empty())
}

/// Lets the child see the processes of its own pid namespace below /proc, as a guest's commands do, instead of the
/// host's. Only a process that is pid 1 of a namespace of its own may use this.
#[cfg(feature = "unstable-fake")]
pub(crate) fn see_own_processes(command: &mut std::process::Command) {
    use std::os::unix::process::CommandExt;

    use rustix::mount::{MountFlags, MountPropagationFlags, mount, mount_change};
    use rustix::thread::{UnshareFlags, unshare_unsafe};

    let mount_proc = || -> io::Result<()> {
        // SAFETY: neither descriptors nor memory are unshared.
        unsafe { unshare_unsafe(UnshareFlags::NEWNS) }?;
        // Mounts made here must not be visible outside.
        mount_change(c"/", MountPropagationFlags::REC | MountPropagationFlags::PRIVATE)?;
        Ok(mount(c"proc", c"/proc", c"proc", MountFlags::empty(), None)?)
    };
    // SAFETY: between fork and exec the closure only makes system calls, and neither allocates nor takes a lock.
    unsafe { command.pre_exec(mount_proc) };
}
