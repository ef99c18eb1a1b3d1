//! Non-blocking frame I/O on one switch port, which is a socket to a guest's VMM or a tap on a kernel bridge.
//!
//! Frames that the descriptor cannot take yet wait in a bounded backlog, so a guest that stops reading loses only its
//! own frames and never blocks the switch.

use std::collections::VecDeque;
use std::io::{self, IoSlice, IoSliceMut};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};

use rustix::io::Errno;
use socket2::{Domain, Socket, Type};

use crate::holder::net::port::PortCounts;
use crate::holder::net::vnet::{VNET_HEADER_BYTES, VnetHeader};
use crate::sys::system::sockets::{FRAME_SOCKET, SEND_BUFFER_DIVISOR};

/// The socket buffer size to request. The kernel caps it at its own limit (`wmem_max`).
const SOCKET_BYTES: usize = 4 << 20;
/// The size of a port's backlog. Further frames are dropped, as in a real switch.
const BACKLOG_BYTES_MAX: usize = 1 << 20;

/// Whether ports use datagram sockets, as on macOS. Those report neither a closed peer nor that there is room again.
pub(super) fn uses_datagram_sockets() -> bool {
    FRAME_SOCKET == Type::DGRAM || crate::base::env::datagram_ports()
}

/// Creates a non-blocking socket pair that preserves frame boundaries.
///
/// Linux uses `SOCK_SEQPACKET` by default. With `SOCK_DGRAM` the switch would not notice when a VMM ends, and the
/// kernel would only queue about ten frames.
pub(super) fn frame_pair() -> io::Result<(OwnedFd, OwnedFd)> {
    let kind = if uses_datagram_sockets() { Type::DGRAM } else { FRAME_SOCKET };
    let (ours, theirs) = Socket::pair(Domain::UNIX, kind, None)?;
    for end in [&ours, &theirs] {
        end.set_nonblocking(true)?;
        // The divisor is 1 on Linux, which charges queued frames to the sender. On macOS, Virtualization.framework
        // expects a send buffer a quarter the size of the receive buffer.
        end.set_send_buffer_size(SOCKET_BYTES / SEND_BUFFER_DIVISOR)?;
        // On macOS frames wait in the receiver's buffer, which has room for two by default.
        end.set_recv_buffer_size(SOCKET_BYTES)?;
    }
    Ok((ours.into(), theirs.into()))
}

/// The switch's end of a port.
#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "each is a fact of its own")]
pub(super) struct GuestPort {
    end: OwnedFd,
    /// Whether this is a tap, which has a virtio-net header before each frame.
    is_bridge: bool,
    backlog: VecDeque<(VnetHeader, Vec<u8>)>,
    backlog_bytes: usize,
    pub counts: PortCounts,
    /// Whether a read may succeed. The poller is edge-triggered, so this stays set until `EAGAIN`.
    pub readable: bool,
    /// Whether the poller has reported that the peer closed. Until then, a zero-length read is an empty frame, not EOF.
    pub hung_up: bool,
    /// Whether the port has yet to join the network.
    pub detached: bool,
}

impl GuestPort {
    pub(super) fn new(end: OwnedFd, detached: bool) -> Self {
        Self {
            end,
            is_bridge: false,
            backlog: VecDeque::new(),
            backlog_bytes: 0,
            counts: PortCounts::default(),
            readable: true,
            hung_up: false,
            detached,
        }
    }

    /// The port to a kernel bridge.
    pub(super) fn of_bridge(tap: OwnedFd) -> Self {
        Self { is_bridge: true, ..Self::new(tap, false) }
    }

    pub(super) fn raw(&self) -> i32 {
        self.end.as_raw_fd()
    }

    /// Reads a frame, if there is one. Returns its length, and whether the kernel vouches for its checksum.
    pub(super) fn read(&mut self, buffer: &mut [u8]) -> io::Result<Option<(usize, bool)>> {
        let mut header = VnetHeader::default();
        let read = if self.is_bridge {
            let mut parts = [IoSliceMut::new(&mut header.0), IoSliceMut::new(buffer)];
            let read = rustix::io::readv(&self.end, &mut parts);
            read.map(|length| length.saturating_sub(VNET_HEADER_BYTES))
        } else {
            rustix::io::read(&self.end, buffer)
        };
        match read {
            Ok(0) if self.hung_up => Err(io::ErrorKind::UnexpectedEof.into()),
            // More frames may follow an empty one or a signal, so the port stays `readable`.
            Ok(0) | Err(Errno::INTR) => Ok(None),
            Ok(length) => {
                // The counters are from the guest's point of view.
                self.counts.sent += 1;
                Ok(Some((length, header.is_checked())))
            }
            Err(Errno::AGAIN) => {
                self.readable = false;
                Ok(None)
            }
            Err(e) => Err(e.into()),
        }
    }

    /// Sends the frame, queues it, or drops it if the backlog is full.
    pub(super) fn write(&mut self, header: VnetHeader, frame: &[u8]) {
        // A new frame must not overtake the backlog.
        if self.backlog.is_empty() && self.try_send(header, frame) {
            self.counts.received += 1;
            return;
        }
        if self.backlog_bytes + frame.len() > BACKLOG_BYTES_MAX {
            self.counts.lost += 1;
            return;
        }
        self.backlog_bytes += frame.len();
        self.backlog.push_back((header, frame.to_vec()));
    }

    /// Sends as much of the backlog as the descriptor takes.
    pub(super) fn drain(&mut self) {
        while let Some((header, frame)) = self.backlog.pop_front() {
            if !self.try_send(header, &frame) {
                self.backlog.push_front((header, frame));
                return;
            }
            self.counts.received += 1;
            self.backlog_bytes -= frame.len();
        }
    }

    /// Whether the descriptor is full. The backlog may still have room.
    pub(super) fn is_full(&self) -> bool {
        !self.backlog.is_empty()
    }

    /// Writes a frame. Returns false if it must be retried. Other errors, such as a closed peer, discard the frame.
    fn try_send(&self, header: VnetHeader, frame: &[u8]) -> bool {
        let written = if self.is_bridge {
            let parts = [IoSlice::new(&header.0), IoSlice::new(frame)];
            rustix::io::writev(self.end.as_fd(), &parts)
        } else {
            rustix::io::write(self.end.as_fd(), frame)
        };
        // macOS reports a full datagram socket with `ENOBUFS`.
        !matches!(written, Err(Errno::AGAIN | Errno::NOBUFS))
    }
}
