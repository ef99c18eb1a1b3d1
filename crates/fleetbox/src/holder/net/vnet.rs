//! Owns the header that the kernel puts before each frame of a tap, and expects there (`struct virtio_net_hdr` in
//! `linux/virtio_net.h`): it says which checksum is missing, and how a large segment is to be split. It must not do any
//! I/O.

use crate::sys::checksum;

pub(crate) const VNET_HEADER_BYTES: usize = 10;
/// `VIRTIO_NET_HDR_F_NEEDS_CSUM`, `VIRTIO_NET_HDR_F_DATA_VALID`.
const NEEDS_CHECKSUM: u8 = 1;
const DATA_VALID: u8 = 2;
/// `VIRTIO_NET_HDR_GSO_TCPV4`, `VIRTIO_NET_HDR_GSO_TCPV6`.
const GSO_TCPV4: u8 = 1;
const GSO_TCPV6: u8 = 4;
const ETHERNET_BYTES: usize = 14;
const TCP: u16 = 6;
/// The offset of the checksum in a TCP header (RFC 9293), and of the upper four bits that give the header's length.
const TCP_CHECKSUM: usize = 16;
const TCP_DATA_OFFSET: usize = 12;

/// The header, in the kernel's form. The default says nothing about the frame.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct VnetHeader(pub [u8; VNET_HEADER_BYTES]);

impl VnetHeader {
    /// Whether the kernel vouches for the checksum of the frame's TCP or UDP packet.
    pub(crate) fn is_checked(self) -> bool {
        self.0[0] & (NEEDS_CHECKSUM | DATA_VALID) != 0
    }

    /// The payload size of the segments that the frame must be split into, if it must be.
    pub(crate) fn segment_bytes(self) -> Option<usize> {
        (self.0[1] != 0).then(|| u16::from_ne_bytes([self.0[4], self.0[5]]).into())
    }

    /// Does the kernel's part for a frame that no kernel sees.
    pub(crate) fn fill_checksum(self, frame: &mut [u8]) {
        if self.0[0] == NEEDS_CHECKSUM {
            let segment = &mut frame[usize::from(u16::from_ne_bytes([self.0[6], self.0[7]]))..];
            let checksum = !checksum::sum(segment, 0);
            segment[TCP_CHECKSUM..][..2].copy_from_slice(&checksum.to_be_bytes());
        }
    }

    /// Leaves the checksum of a TCP packet to the kernel, which also splits it into segments of so many bytes, unless
    /// that is 0. The packet must have a plain IP header.
    pub(crate) fn of_tcp(frame: &mut [u8], segment_bytes: u16) -> Self {
        let Some(packet) = frame.get_mut(ETHERNET_BYTES..) else { return Self::default() };
        let (ip_header_bytes, addresses, gso_type) = match packet.first().map(|byte| byte >> 4) {
            Some(4) => (20, 12..20, GSO_TCPV4),
            _ => (40, 8..40, GSO_TCPV6),
        };
        if packet.len() < ip_header_bytes + TCP_CHECKSUM + 2 {
            return Self::default();
        }
        // The kernel adds this sum of the addresses, the protocol and the length to that of the rest (RFC 9293, 3.1).
        let sum = sum_of_tcp(&[&packet[addresses]], packet.len() - ip_header_bytes);
        let checksum = ip_header_bytes + TCP_CHECKSUM;
        packet[checksum..checksum + 2].copy_from_slice(&sum.to_be_bytes());
        let tcp_header_bytes = usize::from(packet[ip_header_bytes + TCP_DATA_OFFSET] >> 4) * 4;
        let tcp_start = (ETHERNET_BYTES + ip_header_bytes) as u16;
        let mut header = [0; VNET_HEADER_BYTES];
        header[0] = NEEDS_CHECKSUM;
        if segment_bytes > 0 {
            header[1] = gso_type;
            header[2..4].copy_from_slice(&(tcp_start + tcp_header_bytes as u16).to_ne_bytes());
            header[4..6].copy_from_slice(&segment_bytes.to_ne_bytes());
        }
        header[6..8].copy_from_slice(&tcp_start.to_ne_bytes());
        header[8..].copy_from_slice(&(TCP_CHECKSUM as u16).to_ne_bytes());
        Self(header)
    }
}

/// The sum of the parts, and of the protocol and the length of a TCP segment.
pub(crate) fn sum_of_tcp(parts: &[&[u8]], length: usize) -> u16 {
    let start = checksum::sum(&[], u64::from(TCP) + length as u64);
    parts.iter().fold(start, |sum, part| checksum::sum(part, sum.into()))
}
