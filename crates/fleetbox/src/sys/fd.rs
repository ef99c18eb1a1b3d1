//! Owns operations on bare file descriptors, such as passing them over unix sockets and placing them at fixed numbers
//! for a child. It must not know what they are for.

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

/// The path of the regular file that the descriptor refers to, if it still has one.
#[must_use]
pub fn path_of(fd: impl AsFd) -> Option<std::path::PathBuf> {
    #[cfg(target_os = "linux")]
    let path = std::fs::read_link(format!("/proc/self/fd/{}", fd.as_fd().as_raw_fd())).ok()?;
    #[cfg(target_os = "macos")]
    let path = std::path::PathBuf::from(rustix::fs::getpath(fd).ok()?.to_str().ok()?);
    (path.is_absolute() && path.is_file()).then_some(path)
}

/// A frame that was received into a caller's buffer.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ReceivedFrame {
    /// How many bytes of the frame are in the buffer.
    pub bytes: usize,
    /// The length of the whole frame.
    pub length: usize,
    /// When the frame passed, since 1970.
    pub at: Duration,
}

/// Sends `bytes`, and `fd` with the first of them. Returns how many bytes were sent.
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
    // A peer that is gone causes an error, never a signal.
    Ok(rustix::net::sendmsg(
        socket,
        &[IoSlice::new(bytes)],
        &mut ancillary,
        system::sockets::SEND_FLAGS,
    )?)
}

/// Receives into `bytes`. Returns the number of bytes, and the fd that came with them, which is close-on-exec.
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
        // Not every system has a flag for this.
        rustix::io::fcntl_setfd(fd, rustix::io::FdFlags::CLOEXEC)?;
    }
    Ok((received.bytes, passed))
}

/// Lets the child of `command` inherit each fd under the given number. The fds stay
/// close-on-exec in this process, so no other child sees them.
pub(crate) fn inherit(command: &mut Command, fds: Vec<(OwnedFd, RawFd)>) {
    // Each fd is first moved above all target numbers, so that no dup2 can overwrite a source.
    let lowest_free = fds.iter().map(|(_, target)| target + 1).max().unwrap_or(0);
    let mut moved = vec![(-1, -1); fds.len()];
    let place = move || -> io::Result<()> {
        for (slot, (fd, target)) in moved.iter_mut().zip(&fds) {
            // SAFETY: fcntl and dup2 are async-signal-safe and take plain integers.
            let high = unsafe { libc::fcntl(fd.as_raw_fd(), libc::F_DUPFD_CLOEXEC, lowest_free) };
            if high < 0 {
                return Err(io::Error::last_os_error());
            }
            *slot = (high, *target);
        }
        for (source, target) in &moved {
            // SAFETY: as above.
            if unsafe { libc::dup2(*source, *target) } < 0 {
                return Err(io::Error::last_os_error());
            }
        }
        Ok(())
    };
    // SAFETY: the closure runs between fork and exec; it only calls async-signal-safe functions
    // and allocates nothing.
    unsafe { command.pre_exec(place) };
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
    // SAFETY: only called in the re-executed child, before any other code runs, for the number
    // that the process which started it chose.
    unsafe { OwnedFd::from_raw_fd(fd) }
}

/// Registers a descriptor with tokio, to wait until it is readable. A kqueue refuses any other interest.
pub(crate) fn waited_for(fd: OwnedFd) -> io::Result<AsyncFd<OwnedFd>> {
    // SAFETY: an `OwnedFd` always returns the one fd it owns, which is open until it is dropped.
    Ok(unsafe { AsyncFd::register_with_interest(fd, tokio::io::Interest::READABLE) }?)
}

/// Whether another process has a lock on some part of the file (fcntl(2)). VMMs lock their disks in this way.
/// The locks of `store::lock`, which are of flock(2), do not count.
pub(crate) fn is_locked(file: impl AsFd) -> io::Result<bool> {
    // rustix has this call, too, but panics when the lock belongs to a file instead of a process: its pid is then -1.
    let lock = fcntl_lock(&file, libc::F_GETLK)?;
    Ok(lock.l_type != libc::F_UNLCK as libc::c_short)
}

/// Locks the file as a VMM does, until it is closed.
#[cfg(test)]
pub(crate) fn lock_as_vmm(file: impl AsFd) {
    fcntl_lock(&file, libc::F_OFD_SETLK).expect("nobody else has a lock on the file");
}

/// Makes a named pipe. rustix has no call for that on macOS.
#[cfg(test)]
pub(crate) fn make_fifo(path: impl AsRef<std::path::Path>) {
    assert!(Command::new("mkfifo").arg(path.as_ref()).status().unwrap().success());
}

/// Makes a call that takes or looks for a write lock on the whole file.
fn fcntl_lock(file: &impl AsFd, call: libc::c_int) -> io::Result<libc::flock> {
    // SAFETY: a flock has numbers only, for which zeros are valid.
    let mut lock: libc::flock = unsafe { std::mem::zeroed() };
    lock.l_type = libc::F_WRLCK as libc::c_short;
    lock.l_whence = libc::SEEK_SET as libc::c_short;
    // SAFETY: the fd is open, and the lock lives until the call returns.
    let done = unsafe { libc::fcntl(file.as_fd().as_raw_fd(), call, &raw mut lock) };
    if done < 0 { Err(io::Error::last_os_error()) } else { Ok(lock) }
}

/// Two ends of a connection over the loopback. A pair of unix sockets would not do: callers set options of TCP.
pub(crate) async fn stream_pair() -> io::Result<(TcpStream, TcpStream)> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
    let ours = TcpStream::connect(listener.local_addr()?).await?;
    loop {
        let (theirs, from) = listener.accept().await?;
        // Any process of this host could have connected.
        if from == ours.local_addr()? {
            theirs.set_nodelay(true)?;
            return Ok((ours, theirs));
        }
    }
}

/// Keeps from children what this process has inherited beyond its standard streams: somebody may wait for its end.
pub(crate) fn withhold_inherited() {
    let open = std::fs::read_dir("/dev/fd").into_iter().flatten().flatten();
    for fd in open
        .filter_map(|entry| entry.file_name().to_str()?.parse::<RawFd>().ok())
        .filter(|fd| *fd > 2)
    {
        // SAFETY: the call takes integers, and fails for a descriptor that is closed.
        unsafe { libc::fcntl(fd, libc::F_SETFD, libc::FD_CLOEXEC) };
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
