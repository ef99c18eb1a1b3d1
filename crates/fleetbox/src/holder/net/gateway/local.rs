//! Builds the packets that the gateway sends itself: ARP and neighbour discovery replies, echo replies, and ICMP
//! "destination unreachable" errors.
//!
//! The gateway only answers for its own addresses. An echo reply from any other address relays a real one.

use std::net::{IpAddr, SocketAddr};

use smoltcp::phy::ChecksumCapabilities;
use smoltcp::wire::{
    ArpOperation, ArpPacket, ArpRepr, EthernetAddress, Icmpv4Packet, Icmpv6Packet, Icmpv6Repr,
    IpProtocol, IpRepr, NdiscNeighborFlags, NdiscRepr,
};

use super::segment::IpPayload;
use super::wire::Outbox;
use super::{GatewayLink, GuestRoute};
use crate::model::address::{self, GATEWAY_MAC, HOST_MAC, Mac};

/// The ICMP types of an echo request and an echo reply (RFC 792, RFC 4443).
const ECHO4: [u8; 2] = [8, 0];
const ECHO6: [u8; 2] = [128, 129];
/// The identifier in an echo message.
const ECHO_IDENT: std::ops::Range<usize> = 4..6;
const ECHO_BYTES_MIN: usize = 8;
/// Neighbour discovery requires this hop limit, which proves that no router forwarded the packet (RFC 4861, 7.1).
const NDP_HOP_LIMIT: u8 = 255;

/// The reason in an ICMP "destination unreachable" error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Unreachable {
    Net,
    Host,
    Port,
}

impl GatewayLink {
    /// The MAC address for `address`, if the gateway answers for it.
    fn mac_for(self, address: IpAddr) -> Option<Mac> {
        if address::is_gateway(address) {
            Some(GATEWAY_MAC)
        } else {
            self.is_own(address).then_some(HOST_MAC)
        }
    }

    /// Whether the gateway answers for `address`. That includes the host's addresses, except on a kernel bridge, where
    /// the host answers for itself.
    pub(super) fn is_own(self, address: IpAddr) -> bool {
        address::is_gateway(address) || (!self.is_bridge && address::is_host_side(address))
    }
}

/// Answers an ARP request for an address of the gateway.
pub(super) fn answer_arp(link: GatewayLink, route: GuestRoute, packet: &[u8], out: &mut Outbox) {
    let request =
        ArpPacket::new_checked(packet).ok().and_then(|packet| ArpRepr::parse(&packet).ok());
    let Some(ArpRepr::EthernetIpv4 {
        operation: ArpOperation::Request,
        source_hardware_addr,
        source_protocol_addr,
        target_protocol_addr,
        ..
    }) = request
    else {
        return;
    };
    let Some(mac) = link.mac_for(target_protocol_addr.into()) else { return };
    let reply = ArpRepr::EthernetIpv4 {
        operation: ArpOperation::Reply,
        source_hardware_addr: EthernetAddress(mac),
        source_protocol_addr: target_protocol_addr,
        target_hardware_addr: source_hardware_addr,
        target_protocol_addr: source_protocol_addr,
    };
    let route = GuestRoute { gateway: mac, ..route };
    out.push(route, reply.buffer_len(), |bytes| reply.emit(&mut ArpPacket::new_unchecked(bytes)));
}

/// Answers a neighbour solicitation for one of the gateway's addresses. Returns whether the packet was a solicitation,
/// answered or not.
pub(super) fn answer_solicitation(
    link: GatewayLink,
    route: GuestRoute,
    ip_payload: &IpPayload<'_>,
    out: &mut Outbox,
) -> bool {
    let (IpAddr::V6(from), IpAddr::V6(to)) = (ip_payload.from, ip_payload.to) else { return false };
    let Ok(packet) = Icmpv6Packet::new_checked(ip_payload.payload) else { return false };
    let request = Icmpv6Repr::parse(&from, &to, &packet, &ChecksumCapabilities::default());
    let Ok(Icmpv6Repr::Ndisc(NdiscRepr::NeighborSolicit { target_addr, .. })) = request else {
        return false;
    };
    let Some(mac) = link.mac_for(target_addr.into()) else { return true };
    // This is duplicate address detection. The sender has no address to reply to yet, and gets no reply.
    if from.is_unspecified() {
        return true;
    }
    let reply = Icmpv6Repr::Ndisc(NdiscRepr::NeighborAdvert {
        flags: NdiscNeighborFlags::SOLICITED | NdiscNeighborFlags::OVERRIDE,
        target_addr,
        lladdr: Some(EthernetAddress(mac).into()),
    });
    let protocol = IpProtocol::Icmpv6;
    let bytes = reply.buffer_len();
    let ip = IpRepr::new(target_addr.into(), from.into(), protocol, bytes, NDP_HOP_LIMIT);
    let checksums = ChecksumCapabilities::default();
    out.push(GuestRoute { gateway: mac, ..route }, ip.buffer_len(), |buffer| {
        ip.emit(&mut *buffer, &checksums);
        let mut message = Icmpv6Packet::new_unchecked(&mut buffer[ip.header_len()..]);
        reply.emit(&target_addr, &from, &mut message, &checksums);
    });
    true
}

/// The identifier of an echo request, or `None` for another message or a bad checksum.
pub(super) fn echo_ident(ip_payload: &IpPayload<'_>) -> Option<u16> {
    let message = ip_payload.payload;
    let checksum_ok = match (ip_payload.from, ip_payload.to) {
        (IpAddr::V6(from), IpAddr::V6(to)) => {
            Icmpv6Packet::new_checked(message).is_ok_and(|m| m.verify_checksum(&from, &to))
        }
        _ => Icmpv4Packet::new_checked(message).is_ok_and(|m| m.verify_checksum()),
    };
    let [request_type, _] = if ip_payload.from.is_ipv4() { ECHO4 } else { ECHO6 };
    if !checksum_ok || message.len() < ECHO_BYTES_MIN || message[..2] != [request_type, 0] {
        return None;
    }
    Some(u16::from_be_bytes([message[4], message[5]]))
}

/// Extracts the echo reply for `guest` from the data that a ping socket received.
///
/// Linux delivers only the replies to that socket's requests, and substitutes its own identifier. macOS delivers every
/// ICMP message from the peer, includes the IP header for IPv4, and keeps the guest's identifier (icmp(4)).
pub(super) fn echo_reply(received: &[u8], guest: SocketAddr) -> Option<&[u8]> {
    let first = *received.first()?;
    // An IPv4 header starts with the version and its length in 32-bit words, whereas an echo reply starts with 0.
    let has_header = guest.is_ipv4() && first >> 4 == 4;
    let header_bytes = if has_header { usize::from(first & 15) * 4 } else { 0 };
    let message = received.get(header_bytes..)?;
    let [_, reply_type] = if guest.is_ipv4() { ECHO4 } else { ECHO6 };
    // A header means macOS, where the reply may belong to another ping, so the identifier must be the guest's.
    let is_own = !has_header || message.get(ECHO_IDENT)? == guest.port().to_be_bytes();
    (is_own && message.first() == Some(&reply_type)).then_some(message)
}

/// Sends an echo reply to a guest. `message` is either the guest's request or a reply from a ping socket. The latter
/// may have a different identifier, so the guest's is restored from the port of `to`.
pub(super) fn send_echo_reply(
    link: GatewayLink,
    route: GuestRoute,
    (from, to): (IpAddr, SocketAddr),
    message: &[u8],
    out: &mut Outbox,
) {
    if message.len() < ECHO_BYTES_MIN {
        return;
    }
    let mut reply = message.to_vec();
    let [_, reply_type] = if from.is_ipv4() { ECHO4 } else { ECHO6 };
    reply[0] = reply_type;
    reply[ECHO_IDENT].copy_from_slice(&to.port().to_be_bytes());
    send(link, route, (from, to.ip()), reply, out);
}

/// Tells a guest that `to`, to which it sent the quoted packet, cannot be reached.
pub(super) fn send_unreachable(
    link: GatewayLink,
    route: GuestRoute,
    (guest, to): (IpAddr, IpAddr),
    quote: &[u8],
    reason: Unreachable,
    out: &mut Outbox,
) {
    // The codes are those of RFC 792 and RFC 4443, 3.1. The third value is the error's source address. As on a real
    // network, the destination itself reports a closed port, and a router reports the other errors.
    let (kind, code, gateway) = match (to, reason) {
        (IpAddr::V4(_), Unreachable::Net) => (3, 0, address::GATEWAY.into()),
        (IpAddr::V4(_), Unreachable::Host) => (3, 1, address::GATEWAY.into()),
        (IpAddr::V4(_), Unreachable::Port) => (3, 3, to),
        (IpAddr::V6(_), Unreachable::Net) => (1, 0, address::GATEWAY6.into()),
        (IpAddr::V6(_), Unreachable::Host) => (1, 3, address::GATEWAY6.into()),
        (IpAddr::V6(_), Unreachable::Port) => (1, 4, to),
    };
    // The header consists of the type, the code, the checksum and four unused bytes.
    let message = [&[kind, code, 0, 0, 0, 0, 0, 0], quote].concat();
    send(link, route, (gateway, guest), message, out);
}

/// Fills in an ICMP message's checksum, and sends it.
fn send(
    link: GatewayLink,
    route: GuestRoute,
    (from, to): (IpAddr, IpAddr),
    mut message: Vec<u8>,
    out: &mut Outbox,
) {
    let protocol = if let (IpAddr::V6(from), IpAddr::V6(to)) = (from, to) {
        Icmpv6Packet::new_unchecked(&mut message[..]).fill_checksum(&from, &to);
        IpProtocol::Icmpv6
    } else {
        Icmpv4Packet::new_unchecked(&mut message[..]).fill_checksum();
        IpProtocol::Icmp
    };
    out.send(route, link.mtu, (from, to), protocol, &message);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_reply_to_a_guests_echo_request_is_passed_on() {
        let guest = "10.213.77.10:258".parse().unwrap();
        let reply = [0, 0, 0, 0, 1, 2, 0, 1, b'x'];
        let of_macos = |message: &[u8]| [&[0x45; 20], message].concat();
        assert_eq!(echo_reply(&reply, guest), Some(&reply[..]));
        assert_eq!(echo_reply(&of_macos(&reply), guest), Some(&reply[..]));
        for other in [[0, 0, 0, 0, 9, 9, 0, 1], [3, 1, 0, 0, 1, 2, 0, 1]] {
            assert_eq!(echo_reply(&of_macos(&other), guest), None);
        }
        assert_eq!(echo_reply(&[0x4f; 20], guest), None);
    }
}
