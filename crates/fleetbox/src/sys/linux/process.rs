//! Linux-specific facts about the current process, such as its executable and umask, and ways for a thread to give up
//! privileges. `sys/macos/process.rs` offers the same functions.

use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::path::PathBuf;

use rustix::process::{PidfdFlags, getpid, pidfd_open};
use rustix::thread::CapabilitySet;

use super::capability;

/// Two clocks: the first keeps running while the host is suspended, and the second stops (`clock_gettime(2)`).
pub(crate) const SLEEP_CLOCKS: [libc::clockid_t; 2] = [libc::CLOCK_BOOTTIME, libc::CLOCK_MONOTONIC];

/// A path to the running executable. It works even if the file has been replaced since, for example by a rebuild.
pub(crate) fn own_executable() -> PathBuf {
    PathBuf::from("/proc/self/exe")
}

/// Whether this process gained privileges from its executable, such as a set-user-ID file (`AT_SECURE`, getauxval(3)).
/// Its environment and descriptors then come from a less privileged caller.
pub(crate) fn gained_privileges_on_exec() -> bool {
    // SAFETY: getauxval takes a plain integer and only reads values that the kernel passed at startup.
    unsafe { libc::getauxval(libc::AT_SECURE) != 0 }
}

/// Returns a pidfd that becomes readable when this process exits. A test or command sends it to the holder, the
/// background process that runs its VMs. The holder can then notice the sender's death even if a forked child keeps the
/// connection open.
pub(crate) fn own_exit_fd() -> io::Result<Option<OwnedFd>> {
    Ok(Some(pidfd_open(getpid(), PidfdFlags::empty())?))
}

/// Always `None` on Linux, where the peer sends [`own_exit_fd`] instead. That also works across PID namespaces.
#[expect(clippy::unnecessary_wraps, reason = "other systems can fail")]
pub(crate) fn peer_exit_fd(_socket: BorrowedFd<'_>) -> io::Result<Option<OwnedFd>> {
    Ok(None)
}

/// Returns this process's umask, or 0o022 if the kernel does not report it (before Linux 4.7).
pub(crate) fn umask() -> u32 {
    // umask(2) can only read the mask by setting it, which would briefly affect all threads.
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let octal = status.lines().find_map(|line| line.strip_prefix("Umask:"));
    octal.and_then(|octal| u32::from_str_radix(octal.trim(), 8).ok()).unwrap_or(0o022)
}

/// Makes the calling thread access files as this user, with these groups. It cannot be undone.
pub(crate) fn take_file_rights(uid: u32, gid: u32, groups: &[libc::gid_t]) -> io::Result<()> {
    // The C library's `setgroups` changes every thread of the process. The raw system call changes only this one.
    // SAFETY: the pointer and the count describe a live slice.
    if unsafe { libc::syscall(libc::SYS_setgroups, groups.len(), groups.as_ptr()) } != 0 {
        return Err(io::Error::last_os_error());
    }

    // SAFETY: these calls take plain integers.
    let current_ids = unsafe {
        libc::setfsgid(gid);
        libc::setfsuid(uid);
        // Neither call reports errors, so read the ids back. Given an invalid id, each returns the current one.
        (libc::setfsuid(u32::MAX).cast_unsigned(), libc::setfsgid(u32::MAX).cast_unsigned())
    };
    if current_ids != (uid, gid) {
        return Err(io::ErrorKind::PermissionDenied.into());
    }

    // Root's capabilities would bypass file permissions.
    capability::keep_only(CapabilitySet::empty())
}

/// Gives up all capabilities of this thread.
pub(crate) fn give_up_privileges() -> io::Result<()> {
    capability::keep_only(CapabilitySet::empty())
}

/// Mounts a fresh `/proc` for the child, so that it sees the processes of its own PID namespace instead of the host's,
/// as a command in a real guest would. The caller must be PID 1 of its own namespace.
#[cfg(feature = "unstable-fake")]
pub(crate) fn mount_private_proc(command: &mut std::process::Command) {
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
