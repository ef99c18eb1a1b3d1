//! The offload header that precedes each frame read from or written to a tap (`struct virtio_net_hdr` in
//! `linux/virtio_net.h`).
//!
//! It says which checksum is still to be computed, and how to split a large TCP segment (GSO).

use crate::sys::checksum;

pub(crate) const VNET_HEADER_BYTES: usize = 10;

// The offsets of the fields.
const FLAGS: usize = 0;
const GSO_TYPE: usize = 1;
const HDR_LEN: usize = 2;
const GSO_SIZE: usize = 4;
const CSUM_START: usize = 6;
const CSUM_OFFSET: usize = 8;

/// `VIRTIO_NET_HDR_F_NEEDS_CSUM`, `VIRTIO_NET_HDR_F_DATA_VALID`.
const NEEDS_CHECKSUM: u8 = 1;
const DATA_VALID: u8 = 2;
/// `VIRTIO_NET_HDR_GSO_TCPV4`, `VIRTIO_NET_HDR_GSO_TCPV6`.
const GSO_TCPV4: u8 = 1;
const GSO_TCPV6: u8 = 4;
const ETHERNET_BYTES: usize = 14;
const TCP: u16 = 6;
/// The offset of the checksum in a TCP header (RFC 9293).
const TCP_CHECKSUM: usize = 16;
/// The offset of the byte whose upper four bits give the TCP header's length in 32-bit words.
const TCP_DATA_OFFSET: usize = 12;

/// The header in the kernel's layout. The default requests no offload.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct VnetHeader(pub [u8; VNET_HEADER_BYTES]);

impl VnetHeader {
    fn u16_at(self, offset: usize) -> u16 {
        u16::from_ne_bytes([self.0[offset], self.0[offset + 1]])
    }

    /// Whether the kernel vouches for the checksum of the frame's TCP or UDP packet. A frame that still needs its
    /// checksum counts too: it has never crossed a wire, and verifying the unfinished checksum would fail.
    pub(crate) fn is_checked(self) -> bool {
        self.0[FLAGS] & (NEEDS_CHECKSUM | DATA_VALID) != 0
    }

    /// The payload size of each segment, or `None` if the frame needs no splitting.
    pub(crate) fn segment_bytes(self) -> Option<usize> {
        (self.0[GSO_TYPE] != 0).then(|| self.u16_at(GSO_SIZE).into())
    }

    /// Completes the checksum that [`Self::of_tcp`] left to the kernel, for a frame that goes through the switch
    /// instead.
    pub(crate) fn fill_checksum(self, frame: &mut [u8]) {
        if self.0[FLAGS] == NEEDS_CHECKSUM {
            let segment = &mut frame[usize::from(self.u16_at(CSUM_START))..];
            // The checksum field already holds the sum of the pseudo-header, so this covers it too.
            let checksum = !checksum::sum(segment, 0);
            segment[TCP_CHECKSUM..][..2].copy_from_slice(&checksum.to_be_bytes());
        }
    }

    /// Prepares a TCP frame for checksum offload, and returns its header. Unless `segment_bytes` is 0, the kernel also
    /// splits the payload into segments of that size. The IP header must have no options or extension headers.
    pub(crate) fn of_tcp(frame: &mut [u8], segment_bytes: u16) -> Self {
        let Some(packet) = frame.get_mut(ETHERNET_BYTES..) else { return Self::default() };
        // The first four bits are the IP version. `addresses` spans the source and the destination.
        let (ip_header_bytes, addresses, gso_type) = match packet.first().map(|byte| byte >> 4) {
            Some(4) => (20, 12..20, GSO_TCPV4),
            _ => (40, 8..40, GSO_TCPV6),
        };
        if packet.len() < ip_header_bytes + TCP_CHECKSUM + 2 {
            return Self::default();
        }
        // The kernel only sums the segment itself, so the checksum field must start out as the sum of the
        // pseudo-header: addresses, protocol and length (RFC 9293, 3.1).
        let sum = sum_of_tcp(&[&packet[addresses]], packet.len() - ip_header_bytes);
        let checksum = ip_header_bytes + TCP_CHECKSUM;
        packet[checksum..checksum + 2].copy_from_slice(&sum.to_be_bytes());
        let tcp_header_bytes = usize::from(packet[ip_header_bytes + TCP_DATA_OFFSET] >> 4) * 4;
        let tcp_start = (ETHERNET_BYTES + ip_header_bytes) as u16;
        let mut header = [0; VNET_HEADER_BYTES];
        header[FLAGS] = NEEDS_CHECKSUM;
        if segment_bytes > 0 {
            header[GSO_TYPE] = gso_type;
            header[HDR_LEN..][..2]
                .copy_from_slice(&(tcp_start + tcp_header_bytes as u16).to_ne_bytes());
            header[GSO_SIZE..][..2].copy_from_slice(&segment_bytes.to_ne_bytes());
        }
        header[CSUM_START..][..2].copy_from_slice(&tcp_start.to_ne_bytes());
        header[CSUM_OFFSET..].copy_from_slice(&(TCP_CHECKSUM as u16).to_ne_bytes());
        Self(header)
    }
}

/// The one's complement sum of `parts` and of a TCP pseudo-header's protocol and length fields.
pub(crate) fn sum_of_tcp(parts: &[&[u8]], length: usize) -> u16 {
    let start = checksum::sum(&[], u64::from(TCP) + length as u64);
    parts.iter().fold(start, |sum, part| checksum::sum(part, sum.into()))
}
