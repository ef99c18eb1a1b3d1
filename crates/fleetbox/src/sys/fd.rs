//! Operations on raw file descriptors: passing them over Unix sockets, handing them to a child at fixed numbers, and
//! checking for file locks.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::net::Ipv4Addr;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::Duration;

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, SendAncillaryBuffer, SendAncillaryMessage,
};
use tokio::io::unix::AsyncFd;
use tokio::net::{TcpListener, TcpStream};

use super::system;

/// Returns the path of the regular file that the descriptor refers to, if the file still has a path.
#[must_use]
pub fn path_of(fd: impl AsFd) -> Option<std::path::PathBuf> {
    #[cfg(target_os = "linux")]
    let path = std::fs::read_link(format!("/proc/self/fd/{}", fd.as_fd().as_raw_fd())).ok()?;
    #[cfg(target_os = "macos")]
    let path = std::path::PathBuf::from(rustix::fs::getpath(fd).ok()?.to_str().ok()?);
    (path.is_absolute() && path.is_file()).then_some(path)
}

/// Describes a network frame that was received into a caller's buffer.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ReceivedFrame {
    /// How many bytes of the frame are in the buffer.
    pub bytes: usize,
    /// The length of the whole frame, which exceeds `bytes` if the buffer was too small.
    pub length: usize,
    /// When the frame passed the interface, as time since the Unix epoch.
    pub at: Duration,
}

/// Sends `bytes` over a Unix socket, with `fd` attached to the first byte. Returns how many bytes were sent.
pub(crate) fn send(
    socket: BorrowedFd<'_>,
    bytes: &[u8],
    fd: Option<BorrowedFd<'_>>,
) -> io::Result<usize> {
    let fds: Vec<BorrowedFd<'_>> = fd.into_iter().collect();
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut ancillary = SendAncillaryBuffer::new(&mut space);
    if !fds.is_empty() {
        ancillary.push(SendAncillaryMessage::ScmRights(&fds));
    }
    // If the peer has closed the socket, this returns an error and raises no SIGPIPE.
    Ok(rustix::net::sendmsg(
        socket,
        &[IoSlice::new(bytes)],
        &mut ancillary,
        system::sockets::SEND_FLAGS,
    )?)
}

/// Receives into `bytes`. Returns the number of bytes and the attached descriptor, if any, which is close-on-exec.
pub(crate) fn receive(
    socket: BorrowedFd<'_>,
    bytes: &mut [u8],
) -> io::Result<(usize, Option<OwnedFd>)> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut ancillary = RecvAncillaryBuffer::new(&mut space);
    let flags = system::sockets::RECEIVE_FLAGS;
    let received =
        rustix::net::recvmsg(socket, &mut [IoSliceMut::new(bytes)], &mut ancillary, flags)?;
    let mut passed = None;
    for message in ancillary.drain() {
        if let RecvAncillaryMessage::ScmRights(fds) = message {
            passed = passed.or(fds.last());
        }
    }
    if let Some(fd) = &passed {
        // macOS has no `recvmsg` flag that sets close-on-exec.
        rustix::io::fcntl_setfd(fd, rustix::io::FdFlags::CLOEXEC)?;
    }
    Ok((received.bytes, passed))
}

/// Makes the child of `command` inherit each descriptor under the number that it is paired with. The descriptors stay
/// close-on-exec in this process, so no other child sees them.
pub(crate) fn inherit(command: &mut Command, fds: Vec<(OwnedFd, RawFd)>) {
    let above_targets = fds.iter().map(|(_, target)| target + 1).max().unwrap_or(0);
    // Allocated here, because the child must not allocate.
    let mut copies: Vec<RawFd> = vec![-1; fds.len()];

    let place_fds = move || -> io::Result<()> {
        // One descriptor's target number may be another's current number, and `dup2` would then close the other one. So
        // first copy them all to numbers above every target.
        for (copy, (fd, _)) in copies.iter_mut().zip(&fds) {
            // SAFETY: fcntl is async-signal-safe and takes plain integers.
            *copy = unsafe { libc::fcntl(fd.as_raw_fd(), libc::F_DUPFD_CLOEXEC, above_targets) };
            if *copy < 0 {
                return Err(io::Error::last_os_error());
            }
        }
        // `dup2` clears close-on-exec on the target, so the targets survive exec and the copies do not.
        for (copy, (_, target)) in copies.iter().zip(&fds) {
            // SAFETY: dup2 is async-signal-safe and takes plain integers.
            if unsafe { libc::dup2(*copy, *target) } < 0 {
                return Err(io::Error::last_os_error());
            }
        }
        Ok(())
    };
    // SAFETY: the closure runs between fork and exec. It only calls async-signal-safe functions and allocates nothing.
    unsafe { command.pre_exec(place_fds) };
}

/// Whether `fd` is open.
pub(crate) fn is_open(fd: RawFd) -> bool {
    // SAFETY: F_GETFD on any integer is harmless.
    unsafe { libc::fcntl(fd, libc::F_GETFD) >= 0 }
}

/// Takes ownership of an fd this process inherited.
///
/// The caller must know that nothing else in the process owns it.
pub(crate) fn adopt(fd: RawFd) -> OwnedFd {
    use std::os::fd::FromRawFd;
    // SAFETY: this is only called in a re-executed child before any other code runs, with the number under which the
    // parent passed the descriptor.
    unsafe { OwnedFd::from_raw_fd(fd) }
}

/// Registers a descriptor with tokio, so that a task can wait until it is readable. Only that interest is registered,
/// because the descriptor may be a kqueue, which refuses any other.
pub(crate) fn register_readable(fd: OwnedFd) -> io::Result<AsyncFd<OwnedFd>> {
    // SAFETY: an `OwnedFd` always returns the one fd it owns, which is open until it is dropped.
    Ok(unsafe { AsyncFd::register_with_interest(fd, tokio::io::Interest::READABLE) }?)
}

/// Whether another process holds an fcntl(2) lock on any part of the file, which is how VMMs lock their disks. The
/// flock(2) locks of `store::lock` do not count.
pub(crate) fn is_locked(file: impl AsFd) -> io::Result<bool> {
    // rustix also wraps this call, but panics on an open file description lock. Such a lock belongs to no process, so
    // its pid is -1.
    let lock = fcntl_lock(&file, libc::F_GETLK)?;
    Ok(lock.l_type != libc::F_UNLCK as libc::c_short)
}

/// Locks the file as a VMM does, until it is closed.
#[cfg(test)]
pub(crate) fn lock_as_vmm(file: impl AsFd) {
    fcntl_lock(&file, libc::F_OFD_SETLK).expect("nobody else has a lock on the file");
}

/// Creates a named pipe. This runs mkfifo(1), because rustix has no call for it on macOS.
#[cfg(test)]
pub(crate) fn make_fifo(path: impl AsRef<std::path::Path>) {
    assert!(Command::new("mkfifo").arg(path.as_ref()).status().unwrap().success());
}

/// Runs an fcntl(2) command that takes, or looks for, a write lock on the whole file.
fn fcntl_lock(file: &impl AsFd, command: libc::c_int) -> io::Result<libc::flock> {
    // SAFETY: `flock` contains only integers, so all zeros is a valid value.
    let mut lock: libc::flock = unsafe { std::mem::zeroed() };
    lock.l_type = libc::F_WRLCK as libc::c_short;
    lock.l_whence = libc::SEEK_SET as libc::c_short;
    // SAFETY: the fd is open, and the lock lives until the call returns.
    let status = unsafe { libc::fcntl(file.as_fd().as_raw_fd(), command, &raw mut lock) };
    if status < 0 { Err(io::Error::last_os_error()) } else { Ok(lock) }
}

/// Returns both ends of a TCP connection over loopback. A Unix socket pair would not work, because callers set TCP
/// options on the ends.
pub(crate) async fn stream_pair() -> io::Result<(TcpStream, TcpStream)> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
    let ours = TcpStream::connect(listener.local_addr()?).await?;
    loop {
        let (theirs, peer) = listener.accept().await?;
        // Any process on this host can connect to the listener, so discard connections other than ours.
        if peer == ours.local_addr()? {
            theirs.set_nodelay(true)?;
            return Ok((ours, theirs));
        }
    }
}

/// Marks every open descriptor except the standard streams close-on-exec. Whoever started this process may be waiting
/// for an inherited descriptor to close, so a long-lived child must not keep it open.
pub(crate) fn close_inherited_on_exec() {
    let Ok(entries) = std::fs::read_dir("/dev/fd") else { return };
    for entry in entries.flatten() {
        let number = entry.file_name().to_str().and_then(|name| name.parse::<RawFd>().ok());
        if let Some(fd) = number
            && fd > libc::STDERR_FILENO
        {
            // SAFETY: the call takes plain integers, and merely fails if the descriptor is closed.
            unsafe { libc::fcntl(fd, libc::F_SETFD, libc::FD_CLOEXEC) };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Read, Write};
    use std::os::fd::AsFd;
    use std::os::unix::net::UnixStream;

    #[test]
    fn an_fd_travels_with_its_bytes() {
        let (a, b) = UnixStream::pair().unwrap();
        let (mut left, right) = UnixStream::pair().unwrap();
        assert_eq!(send(a.as_fd(), b"hello", Some(right.as_fd())).unwrap(), 5);
        drop(right);
        let mut bytes = [0; 16];
        let (count, fd) = receive(b.as_fd(), &mut bytes).unwrap();
        assert_eq!(&bytes[..count], b"hello");
        let mut right = UnixStream::from(fd.unwrap());
        left.write_all(b"x").unwrap();
        let mut one = [0];
        right.read_exact(&mut one).unwrap();
        assert_eq!(&one, b"x");
    }

    #[test]
    fn a_child_sees_an_fd_at_the_number_asked_for() {
        let (mut ours, theirs) = UnixStream::pair().unwrap();
        let mut command = Command::new("sh");
        command.args(["-c", "echo seen >&7"]);
        // A VMM gets one for each NIC, and some more.
        let others = (10..30).map(|number| (theirs.try_clone().unwrap().into(), number));
        let mut fds: Vec<_> = others.collect();
        fds.push((theirs.into(), 7));
        inherit(&mut command, fds);
        assert!(command.status().unwrap().success());
        drop(command);
        let mut text = String::new();
        ours.read_to_string(&mut text).unwrap();
        assert_eq!(text, "seen\n");
    }
}
