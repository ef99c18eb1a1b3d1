//! Socket flags, options and behaviour that are specific to Linux. `sys/macos/sockets.rs` defines the same items, so
//! callers need no `cfg`.

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::time::Duration;

use rustix::net::{RecvFlags, SendFlags, sockopt};
use socket2::Type;

/// Makes sending to a closed peer return an error instead of raising SIGPIPE.
pub(crate) const SEND_FLAGS: SendFlags = SendFlags::NOSIGNAL;
/// Makes received descriptors close-on-exec.
pub(crate) const RECEIVE_FLAGS: RecvFlags = RecvFlags::CMSG_CLOEXEC;
/// The type of Unix socket that carries Ethernet frames. It preserves message boundaries and reports when the peer
/// closes.
pub(crate) const FRAME_SOCKET: Type = Type::SEQPACKET;
/// A frame socket's receive buffer size divided by its send buffer size. Linux charges queued frames to the sender, so
/// its buffer must be as large as the receiver's.
pub(crate) const SEND_BUFFER_DIVISOR: usize = 1;
/// Whether some domains have name servers that `resolv.conf` does not list. On Linux, that file covers all names.
pub(crate) const HAS_SCOPED_RESOLVERS: bool = false;
/// Whether a process that passes a socket to another must keep it open until it has arrived. On Linux, the message in
/// flight keeps the socket alive.
pub(crate) const SENT_SOCKET_NEEDS_OWNER: bool = false;

/// Makes the kernel drop a TCP connection whose data stays unacknowledged for `timeout` (tcp(7), `TCP_USER_TIMEOUT`).
pub(crate) fn set_unacked_timeout(socket: BorrowedFd<'_>, timeout: Duration) -> io::Result<()> {
    let timeout_ms = u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX);
    Ok(sockopt::set_tcp_user_timeout(socket, timeout_ms)?)
}

/// Makes a connected UDP socket return an error when a router reports that the peer is unreachable. By default, only a
/// closed port causes an error (ip(7), `IP_RECVERR`). Call [`drain_error_queue`] after each error.
pub(crate) fn report_errors(socket: BorrowedFd<'_>, is_ipv6: bool) -> io::Result<()> {
    let (level, option) = if is_ipv6 {
        (libc::SOL_IPV6, libc::IPV6_RECVERR)
    } else {
        (libc::SOL_IP, libc::IP_RECVERR)
    };
    let enabled: libc::c_int = 1;
    let length = size_of::<libc::c_int>() as libc::socklen_t;
    // SAFETY: the value has the length given, and lives through the call.
    let status = unsafe {
        libc::setsockopt(socket.as_raw_fd(), level, option, (&raw const enabled).cast(), length)
    };
    if status < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Discards the error reports queued on the socket, which would otherwise use up the buffer space for datagrams.
pub(crate) fn drain_error_queue(socket: BorrowedFd<'_>) {
    // The limit keeps a flood of reports from trapping the caller here. Any that remain cause another error, and thus
    // another call.
    const REPORTS_MAX: usize = 64;

    let flags = RecvFlags::ERRQUEUE | RecvFlags::DONTWAIT;
    for _ in 0..REPORTS_MAX {
        if rustix::net::recv(socket, &mut [0_u8; 0], flags).is_err() {
            break;
        }
    }
}
