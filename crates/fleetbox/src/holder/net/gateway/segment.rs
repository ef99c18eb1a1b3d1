//! Owns reading what a guest's IP packet is, and refusing a TCP segment that belongs to no connection. It must not trust
//! any length or field: packets come from guests.

use std::net::{IpAddr, SocketAddr};

use smoltcp::phy::ChecksumCapabilities;
use smoltcp::wire::{
    IpProtocol, IpRepr, Ipv4Packet, Ipv6Packet, TcpControl, TcpPacket, TcpRepr, TcpSeqNumber,
};

use super::fragment::{Fragment, HEADER6_BYTES};
use super::wire::Outbox;
use super::{GatewayLink, GuestRoute};

/// What an IP packet carries.
#[derive(Debug, Clone, Copy)]
pub(super) struct IpPayload<'a> {
    pub from: IpAddr,
    pub to: IpAddr,
    pub protocol: IpProtocol,
    /// Set if the packet is a part of a larger one.
    pub part: Option<Fragment>,
    pub payload: &'a [u8],
}

impl<'a> IpPayload<'a> {
    /// Reads the header. An IPv6 packet with other extensions than that of a fragment is refused.
    pub(super) fn parse(packet: &'a [u8]) -> Option<Self> {
        match packet.first()? >> 4 {
            4 => {
                let header = Ipv4Packet::new_checked(packet).ok()?;
                let (offset, more) = (usize::from(header.frag_offset()), header.more_frags());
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
                let (offset, more) = (usize::from(offset_and_flag & !7), offset_and_flag & 1 == 1);
                let part = Some(Fragment { id: u32::from_be_bytes(id), offset, more });
                Some(Self { protocol: protocol.into(), part, payload, ..whole })
            }
            _ => None,
        }
    }

    /// The packet's beginning, with its IP header and the first eight bytes of what it carries: an error message
    /// quotes it (RFC 792).
    pub(super) fn quote(&self) -> Vec<u8> {
        let ip =
            IpRepr::new(self.from.into(), self.to.into(), self.protocol, self.payload.len(), 1);
        let mut quote = vec![0; ip.header_len()];
        ip.emit(&mut quote[..], &ChecksumCapabilities::default());
        quote.extend(&self.payload[..self.payload.len().min(8)]);
        quote
    }
}

/// A TCP segment of a guest.
pub(super) struct Segment<'a> {
    pub from: SocketAddr,
    pub to: SocketAddr,
    /// Whether it opens a connection.
    pub is_syn: bool,
    pub is_reset: bool,
    /// Whether its sender's window is open.
    pub window_open: bool,
    /// The number of its first byte.
    pub sequence: u32,
    /// The whole packet.
    pub packet: &'a [u8],
    pub ip_payload: IpPayload<'a>,
}

impl<'a> Segment<'a> {
    /// Reads the header, and checks the checksum unless somebody else has.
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
        let (from, to) = (self.ip_payload.to, self.ip_payload.from);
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
