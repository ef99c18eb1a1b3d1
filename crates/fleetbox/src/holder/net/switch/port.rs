//! Owns the switch's end of a port, a socket to one guest or a tap of a bridge, and the frames that have no room there
//! yet. It must not know where frames go.

use std::collections::VecDeque;
use std::io::{self, IoSlice, IoSliceMut};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};

use rustix::io::Errno;
use socket2::{Domain, Socket, Type};

use crate::holder::net::port::PortCounts;
use crate::holder::net::vnet::{VNET_HEADER_BYTES, VnetHeader};
use crate::sys::system::sockets::{FRAME_SOCKET, SEND_BUFFER_DIVISOR};

/// How much each end may send before the other has read it. The kernel lowers it to its own limit (`wmem_max`).
const SOCKET_BYTES: usize = 4 << 20;
/// How many bytes wait for a guest. More are lost, as in a real switch.
const BACKLOG_BYTES_MAX: usize = 1 << 20;

/// Whether frames go over sockets as macOS has them: no event tells of a peer's end, or of room.
pub(super) fn uses_datagram_sockets() -> bool {
    FRAME_SOCKET == Type::DGRAM || crate::base::env::datagram_ports()
}

/// A pair of sockets that keep frames apart.
pub(super) fn frame_pair() -> io::Result<(OwnedFd, OwnedFd)> {
    let kind = if uses_datagram_sockets() { Type::DGRAM } else { FRAME_SOCKET };
    let (ours, theirs) = Socket::pair(Domain::UNIX, kind, None)?;
    for end in [&ours, &theirs] {
        end.set_nonblocking(true)?;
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
    /// Whether it is a tap, with a header before each frame.
    is_bridge: bool,
    backlog: VecDeque<(VnetHeader, Vec<u8>)>,
    backlog_bytes: usize,
    pub counts: PortCounts,
    /// Whether a read may succeed.
    pub readable: bool,
    /// Whether the other end is closed. Until then a read of no bytes is an empty frame.
    pub hung_up: bool,
    /// Whether its guest is not connected to the others yet.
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

    /// The port to a bridge of the kernel.
    pub(super) fn of_bridge(tap: OwnedFd) -> Self {
        Self { is_bridge: true, ..Self::new(tap, false) }
    }

    pub(super) fn raw(&self) -> i32 {
        self.end.as_raw_fd()
    }

    /// The length of the next frame, and whether the kernel vouches for its checksum. `None` if there is no frame now.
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
            Ok(0) | Err(Errno::INTR) => Ok(None),
            Ok(length) => {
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

    /// Sends the frame, or lets it wait.
    pub(super) fn write(&mut self, header: VnetHeader, frame: &[u8]) {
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

    /// Sends the frames that wait.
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

    pub(super) fn is_full(&self) -> bool {
        !self.backlog.is_empty()
    }

    /// Whether the frame is dealt with: it is sent, or its guest is gone.
    fn try_send(&self, header: VnetHeader, frame: &[u8]) -> bool {
        let written = if self.is_bridge {
            let parts = [IoSlice::new(&header.0), IoSlice::new(frame)];
            rustix::io::writev(self.end.as_fd(), &parts)
        } else {
            rustix::io::write(self.end.as_fd(), frame)
        };
        !matches!(written, Err(Errno::AGAIN | Errno::NOBUFS))
    }
}
