//! Sockets that tap into the switch's traffic: packet captures, and the *identity channels* over which a guest restored
//! from a snapshot gets its own name and addresses.
//!
//! A capture receives copies of frames. An identity channel exchanges frames of a dedicated Ethernet type with one
//! guest, and those frames never reach the network. Neither can block the switch: a full socket misses the frame.

use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use rustix::io::Errno;

use crate::holder::net::identity_channel::ETHERTYPE;
use crate::holder::net::port::CapturePoint;
use crate::model::address::Mac;

const ETHERNET_BYTES: usize = 14;
const BROADCAST: Mac = [0xff; 6];

/// The open captures and identity channels.
#[derive(Debug, Default)]
pub(super) struct Mirrors {
    captures: Vec<CaptureSocket>,
    channels: Vec<IdentityChannelEnd>,
}

#[derive(Debug)]
struct CaptureSocket {
    point: CapturePoint,
    socket: OwnedFd,
    lost: Arc<AtomicU64>,
}

#[derive(Debug)]
struct IdentityChannelEnd {
    number: usize,
    port: u32,
    socket: OwnedFd,
}

impl Mirrors {
    pub(super) fn capture(&mut self, point: CapturePoint, socket: OwnedFd, lost: Arc<AtomicU64>) {
        self.captures.push(CaptureSocket { point, socket, lost });
    }

    pub(super) fn is_capturing(&self) -> bool {
        !self.captures.is_empty()
    }

    /// Ends the captures of a port that is gone.
    pub(super) fn forget(&mut self, port: u32) {
        self.captures.retain(|capture| capture.point != CapturePoint::Port(port));
    }

    /// Copies a frame that a port sends or receives to that port's captures.
    pub(super) fn copy_for_port(&mut self, port: u32, frame: &[u8]) {
        self.copy(CapturePoint::Port(port), frame);
    }

    /// Copies a frame to the captures of a whole network. It is called once for each frame.
    pub(super) fn copy_for_network(&mut self, network: u8, frame: &[u8]) {
        self.copy(CapturePoint::Network(network), frame);
    }

    /// Writes a frame to the captures at `point`, and removes those whose reader has closed.
    fn copy(&mut self, point: CapturePoint, frame: &[u8]) {
        self.captures.retain(|capture| {
            if capture.point != point {
                return true;
            }
            match rustix::io::write(&capture.socket, frame) {
                Err(Errno::AGAIN | Errno::NOBUFS | Errno::INTR) => {
                    capture.lost.fetch_add(1, Ordering::Relaxed);
                    true
                }
                // Its reader is gone.
                Err(_) => false,
                Ok(_) => true,
            }
        });
    }

    /// Adds an identity channel to the guest at `port`. Returns the descriptor to poll.
    pub(super) fn add_channel(&mut self, number: usize, port: u32, socket: OwnedFd) -> i32 {
        let raw = socket.as_raw_fd();
        self.channels.push(IdentityChannelEnd { number, port, socket });
        raw
    }

    pub(super) fn close_channel(&mut self, number: usize) {
        self.channels.retain(|channel| channel.number != number);
    }

    /// Passes the payload of an identity frame to the port's channels. Returns whether it was an identity frame, even
    /// if no channel is open.
    pub(super) fn divert_identity_frame(&self, port: u32, frame: &[u8]) -> bool {
        let Some((header, payload)) = frame.split_first_chunk::<ETHERNET_BYTES>() else {
            return false;
        };
        if header[12..] != ETHERTYPE.to_be_bytes() {
            return false;
        }
        for channel in self.channels.iter().filter(|channel| channel.port == port) {
            // Losing a reply is harmless, because the request is then sent again.
            let _ = rustix::io::write(&channel.socket, payload);
        }
        true
    }

    /// Reads a channel's next payload, and builds a broadcast frame from it in `buffer`. Returns the guest's port and
    /// the frame's length. A broadcast reaches a restored guest even while its NIC still has the MAC address that it
    /// was saved with.
    pub(super) fn read_identity_frame(
        &self,
        number: usize,
        from: Mac,
        buffer: &mut [u8],
    ) -> Option<(u32, usize)> {
        let at = self.channels.iter().position(|channel| channel.number == number)?;
        match rustix::io::read(&self.channels[at].socket, &mut buffer[ETHERNET_BYTES..]) {
            Ok(0) | Err(_) => None,
            Ok(length) => {
                buffer[..6].copy_from_slice(&BROADCAST);
                buffer[6..12].copy_from_slice(&from);
                buffer[12..ETHERNET_BYTES].copy_from_slice(&ETHERTYPE.to_be_bytes());
                Some((self.channels[at].port, ETHERNET_BYTES + length))
            }
        }
    }
}
