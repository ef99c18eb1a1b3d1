//! macOS-specific facts about the current process and its socket peers, and a way for a thread to act as another user.
//! `sys/linux/process.rs` offers the same functions.

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::path::PathBuf;
use std::process::Command;

use rustix::event::kqueue::{Event, EventFilter, EventFlags, ProcessEvents, kevent, kqueue};
use rustix::process::Pid;

unsafe extern "C" {
    /// Declared in `unistd.h`: gives the calling thread a user and a group of its own.
    fn pthread_setugid_np(uid: libc::uid_t, gid: libc::gid_t) -> libc::c_int;
}

/// Two clocks: the first keeps running while the host is suspended, and the second stops (`clock_gettime(2)`).
pub(crate) const SLEEP_CLOCKS: [libc::clockid_t; 2] =
    [libc::CLOCK_MONOTONIC_RAW, libc::CLOCK_UPTIME_RAW];

/// The path of the running executable.
pub(crate) fn own_executable() -> PathBuf {
    std::env::current_exe().unwrap_or_default()
}

/// Whether this process gained privileges from its executable, such as a set-user-ID file (issetugid(2)).
pub(crate) fn gained_privileges_on_exec() -> bool {
    // SAFETY: the call has no arguments and no side effects.
    unsafe { libc::issetugid() != 0 }
}

/// Always `None`, because macOS has no descriptor for a process that could be sent to the holder, the background
/// process that runs the VMs. The holder calls [`peer_exit_fd`] instead.
#[expect(clippy::unnecessary_wraps, reason = "other systems can fail")]
pub(crate) fn own_exit_fd() -> io::Result<Option<OwnedFd>> {
    Ok(None)
}

/// Returns a descriptor that becomes readable when the process at the other end of the socket exits. Fails if that
/// process has already exited.
pub(crate) fn peer_exit_fd(socket: BorrowedFd<'_>) -> io::Result<Option<OwnedFd>> {
    let mut pid: libc::pid_t = 0;
    let mut length = size_of::<libc::pid_t>() as libc::socklen_t;
    // SAFETY: the value has the length given, and lives through the call.
    let status = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            libc::SOL_LOCAL,
            libc::LOCAL_PEERPID,
            (&raw mut pid).cast(),
            &raw mut length,
        )
    };
    if status < 0 {
        return Err(io::Error::last_os_error());
    }
    let pid = Pid::from_raw(pid).ok_or(io::ErrorKind::NotFound)?;

    // A kqueue is readable while it has a pending event, and the only event of this one is the exit (kqueue(2),
    // `NOTE_EXIT`).
    let queue = kqueue()?;
    let filter = EventFilter::Proc { pid, flags: ProcessEvents::EXIT };
    let event = Event::new(filter, EventFlags::ADD, std::ptr::null_mut());
    // SAFETY: the event has no file descriptor.
    unsafe { kevent(&queue, &[event], &mut Vec::<Event>::new(), None) }?;
    Ok(Some(queue))
}

/// Returns this process's umask.
pub(crate) fn umask() -> u32 {
    // The mask can only be read by setting it. The temporary value is strict, so a file that another thread creates in
    // that moment is accessible to its owner only.
    let mask = rustix::process::umask(rustix::fs::Mode::RWXG | rustix::fs::Mode::RWXO);
    rustix::process::umask(mask);
    mask.as_raw_mode().into()
}

/// Makes the calling thread act as this user and group. It cannot be undone.
pub(crate) fn take_file_rights(uid: u32, gid: u32, _groups: &[libc::gid_t]) -> io::Result<()> {
    // SAFETY: the call takes plain integers.
    if unsafe { pthread_setugid_np(uid, gid) } != 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}

/// Does nothing, because macOS threads have no capabilities to drop.
#[expect(clippy::unnecessary_wraps, reason = "other systems can fail")]
pub(crate) fn give_up_privileges() -> io::Result<()> {
    Ok(())
}

/// Does nothing. Without PID namespaces, a child always sees the host's processes.
#[cfg(feature = "unstable-fake")]
pub(crate) fn mount_private_proc(_command: &mut Command) {}
