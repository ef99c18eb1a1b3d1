//! Sends and receives raw Ethernet frames on packet sockets (packet(7)), for captures and for talking to a guest
//! without IP. It wraps the calls that no safe crate offers: binding to an interface, receiving with the kernel's
//! timestamp, and counting dropped frames. Nothing here interprets frames.

use std::io;
use std::mem::{size_of, zeroed};
use std::num::NonZeroU32;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::time::Duration;

use crate::sys::fd::ReceivedFrame;
use rustix::net::addr::{SocketAddrArg, SocketAddrLen, SocketAddrOpaque};
use rustix::net::sockopt::set_socket_recv_buffer_size_force;
use rustix::net::{AddressFamily, Protocol, SendFlags, SocketFlags, SocketType, socket_with};

/// The size of a capture socket's receive buffer. When it is full, the kernel drops frames and counts them.
const BUFFER_BYTES: usize = 16 * 1024 * 1024;
const FLAGS: SocketFlags = SocketFlags::CLOEXEC.union(SocketFlags::NONBLOCK);
const BROADCAST_MAC: [u8; 6] = [0xff; 6];

/// Opens a socket that receives a copy of every frame that passes the interface in either direction. On a bridge, that
/// includes frames between its ports. This must be called in the interface's network namespace.
pub(crate) fn listen(interface: u32) -> io::Result<OwnedFd> {
    // With protocol 0 the socket receives nothing until it is bound, so it gets no frames of other interfaces.
    let socket = socket_with(AddressFamily::PACKET, SocketType::RAW, FLAGS, None)?;
    set_option(&socket, libc::SOL_SOCKET, libc::SO_TIMESTAMPNS, &1i32)?;
    // The larger buffer is optional; an old kernel refuses it in a user namespace.
    let _ = set_socket_recv_buffer_size_force(&socket, BUFFER_BYTES);

    let address = LinkAddress::new(interface, libc::ETH_P_ALL as u16)?;
    // SAFETY: all-zero is a valid packet_mreq.
    let mut promiscuous: libc::packet_mreq = unsafe { zeroed() };
    promiscuous.mr_ifindex = address.0.sll_ifindex;
    promiscuous.mr_type = libc::PACKET_MR_PROMISC as u16;
    set_option(&socket, libc::SOL_PACKET, libc::PACKET_ADD_MEMBERSHIP, &promiscuous)?;
    rustix::net::bind(&socket, &address)?;
    Ok(socket)
}

/// Opens a socket for frames with this `ethertype` on all interfaces. It sends and receives payloads, without the
/// Ethernet header. Frames from a bridge's ports are reported as arriving at the bridge.
pub(crate) fn open_for_ethertype(ethertype: u16) -> io::Result<OwnedFd> {
    let protocol = NonZeroU32::new(ethertype.to_be().into()).map(Protocol::from_raw);
    Ok(socket_with(AddressFamily::PACKET, SocketType::DGRAM, FLAGS, protocol)?)
}

/// The address of a packet socket: an interface index and an Ethernet type.
struct LinkAddress(libc::sockaddr_ll);

impl LinkAddress {
    fn new(interface: u32, ethertype: u16) -> io::Result<Self> {
        // SAFETY: all-zero is a valid sockaddr_ll.
        let mut address: libc::sockaddr_ll = unsafe { zeroed() };
        address.sll_family = libc::AF_PACKET as u16;
        address.sll_protocol = ethertype.to_be();
        address.sll_ifindex = libc::c_int::try_from(interface).map_err(io::Error::other)?;
        Ok(Self(address))
    }
}

// SAFETY: the pointer and the length describe an address that lives through the call.
unsafe impl SocketAddrArg for LinkAddress {
    unsafe fn with_sockaddr<R>(
        &self,
        f: impl FnOnce(*const SocketAddrOpaque, SocketAddrLen) -> R,
    ) -> R {
        f((&raw const self.0).cast(), size_of::<libc::sockaddr_ll>() as SocketAddrLen)
    }
}

/// Broadcasts one frame with this `ethertype` from the interface.
pub(crate) fn send_to_all(
    socket: BorrowedFd<'_>,
    interface: u32,
    ethertype: u16,
    payload: &[u8],
) -> io::Result<()> {
    let LinkAddress(mut address) = LinkAddress::new(interface, ethertype)?;
    address.sll_halen = BROADCAST_MAC.len() as u8;
    address.sll_addr[..BROADCAST_MAC.len()].copy_from_slice(&BROADCAST_MAC);
    rustix::net::sendto(socket, payload, SendFlags::empty(), &LinkAddress(address))?;
    Ok(())
}

fn set_option<T>(socket: &OwnedFd, level: i32, name: i32, value: &T) -> io::Result<()> {
    // SAFETY: the value has the length given, and lives through the call.
    let status = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            level,
            name,
            std::ptr::from_ref(value).cast(),
            size_of::<T>() as libc::socklen_t,
        )
    };
    if status < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Receives the next frame and its timestamp. Fails with `WouldBlock` if no frame is waiting.
pub(crate) fn receive(socket: BorrowedFd<'_>, buffer: &mut [u8]) -> io::Result<ReceivedFrame> {
    let mut iovec = libc::iovec { iov_base: buffer.as_mut_ptr().cast(), iov_len: buffer.len() };
    // `u64` gives the buffer the alignment that a control message needs.
    let mut control = [0u64; 16];
    // SAFETY: all-zero is a valid msghdr.
    let mut message: libc::msghdr = unsafe { zeroed() };
    message.msg_iov = &raw mut iovec;
    message.msg_iovlen = 1;
    message.msg_control = control.as_mut_ptr().cast();
    message.msg_controllen = size_of_val(&control) as _;

    // With `MSG_TRUNC`, the call returns the frame's full length even if the buffer is shorter.
    // SAFETY: the message points to buffers of the lengths it gives, which live through the call.
    let length = unsafe { libc::recvmsg(socket.as_raw_fd(), &raw mut message, libc::MSG_TRUNC) };
    let Ok(length) = usize::try_from(length) else { return Err(io::Error::last_os_error()) };

    // The timestamp arrives as a control message, because `listen` has set `SO_TIMESTAMPNS`.
    let mut timestamp = Duration::ZERO;
    // SAFETY: the kernel filled the control buffer; the macros stay within its length.
    unsafe {
        let mut header = libc::CMSG_FIRSTHDR(&raw const message);
        while !header.is_null() {
            if (*header).cmsg_level == libc::SOL_SOCKET
                && (*header).cmsg_type == libc::SCM_TIMESTAMPNS
            {
                let time: libc::timespec = std::ptr::read_unaligned(libc::CMSG_DATA(header).cast());
                timestamp =
                    Duration::new(time.tv_sec.cast_unsigned(), time.tv_nsec.cast_unsigned() as u32);
            }
            header = libc::CMSG_NXTHDR(&raw const message, header);
        }
    }
    Ok(ReceivedFrame { bytes: length.min(buffer.len()), length, at: timestamp })
}

/// Returns how many frames were dropped since the last call because the receive buffer was full.
pub(crate) fn lost(socket: BorrowedFd<'_>) -> io::Result<u64> {
    // SAFETY: all-zero is a valid tpacket_stats.
    let mut stats: libc::tpacket_stats = unsafe { zeroed() };
    let mut length = size_of::<libc::tpacket_stats>() as libc::socklen_t;
    // SAFETY: the value has the length given, and lives through the call.
    let status = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            libc::SOL_PACKET,
            libc::PACKET_STATISTICS,
            (&raw mut stats).cast(),
            &raw mut length,
        )
    };
    if status < 0 { Err(io::Error::last_os_error()) } else { Ok(stats.tp_drops.into()) }
}
