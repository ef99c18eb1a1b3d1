//! Socket flags, options and behaviour that are specific to macOS. `sys/linux/sockets.rs` defines the same items, so
//! callers need no `cfg`.

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::time::Duration;

use rustix::net::{RecvFlags, SendFlags};
use socket2::Type;

/// No flag is needed to avoid SIGPIPE, because the standard library sets `SO_NOSIGPIPE` on its sockets.
pub(crate) const SEND_FLAGS: SendFlags = SendFlags::empty();
/// macOS has no flag that makes received descriptors close-on-exec, so the receiver sets that afterwards.
pub(crate) const RECEIVE_FLAGS: RecvFlags = RecvFlags::empty();
/// The type of Unix socket that carries Ethernet frames. It preserves message boundaries, but no event reports that the
/// peer has closed, or that there is room again after `ENOBUFS`. Once the peer has closed, a read reports a reset
/// (xnu's `unp_drop`).
pub(crate) const FRAME_SOCKET: Type = Type::DGRAM;
/// A frame socket's receive buffer size divided by its send buffer size. Virtualization.framework expects this ratio.
pub(crate) const SEND_BUFFER_DIVISOR: usize = 4;
/// Whether some domains have name servers that `resolv.conf` does not list. On macOS they can, for example with a VPN.
pub(crate) const HAS_SCOPED_RESOLVERS: bool = true;
/// Whether a process that passes a socket to another must keep it open until it has arrived. The macOS kernel may
/// garbage-collect a socket that only a message in flight refers to.
pub(crate) const SENT_SOCKET_NEEDS_OWNER: bool = true;
/// `TCP_RXT_CONNDROPTIME` of `netinet/tcp.h`.
const CONNECTION_DROP_TIME: libc::c_int = 0x80;

/// Makes the kernel drop a TCP connection whose data stays unacknowledged for `timeout`, which is rounded down to whole
/// seconds, but is at least one.
pub(crate) fn set_unacked_timeout(socket: BorrowedFd<'_>, timeout: Duration) -> io::Result<()> {
    let timeout_s = libc::c_int::try_from(timeout.as_secs().max(1)).unwrap_or(libc::c_int::MAX);
    // SAFETY: the value has the length given, and lives through the call.
    let status = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::IPPROTO_TCP,
            CONNECTION_DROP_TIME,
            (&raw const timeout_s).cast(),
            size_of::<libc::c_int>() as libc::socklen_t,
        )
    };
    if status < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Does nothing, because macOS has no option that passes routers' error reports on to a UDP socket.
pub(crate) fn report_errors(_: BorrowedFd<'_>, _is_ipv6: bool) -> io::Result<()> {
    Ok(())
}

/// Does nothing, because macOS queues no error reports on a socket.
pub(crate) fn drain_error_queue(_: BorrowedFd<'_>) {}
