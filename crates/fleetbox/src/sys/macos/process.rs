//! Owns what only macOS tells about processes, and the rights of threads. It must not start a process.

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

/// A clock that runs on while the host sleeps, and the same without that time (`clock_gettime(2)`).
pub(crate) const SLEEP_CLOCKS: [libc::clockid_t; 2] =
    [libc::CLOCK_MONOTONIC_RAW, libc::CLOCK_UPTIME_RAW];

/// This executable.
pub(crate) fn own_executable() -> PathBuf {
    std::env::current_exe().unwrap_or_default()
}

/// Whether this process got privileges from its executable file (issetugid(2)).
pub(crate) fn has_rights_of_its_file() -> bool {
    // SAFETY: the call has no arguments and only answers.
    unsafe { libc::issetugid() != 0 }
}

/// No descriptor for a process can be sent here. A holder asks [`peer_exit_fd`].
#[expect(clippy::unnecessary_wraps, reason = "other systems can fail")]
pub(crate) fn own_end() -> io::Result<Option<OwnedFd>> {
    Ok(None)
}

/// A descriptor that becomes readable when the process at the other end of the socket ends (kqueue(2), `NOTE_EXIT`). A
/// process that has ended already is an error.
pub(crate) fn peer_exit_fd(socket: BorrowedFd<'_>) -> io::Result<Option<OwnedFd>> {
    let mut pid: libc::pid_t = 0;
    let mut length = size_of::<libc::pid_t>() as libc::socklen_t;
    // SAFETY: the value has the length given, and lives through the call.
    let told = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            libc::SOL_LOCAL,
            libc::LOCAL_PEERPID,
            (&raw mut pid).cast(),
            &raw mut length,
        )
    };
    if told < 0 {
        return Err(io::Error::last_os_error());
    }
    let pid = Pid::from_raw(pid).ok_or(io::ErrorKind::NotFound)?;
    let queue = kqueue()?;
    let filter = EventFilter::Proc { pid, flags: ProcessEvents::EXIT };
    let event = Event::new(filter, EventFlags::ADD, std::ptr::null_mut());
    // SAFETY: the event has no file descriptor.
    unsafe { kevent(&queue, &[event], &mut Vec::<Event>::new(), None) }?;
    Ok(Some(queue))
}

/// The mode bits that this process's new files do not get. They can only be read by setting them for a moment, in which
/// new files are for their owner alone.
pub(crate) fn umask() -> u32 {
    let mask = rustix::process::umask(rustix::fs::Mode::RWXG | rustix::fs::Mode::RWXO);
    rustix::process::umask(mask);
    mask.as_raw_mode().into()
}

/// Gives this thread the rights of that user and group. The thread cannot get back those that it had.
pub(crate) fn take_file_rights(uid: u32, gid: u32, _groups: &[libc::gid_t]) -> io::Result<()> {
    // SAFETY: the call takes plain integers.
    if unsafe { pthread_setugid_np(uid, gid) } != 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}

/// A thread has no capabilities to give up.
#[expect(clippy::unnecessary_wraps, reason = "other systems can fail")]
pub(crate) fn give_up_privileges() -> io::Result<()> {
    Ok(())
}

/// A process always sees those of the host.
#[cfg(feature = "unstable-fake")]
pub(crate) fn see_own_processes(_command: &mut Command) {}
