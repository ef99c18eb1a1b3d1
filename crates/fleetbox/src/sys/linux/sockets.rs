//! Owns the options of sockets that Linux has under names of its own. It must not know what the sockets carry.

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::time::Duration;

use rustix::net::{RecvFlags, SendFlags, sockopt};
use socket2::Type;

/// A peer that is gone causes an error, never a signal.
pub(crate) const SEND_FLAGS: SendFlags = SendFlags::NOSIGNAL;
pub(crate) const RECEIVE_FLAGS: RecvFlags = RecvFlags::CMSG_CLOEXEC;
/// A local socket that keeps messages apart and notices the end of the other side.
pub(crate) const FRAME_SOCKET: Type = Type::SEQPACKET;
/// Frames that wait count against the sender's buffer, so that buffer is as large as the receiver's.
pub(crate) const SEND_BUFFER_DIVISOR: usize = 1;
/// resolv.conf has the name servers for all names.
pub(crate) const HAS_SCOPED_RESOLVERS: bool = false;
/// A socket lives while a message refers to it.
pub(crate) const SENT_SOCKET_NEEDS_OWNER: bool = false;

/// Lets the kernel give up a connection whose data is not acknowledged for this long (tcp(7), `TCP_USER_TIMEOUT`).
pub(crate) fn set_silence(socket: BorrowedFd<'_>, silence: Duration) -> io::Result<()> {
    let silence_ms = u32::try_from(silence.as_millis()).unwrap_or(u32::MAX);
    Ok(sockopt::set_tcp_user_timeout(socket, silence_ms)?)
}

/// Lets a connected datagram socket fail if a router reports that its peer cannot be reached. By default only a closed port
/// does that (ip(7), `IP_RECVERR`). [`forget_errors`] must follow each error.
pub(crate) fn report_errors(socket: BorrowedFd<'_>, is_ipv6: bool) -> io::Result<()> {
    let (level, option) = if is_ipv6 {
        (libc::SOL_IPV6, libc::IPV6_RECVERR)
    } else {
        (libc::SOL_IP, libc::IP_RECVERR)
    };
    let (on, length): (libc::c_int, _) = (1, size_of::<libc::c_int>() as libc::socklen_t);
    // SAFETY: the value has the length given, and lives through the call.
    let set = unsafe {
        libc::setsockopt(socket.as_raw_fd(), level, option, (&raw const on).cast(), length)
    };
    if set < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Drops the reports that wait at the socket, where they take the room of datagrams.
pub(crate) fn forget_errors(socket: BorrowedFd<'_>) {
    let flags = RecvFlags::ERRQUEUE | RecvFlags::DONTWAIT;
    // Further reports cause a further error, so a flood of them cannot keep the caller here.
    let _ = (0..64).try_for_each(|_| rustix::net::recv(socket, &mut [0; 0], flags).map(drop));
}
