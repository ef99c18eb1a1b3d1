//! Owns the options of sockets that macOS has under names of its own. It must not know what the sockets carry.

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::time::Duration;

use rustix::net::{RecvFlags, SendFlags};
use socket2::Type;

/// The standard library makes sockets that cause no signal when their peer is gone (`SO_NOSIGPIPE`).
pub(crate) const SEND_FLAGS: SendFlags = SendFlags::empty();
pub(crate) const RECEIVE_FLAGS: RecvFlags = RecvFlags::empty();
/// A local socket that keeps messages apart. No event tells that its peer is gone, or that it has room again after
/// `ENOBUFS`. A read after the peer's end reports a reset (xnu's `unp_drop`).
pub(crate) const FRAME_SOCKET: Type = Type::DGRAM;
/// Virtualization.framework wants a receive buffer this many times as large as the send buffer.
pub(crate) const SEND_BUFFER_DIVISOR: usize = 4;
/// resolv.conf lacks the name servers of single domains, such as a VPN's.
pub(crate) const HAS_SCOPED_RESOLVERS: bool = true;
/// The kernel may take a socket for garbage while only a message refers to it.
pub(crate) const SENT_SOCKET_NEEDS_OWNER: bool = true;
/// `TCP_RXT_CONNDROPTIME` of `netinet/tcp.h`.
const CONNECTION_DROP_TIME: libc::c_int = 0x80;

/// Lets the kernel give up a connection whose data is not acknowledged for this long, in whole seconds.
pub(crate) fn set_silence(socket: BorrowedFd<'_>, silence: Duration) -> io::Result<()> {
    let silence_s = libc::c_int::try_from(silence.as_secs().max(1)).unwrap_or(libc::c_int::MAX);
    // SAFETY: the value has the length given, and lives through the call.
    let set = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::IPPROTO_TCP,
            CONNECTION_DROP_TIME,
            (&raw const silence_s).cast(),
            size_of::<libc::c_int>() as libc::socklen_t,
        )
    };
    if set < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// macOS has no option for errors that routers report.
pub(crate) fn report_errors(_: BorrowedFd<'_>, _is_ipv6: bool) -> io::Result<()> {
    Ok(())
}

/// macOS keeps no reports at a socket.
pub(crate) fn forget_errors(_: BorrowedFd<'_>) {}
