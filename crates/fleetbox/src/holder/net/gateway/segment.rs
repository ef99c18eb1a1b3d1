//! Parses the IP and TCP headers of a guest's packets, and builds the reset for a segment without a connection.
//!
//! Guests are untrusted, so every length is checked, and a malformed packet parses to `None`.

use std::net::{IpAddr, SocketAddr};

use smoltcp::phy::ChecksumCapabilities;
use smoltcp::wire::{
    IpProtocol, IpRepr, Ipv4Packet, Ipv6Packet, TcpControl, TcpPacket, TcpRepr, TcpSeqNumber,
};

use super::fragment::{Fragment, HEADER6_BYTES};
use super::wire::Outbox;
use super::{GatewayLink, GuestRoute};

/// The payload of an IPv4 or IPv6 packet, with the header fields that the gateway needs.
#[derive(Debug, Clone, Copy)]
pub(super) struct IpPayload<'a> {
    pub from: IpAddr,
    pub to: IpAddr,
    pub protocol: IpProtocol,
    /// Set if the packet is a fragment.
    pub part: Option<Fragment>,
    pub payload: &'a [u8],
}

impl<'a> IpPayload<'a> {
    /// Parses an IP packet. The only supported IPv6 extension is the fragment header. Any other ends up in `protocol`,
    /// which makes the gateway drop the packet.
    pub(super) fn parse(packet: &'a [u8]) -> Option<Self> {
        match packet.first()? >> 4 {
            4 => {
                let header = Ipv4Packet::new_checked(packet).ok()?;
                let offset = usize::from(header.frag_offset());
                let more = header.more_frags();
                let id = u32::from(header.ident());
                header.verify_checksum().then(|| Self {
                    from: header.src_addr().into(),
                    to: header.dst_addr().into(),
                    protocol: header.next_header(),
                    part: (more || offset > 0).then_some(Fragment { id, offset, more }),
                    payload: header.payload(),
                })
            }
            6 => {
                let header = Ipv6Packet::new_checked(packet).ok()?;
                let whole = Self {
                    from: header.src_addr().into(),
                    to: header.dst_addr().into(),
                    protocol: header.next_header(),
                    part: None,
                    payload: header.payload(),
                };
                if whole.protocol != IpProtocol::Ipv6Frag {
                    return Some(whole);
                }
                let (extension, payload) = whole.payload.split_first_chunk::<HEADER6_BYTES>()?;
                let [protocol, _, high, low, id @ ..] = *extension;
                let offset_and_flag = u16::from_be_bytes([high, low]);
                // The upper 13 bits count units of 8 bytes, so masking the rest yields the offset in bytes.
                let offset = usize::from(offset_and_flag & !7);
                let more = offset_and_flag & 1 == 1;
                let part = Some(Fragment { id: u32::from_be_bytes(id), offset, more });
                Some(Self { protocol: protocol.into(), part, payload, ..whole })
            }
            _ => None,
        }
    }

    /// Rebuilds the part of the packet that an ICMP error quotes: the IP header and eight payload bytes (RFC 792).
    /// Those bytes contain the ports, by which the guest finds the socket that the error is for.
    pub(super) fn quote(&self) -> Vec<u8> {
        let ip =
            IpRepr::new(self.from.into(), self.to.into(), self.protocol, self.payload.len(), 1);
        let mut quote = vec![0; ip.header_len()];
        ip.emit(&mut quote[..], &ChecksumCapabilities::default());
        quote.extend(&self.payload[..self.payload.len().min(8)]);
        quote
    }
}

/// A TCP segment from a guest.
pub(super) struct Segment<'a> {
    pub from: SocketAddr,
    pub to: SocketAddr,
    /// Whether this is a connection's first segment: SYN without ACK.
    pub is_syn: bool,
    pub is_reset: bool,
    /// Whether the guest advertises a nonzero receive window.
    pub window_open: bool,
    /// The sequence number.
    pub sequence: u32,
    /// The whole IP packet, for smoltcp.
    pub packet: &'a [u8],
    pub ip_payload: IpPayload<'a>,
}

impl<'a> Segment<'a> {
    /// Parses the TCP header, and verifies the checksum unless `is_checked` says that this has been done.
    pub(super) fn parse(
        packet: &'a [u8],
        ip_payload: IpPayload<'a>,
        is_checked: bool,
    ) -> Option<Self> {
        let header = TcpPacket::new_checked(ip_payload.payload).ok()?;
        let sum = |from: &[u8], to: &[u8]| {
            crate::holder::net::vnet::sum_of_tcp(
                &[from, to, ip_payload.payload],
                ip_payload.payload.len(),
            )
        };
        // The sum includes the checksum field, so it is all ones for an intact segment. smoltcp does not check again.
        let checksum_ok = is_checked
            || match (ip_payload.from, ip_payload.to) {
                (IpAddr::V4(from), IpAddr::V4(to)) => sum(&from.octets(), &to.octets()) == u16::MAX,
                (IpAddr::V6(from), IpAddr::V6(to)) => sum(&from.octets(), &to.octets()) == u16::MAX,
                _ => false,
            };
        if !checksum_ok {
            return None;
        }
        Some(Self {
            from: SocketAddr::new(ip_payload.from, header.src_port()),
            to: SocketAddr::new(ip_payload.to, header.dst_port()),
            is_syn: header.syn() && !header.ack(),
            is_reset: header.rst(),
            window_open: header.window_len() > 0,
            sequence: header.seq_number().0.cast_unsigned(),
            packet,
            ip_payload,
        })
    }

    /// Answers with a reset, as a host without such a connection does (RFC 9293, 3.10.7.1).
    pub(super) fn refuse(&self, route: GuestRoute, link: GatewayLink, out: &mut Outbox) {
        let Ok(header) = TcpPacket::new_checked(self.ip_payload.payload) else { return };
        // The guest ignores a reset that does not fit its connection. So use the sequence number that it expects next
        // or, if its segment does not tell, acknowledge that segment.
        let (seq_number, ack_number) = if header.ack() {
            (header.ack_number(), None)
        } else {
            (TcpSeqNumber(0), Some(header.seq_number() + header.segment_len()))
        };
        let repr = TcpRepr {
            src_port: self.to.port(),
            dst_port: self.from.port(),
            control: TcpControl::Rst,
            seq_number,
            ack_number,
            window_len: 0,
            window_scale: None,
            max_seg_size: None,
            sack_permitted: false,
            sack_ranges: [None; 3],
            timestamp: None,
            payload: &[],
        };
        let from = self.ip_payload.to;
        let to = self.ip_payload.from;
        let mut reset = vec![0; repr.buffer_len()];
        repr.emit(
            &mut TcpPacket::new_unchecked(&mut reset[..]),
            &from.into(),
            &to.into(),
            &ChecksumCapabilities::default(),
        );
        out.send(route, link.mtu, (from, to), IpProtocol::Tcp, &reset);
    }
}
