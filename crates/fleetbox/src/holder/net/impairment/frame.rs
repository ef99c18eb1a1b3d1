//! Inspects Ethernet frames to find out whom a guest is talking to (the host, another member or the outside world), and
//! whether its source addresses are spoofed.
//!
//! Frames come from guests, so no length or field is trusted, and a truncated frame must not cause a panic.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::model::address::{self, DOOR_PREFIX, GATEWAY_MAC, HOST_MAC, Mac};

/// The direction of a frame on a guest's link.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FrameDirection {
    FromGuest,
    ToGuest,
}

/// The other end of a guest's traffic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Peer {
    /// The host or the gateway itself: SSH, sockets, file copies and DNS. Link faults never affect this traffic, so
    /// that a test keeps control of its guests.
    Host,
    /// An address outside the cluster, reached through the gateway.
    World,
    /// Another member; for a broadcast frame from the guest, all members.
    Member(Mac),
}

/// The MAC and IPv4 addresses of a member. Its IPv6 address follows from the latter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SourceAddresses {
    pub mac: Mac,
    pub address: Ipv4Addr,
}

const BROADCAST: Mac = [0xff; 6];
/// The first bytes of the MAC addresses to which IPv6 multicast is sent (RFC 2464, 7).
const MULTICAST6: [u8; 2] = [0x33, 0x33];
const TYPE_OFFSET: usize = 12;
const TYPE_IPV4: [u8; 2] = [0x08, 0x00];
const TYPE_ARP: [u8; 2] = [0x08, 0x06];
const TYPE_IPV6: [u8; 2] = [0x86, 0xdd];
/// The two kinds of VLAN tags. A tag is four bytes in front of the type (IEEE 802.1Q).
const TYPES_TAG: [[u8; 2]; 2] = [[0x81, 0x00], [0x88, 0xa8]];
const TAG_BYTES: usize = 4;
/// Offsets in an IPv4 header after an Ethernet header (RFC 791).
const IPV4_SOURCE: usize = 14 + 12;
const IPV4_DESTINATION: usize = 14 + 16;
/// Offsets in an IPv6 header after an Ethernet header (RFC 8200).
const IPV6_NEXT: usize = 14 + 6;
const IPV6_SOURCE: usize = 14 + 8;
const IPV6_DESTINATION: usize = 14 + 24;
/// Offsets in an ARP message for IPv4 over Ethernet, after an Ethernet header (RFC 826).
const ARP_SENDER: usize = 14 + 8;
const ARP_TARGET: usize = 14 + 24;
/// Neighbour discovery directly after an IPv6 header (RFC 4861, section 4): the protocol number, the message types, and
/// the offsets of the type and the target address.
const ICMPV6: u8 = 58;
const ROUTER_ADVERTISEMENT: u8 = 134;
const SOLICITATION: u8 = 135;
const ADVERTISEMENT: u8 = 136;
const REDIRECT: u8 = 137;
const NEIGHBOUR_TYPE: usize = 14 + 40;
const NEIGHBOUR_TARGET: usize = NEIGHBOUR_TYPE + 8;
/// The first byte of all link-local IPv6 addresses, which guests choose for themselves.
const LINK_LOCAL6: u8 = 0xfe;

/// Classifies the receiver of a frame from the guest, or the sender of a frame to it.
pub(crate) fn peer(frame: &[u8], direction: FrameDirection) -> Peer {
    let (Some(destination), Some(source)) = (mac_at(frame, 0), mac_at(frame, 6)) else {
        // A frame too short for its addresses counts as member traffic, so it is not exempt from faults.
        return Peer::Member([0; 6]);
    };
    let (other, offset, offset6) = match direction {
        FrameDirection::FromGuest => (destination, IPV4_DESTINATION, IPV6_DESTINATION),
        FrameDirection::ToGuest => (source, IPV4_SOURCE, IPV6_SOURCE),
    };
    if other == HOST_MAC {
        return Peer::Host;
    }
    // On the kernel network, the anti-spoofing rules have already replaced the gateway's MAC address with a *door*: an
    // address of the gateway that encodes the sending member.
    if other != GATEWAY_MAC && address::behind_door(other).is_none() {
        return Peer::Member(other);
    }
    // The gateway both answers requests itself and routes to the outside. Only the IP address tells the two apart.
    let remote = if has_type(frame, TYPE_IPV4) {
        address_at(frame, offset).map(IpAddr::V4)
    } else if has_type(frame, TYPE_IPV6) {
        address6_at(frame, offset6).map(IpAddr::V6)
    } else {
        None
    };
    // Neighbour discovery uses multicast addresses, which are not outside traffic.
    let is_outside = |remote: IpAddr| !address::is_host_side(remote) && !remote.is_multicast();
    if remote.is_some_and(is_outside) { Peer::World } else { Peer::Host }
}

/// Rewrites an ARP request or neighbour solicitation for the host or the gateway into a unicast frame.
///
/// These requests must be exempt from faults, like all traffic with the host. As broadcasts, they could then carry a
/// guest's data to members that it is cut off from.
pub(crate) fn unicast_host_request(frame: &mut [u8]) {
    let Some(to) = mac_at(frame, 0) else { return };
    let target = if to == BROADCAST && has_type(frame, TYPE_ARP) {
        address_at(frame, ARP_TARGET).map(IpAddr::V4)
    } else if to.starts_with(&MULTICAST6)
        && has_type(frame, TYPE_IPV6)
        && frame.get(IPV6_NEXT) == Some(&ICMPV6)
        && frame.get(NEIGHBOUR_TYPE) == Some(&SOLICITATION)
    {
        address6_at(frame, NEIGHBOUR_TARGET).map(IpAddr::V6)
    } else {
        None
    };
    let Some(target) = target.filter(|target| address::is_host_side(*target)) else { return };
    let to = if address::is_gateway(target) { GATEWAY_MAC } else { HOST_MAC };
    frame[..6].copy_from_slice(&to);
}

impl SourceAddresses {
    /// Whether this member may send `frame`. This is the userspace equivalent of the kernel network's anti-spoofing
    /// rules (`source_filter`). Egress policies and faults rely on a frame's source being genuine.
    ///
    /// It checks the source MAC address, the source addresses in IPv4, IPv6 and ARP, and the target of a neighbour
    /// advertisement, even behind one VLAN tag. It rejects router advertisements and redirects, which could divert
    /// another member's traffic even with a genuine source. It also rejects a *door* ([`address::door`]) as the
    /// destination, since the gateway would take the frame to come from the member that the door encodes.
    pub(crate) fn may_send(self, frame: &[u8]) -> bool {
        let kind = |at: usize| -> [u8; 2] {
            frame.get(at..at + 2).and_then(|kind| kind.try_into().ok()).unwrap_or_default()
        };
        // A VLAN tag shifts all later fields.
        let tag = if TYPES_TAG.contains(&kind(TYPE_OFFSET)) { TAG_BYTES } else { 0 };
        let kind = kind(TYPE_OFFSET + tag);
        let is_own = |offset: usize| {
            // A guest that has no address yet sends from 0.0.0.0.
            address_at(frame, offset + tag)
                .is_some_and(|address| address == self.address || address.is_unspecified())
        };
        let is_own6 = |address: Ipv6Addr| {
            address == address::in_ipv6(self.address)
                || address.is_unspecified()
                || address.octets()[0] == LINK_LOCAL6
        };
        let is_allowed_discovery = || {
            let byte = |at: usize| frame.get(at + tag).copied().unwrap_or_default();
            match (byte(IPV6_NEXT), byte(NEIGHBOUR_TYPE)) {
                (ICMPV6, ROUTER_ADVERTISEMENT | REDIRECT) => false,
                (ICMPV6, ADVERTISEMENT) => {
                    address6_at(frame, NEIGHBOUR_TARGET + tag).is_some_and(is_own6)
                }
                _ => true,
            }
        };
        mac_at(frame, 6) == Some(self.mac)
            && !frame.starts_with(&DOOR_PREFIX)
            && match kind {
                TYPE_IPV4 => is_own(IPV4_SOURCE),
                TYPE_IPV6 => {
                    address6_at(frame, IPV6_SOURCE + tag).is_some_and(is_own6)
                        && is_allowed_discovery()
                }
                TYPE_ARP => {
                    mac_at(frame, ARP_SENDER + tag) == Some(self.mac) && is_own(ARP_SENDER + 6)
                }
                // Other protocols are allowed, but a second tag would hide the packet from the checks above.
                kind => !TYPES_TAG.contains(&kind),
            }
    }
}

fn has_type(frame: &[u8], kind: [u8; 2]) -> bool {
    frame.get(TYPE_OFFSET..TYPE_OFFSET + 2) == Some(&kind)
}

fn mac_at(frame: &[u8], offset: usize) -> Option<Mac> {
    frame.get(offset..offset + 6)?.try_into().ok()
}

fn address_at(frame: &[u8], offset: usize) -> Option<Ipv4Addr> {
    let bytes: [u8; 4] = frame.get(offset..offset + 4)?.try_into().ok()?;
    Some(bytes.into())
}

fn address6_at(frame: &[u8], offset: usize) -> Option<Ipv6Addr> {
    let bytes: [u8; 16] = frame.get(offset..offset + 16)?.try_into().ok()?;
    Some(bytes.into())
}

/// Fuzzes the functions that parse a guest's frames.
#[cfg(feature = "unstable-fuzz")]
pub(crate) fn fuzz(data: &[u8]) {
    unicast_host_request(&mut data.to_vec());
    for direction in [FrameDirection::FromGuest, FrameDirection::ToGuest] {
        peer(data, direction);
    }
    let sends = SourceAddresses { mac: [2; 6], address: address::GATEWAY }.may_send(data);
    assert!(!sends || data.get(6..12) == Some(&[2; 6][..]));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::address::{GATEWAY, HOST};

    const GUEST: Mac = [4; 6];
    const OTHER: Mac = [6; 6];

    fn frame(to: Mac, from: Mac, kind: [u8; 2], offset: usize, address: &[u8]) -> Vec<u8> {
        let mut frame = vec![0; 90];
        frame[..6].copy_from_slice(&to);
        frame[6..12].copy_from_slice(&from);
        frame[12..14].copy_from_slice(&kind);
        frame[offset..offset + address.len()].copy_from_slice(address);
        frame
    }

    #[test]
    fn the_host_the_world_and_members_are_told_apart() {
        let gateway = GATEWAY.octets();
        let host = HOST.octets();
        let door = address::door(Ipv4Addr::new(10, 213, 77, 10));
        for (other, address, expected) in [
            (GATEWAY_MAC, gateway, Peer::Host),
            (GATEWAY_MAC, [9, 9, 9, 9], Peer::World),
            (HOST_MAC, host, Peer::Host),
            (OTHER, [10, 213, 77, 9], Peer::Member(OTHER)),
        ] {
            let bytes = frame(other, GUEST, TYPE_IPV4, IPV4_DESTINATION, &address);
            assert_eq!(peer(&bytes, FrameDirection::FromGuest), expected, "{address:?}");
            let bytes = frame(GUEST, other, TYPE_IPV4, IPV4_SOURCE, &address);
            assert_eq!(peer(&bytes, FrameDirection::ToGuest), expected, "{address:?}");
        }
        let bytes = frame(door, GUEST, TYPE_IPV4, IPV4_DESTINATION, &[9, 9, 9, 9]);
        assert_eq!(peer(&bytes, FrameDirection::FromGuest), Peer::World);
        let six = |address: Ipv6Addr| {
            let to = address.octets();
            peer(
                &frame(GATEWAY_MAC, GUEST, TYPE_IPV6, IPV6_DESTINATION, &to),
                FrameDirection::FromGuest,
            )
        };
        assert_eq!(six(address::GATEWAY6), Peer::Host);
        assert_eq!(six("ff02::1:ff00:1".parse().unwrap()), Peer::Host);
        assert_eq!(six("2001:db8::1".parse().unwrap()), Peer::World);
    }

    #[test]
    fn a_request_for_an_address_of_the_host_goes_to_the_host_alone() {
        let sent_to = |mut ask: Vec<u8>| {
            unicast_host_request(&mut ask);
            mac_at(&ask, 0).unwrap()
        };
        let ask = |to, address: Ipv4Addr| frame(to, GUEST, TYPE_ARP, ARP_TARGET, &address.octets());
        for (to, address, expected) in [
            (BROADCAST, GATEWAY, GATEWAY_MAC),
            (BROADCAST, HOST, HOST_MAC),
            (OTHER, GATEWAY, OTHER),
            (BROADCAST, Ipv4Addr::new(10, 213, 77, 9), BROADCAST),
        ] {
            assert_eq!(sent_to(ask(to, address)), expected, "{to:?} {address}");
        }
        let all = [0x33, 0x33, 0xff, 0, 0, 1];
        let solicit = |target: Ipv6Addr| {
            let mut ask = frame(all, GUEST, TYPE_IPV6, NEIGHBOUR_TARGET, &target.octets());
            ask[IPV6_NEXT] = ICMPV6;
            ask[NEIGHBOUR_TYPE] = SOLICITATION;
            ask
        };
        assert_eq!(sent_to(solicit(address::GATEWAY6)), GATEWAY_MAC);
        assert_eq!(sent_to(solicit(address::HOST6)), HOST_MAC);
        assert_eq!(sent_to(solicit("fe80::1".parse().unwrap())), all);
        // A member's ARP request for the gateway does not count as host traffic when another guest receives it.
        let ask = ask(BROADCAST, GATEWAY);
        assert_eq!(peer(&ask, FrameDirection::ToGuest), Peer::Member(GUEST));
    }

    #[test]
    fn a_member_sends_as_itself_or_as_nobody_yet() {
        let sender = SourceAddresses { mac: GUEST, address: Ipv4Addr::new(10, 0, 0, 9) };
        let ip = |from, source: [u8; 4]| frame(OTHER, from, TYPE_IPV4, IPV4_SOURCE, &source);
        let ip6 =
            |from, source: Ipv6Addr| frame(OTHER, from, TYPE_IPV6, IPV6_SOURCE, &source.octets());
        let arp = |mac: Mac, source: [u8; 4]| {
            let mut bytes = frame([0xff; 6], GUEST, TYPE_ARP, ARP_SENDER + 6, &source);
            bytes[ARP_SENDER..ARP_SENDER + 6].copy_from_slice(&mac);
            bytes
        };
        let own = [10, 0, 0, 9];
        let other = [10, 0, 0, 8];
        let nobody = [0; 4];
        let [own6, other6] = [own, other].map(|address| address::in_ipv6(address.into()));
        let tells = |kind: u8, target: Ipv6Addr| {
            let mut bytes = ip6(GUEST, own6);
            bytes[IPV6_NEXT] = ICMPV6;
            bytes[NEIGHBOUR_TYPE] = kind;
            bytes[NEIGHBOUR_TARGET..NEIGHBOUR_TARGET + 16].copy_from_slice(&target.octets());
            bytes
        };
        let tagged = |mut bytes: Vec<u8>, kind: [u8; 2]| {
            bytes.splice(12..12, [kind[0], kind[1], 0, 0]);
            bytes
        };
        for (bytes, may) in [
            (ip(GUEST, own), true),
            (ip(GUEST, nobody), true),
            (ip(GUEST, other), false),
            (ip(OTHER, own), false),
            (arp(GUEST, own), true),
            (arp(GUEST, nobody), true),
            (arp(GUEST, other), false),
            (arp(OTHER, own), false),
            (ip6(GUEST, own6), true),
            (ip6(GUEST, "::".parse().unwrap()), true),
            (ip6(GUEST, "fe80::77".parse().unwrap()), true),
            (ip6(GUEST, other6), false),
            (ip6(OTHER, own6), false),
            (tells(ADVERTISEMENT, own6), true),
            (tells(ADVERTISEMENT, other6), false),
            (tells(ROUTER_ADVERTISEMENT, own6), false),
            (frame(address::door(other.into()), GUEST, TYPE_IPV4, IPV4_SOURCE, &own), false),
            (frame(OTHER, GUEST, [0x12, 0x34], 30, &other), true),
            (tagged(ip(GUEST, own), [0x81, 0]), true),
            (tagged(ip6(GUEST, other6), [0x81, 0]), false),
            (tagged(ip(GUEST, other), [0x81, 0]), false),
            (tagged(ip(GUEST, other), [0x88, 0xa8]), false),
            (tagged(tagged(ip(GUEST, own), [0x81, 0]), [0x81, 0]), false),
            (ip(GUEST, own)[..20].to_vec(), false),
            (Vec::new(), false),
        ] {
            assert_eq!(sender.may_send(&bytes), may, "{bytes:02x?}");
        }
    }

    #[test]
    fn a_fragment_of_a_frame_is_no_reason_to_fail() {
        for length in 0..90 {
            let whole = frame(GATEWAY_MAC, GUEST, TYPE_IPV4, IPV4_DESTINATION, &[9, 9, 9, 9]);
            peer(&whole[..length], FrameDirection::FromGuest);
            unicast_host_request(&mut vec![0xff; length]);
        }
    }
}
