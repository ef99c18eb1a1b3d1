//! Anti-spoofing rules that tie each bridge port to its member.
//!
//! A guest can choose any address, so only its tap identifies it. These nftables rules drop frames whose source
//! addresses do not belong to the tap's member. An *open* port may use other addresses too, as a guest's router or bond
//! must.
//!
//! The gateway must know who sent a frame, to apply that member's policy for outbound traffic. All members share the
//! gateway's tap, so the rules also encode the member in the destination MAC address of each frame to the gateway
//! ([`address::door`]). In nft(8) syntax:
//!
//! ```text
//! table bridge fleetbox-senders {
//!     map members { type ifname : mark; }        # fbtapN
//!     set open { type ifname; }                  # any sender is allowed
//!     set macs { type ifname . ether_addr; }
//!     set addresses { type ifname . ipv4_addr; } # the member's own, and 0.0.0.0 before it has one
//!     set addresses6 { type ifname . ipv6_addr; } # the same
//!     chain senders {
//!         type filter hook prerouting priority dstnat
//!         iifname != "fbtap*" accept
//!         meta mark set iifname map @members
//!         meta mark 0 drop
//!         ether saddr & ff:ff:ff:ff:ff:00 == 52:54:00:fb:00:00 drop   # the host's own addresses
//!         ether saddr, ether daddr & ff:ff:00:00:00:00 == 52:56:00:00:00:00 drop   # reserved for the next rule
//!         ether daddr GATEWAY ether daddr set 52:56:MARK
//!         iifname @open accept
//!         iifname . ether saddr != @macs drop
//!         meta protocol { 8021q, 8021ad } drop
//!         ether type { 8021q, 8021ad } vlan type { 8021q, 8021ad } drop
//!         meta protocol ip iifname . ip saddr != @addresses drop
//!         meta protocol arp iifname . arp saddr ether != @macs drop
//!         meta protocol arp iifname . arp saddr ip != @addresses drop
//!         meta protocol ip6 ip6 saddr & ff00:: != fe00:: iifname . ip6 saddr != @addresses6 drop
//!         icmpv6 type { nd-router-advert, nd-redirect } drop
//!         icmpv6 type nd-neighbor-advert icmpv6 taddr & ff00:: != fe00:: iifname . icmpv6 taddr != @addresses6 drop
//!     }
//! }
//! ```
//!
//! The packet mark is the member's IPv4 address. The kernel strips one VLAN tag before these rules see a frame, so
//! `meta protocol` and the network header describe the packet inside the tag.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr};

use netlink_bindings::nftables::{CmpOps, MetaKeys, PayloadBase};
use netlink_socket2::NetlinkSocket;

use super::nft::{begin, commit};
use super::rule::{
    Chain, Element, FAMILY_BRIDGE, FIRST, Rule, RuleTable, SECOND, Set, TYPE_ETHER, TYPE_IFNAME,
    TYPE_IPV4, TYPE_IPV6, TYPE_MARK, padded,
};
use crate::holder::net::port::{Port, PortChange};
use crate::model::address::{self, DOOR_PREFIX, GATEWAY_MAC, HOST_MAC_PREFIX};

pub(super) const TABLE: RuleTable = RuleTable { name: c"fleetbox-senders", family: FAMILY_BRIDGE };
/// `NF_BR_PRE_ROUTING`, `NF_BR_PRI_NAT_DST_BRIDGED`.
const SENDERS: Chain = Chain { name: c"senders", kind: c"filter", hook: 0, priority: -300 };
const MEMBERS: Set = Set { name: c"members", id: 1, key: &[TYPE_IFNAME], value: Some(TYPE_MARK) };
const OPEN: Set = Set { name: c"open", id: 2, key: &[TYPE_IFNAME], value: None };
const MACS: Set = Set { name: c"macs", id: 3, key: &[TYPE_IFNAME, TYPE_ETHER], value: None };
const ADDRESSES: Set =
    Set { name: c"addresses", id: 4, key: &[TYPE_IFNAME, TYPE_IPV4], value: None };
const ADDRESSES6: Set =
    Set { name: c"addresses6", id: 5, key: &[TYPE_IFNAME, TYPE_IPV6], value: None };
/// The name prefix of a member's tap.
const TAP_PREFIX: &[u8] = b"fbtap";
/// Field offsets in an Ethernet header, an IPv4 header (RFC 791), an IPv6 header (RFC 8200) and an ARP message (RFC
/// 826).
const ETHERNET_SOURCE: u32 = 6;
const IPV4_SOURCE: u32 = 12;
const IPV6_SOURCE: u32 = 8;
const IPV6_NEXT: u32 = 6;
const ARP_SENDER_MAC: u32 = 8;
const ARP_SENDER_ADDRESS: u32 = 14;
/// The types of VLAN tags (IEEE 802.1Q), and the offsets of a frame's first two tags.
const CUSTOMER_TAG: [u8; 2] = [0x81, 0];
const SERVICE_TAG: [u8; 2] = [0x88, 0xa8];
const OUTER_TAG: u32 = 12;
const INNER_TAG: u32 = 16;
/// Offsets and types of neighbour discovery messages that directly follow an IPv6 header (RFC 4861, section 4).
const NEIGHBOUR_TYPE: u32 = 40;
const NEIGHBOUR_TARGET: u32 = NEIGHBOUR_TYPE + 8;
const ROUTER_ADVERTISEMENT: u8 = 134;
const ADVERTISEMENT: u8 = 136;
const REDIRECT: u8 = 137;
/// The first byte of all link-local IPv6 addresses, which guests choose for themselves.
const LINK_LOCAL6: u8 = 0xfe;

/// How much of the filter the kernel accepts. Relays, threads that copy a member's frames, do the rest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FilterSupport {
    Full,
    /// Linux 7.3 lets no rule in a user namespace change a frame. The gateway then knows a member by its checked source
    /// address. An open port's address proves nothing, so only those ports need a relay, which encodes the sender.
    NoRewrite,
    /// The kernel has no nftables for bridges.
    Missing,
}

/// Creates the table with no members, as far as the kernel allows.
pub(super) fn install(netlink: &mut NetlinkSocket) -> FilterSupport {
    let Err(refusal) = create(netlink, FilterSupport::Full) else { return FilterSupport::Full };
    if let Err(e) = create(netlink, FilterSupport::NoRewrite) {
        log::warn!("no nftables for bridges, so a relay filters source addresses: {e}");
        return FilterSupport::Missing;
    }
    log::info!("nftables cannot rewrite frames, so open ports get a relay: {refusal}");
    FilterSupport::NoRewrite
}

/// Adds the rules shown at the top of this file. `FIRST` and `SECOND` are adjacent registers, so values loaded into
/// both form one concatenated key for a set lookup.
fn create(netlink: &mut NetlinkSocket, support: FilterSupport) -> io::Result<()> {
    // 40 is an upper bound on the number of messages in the batch.
    let mut batch = begin(netlink, 40)?;
    TABLE.create(&mut batch);
    for set in [MEMBERS, OPEN, MACS, ADDRESSES, ADDRESSES6] {
        TABLE.add_set(&mut batch, set);
    }
    TABLE.add_chain(&mut batch, SENDERS);
    let mut add = |rule: fn(Rule<'_>) -> Rule<'_>| TABLE.add_rule(&mut batch, SENDERS.name, rule);
    // The other ports belong to the gateway, which is trusted, and to relays, whose frames were already accepted.
    add(|rule| rule.meta(MetaKeys::Iifname, FIRST).compare(CmpOps::Neq, TAP_PREFIX).accept());
    // An unregistered tap is not in the map, so its frames keep mark 0 and are dropped.
    add(|rule| rule.meta(MetaKeys::Iifname, FIRST).map(MEMBERS).set_mark());
    add(|rule| rule.meta(MetaKeys::Mark, FIRST).equal(&[0; 4]).drop());
    // Even an open port may not impersonate the host or the gateway, or use a MAC address that encodes a member.
    add(|rule| ethernet(rule, ETHERNET_SOURCE, 5, FIRST).equal(&HOST_MAC_PREFIX).drop());
    add(|rule| ethernet(rule, 0, 2, FIRST).equal(&DOOR_PREFIX).drop());
    add(|rule| ethernet(rule, ETHERNET_SOURCE, 2, FIRST).equal(&DOOR_PREFIX).drop());
    if support == FilterSupport::Full {
        // This must come before the rule that accepts open ports, because nothing else identifies their frames.
        add(name_sender);
    }
    add(|rule| rule.meta(MetaKeys::Iifname, FIRST).in_set(OPEN).accept());
    add(|rule| {
        let rule = rule.meta(MetaKeys::Iifname, FIRST);
        ethernet(rule, ETHERNET_SOURCE, 6, SECOND).not_in_set(MACS).drop()
    });
    // A frame that still has a VLAN tag had two. Drop it, because the address checks below cannot see inside.
    add(|rule| of_protocol(rule, libc::ETH_P_8021Q).drop());
    add(|rule| of_protocol(rule, libc::ETH_P_8021AD).drop());
    // On Linux 7.3, `meta protocol` does not show the second tag, so compare the raw bytes too.
    add(|rule| with_tags(rule, CUSTOMER_TAG, CUSTOMER_TAG).drop());
    add(|rule| with_tags(rule, CUSTOMER_TAG, SERVICE_TAG).drop());
    add(|rule| with_tags(rule, SERVICE_TAG, CUSTOMER_TAG).drop());
    add(|rule| with_tags(rule, SERVICE_TAG, SERVICE_TAG).drop());
    add(|rule| drop_spoofed(of_protocol(rule, libc::ETH_P_IP), IPV4_SOURCE, 4, ADDRESSES));
    add(|rule| drop_spoofed(of_protocol(rule, libc::ETH_P_ARP), ARP_SENDER_MAC, 6, MACS));
    add(|rule| drop_spoofed(of_protocol(rule, libc::ETH_P_ARP), ARP_SENDER_ADDRESS, 4, ADDRESSES));
    add(|rule| drop_spoofed6(of_protocol(rule, libc::ETH_P_IPV6), IPV6_SOURCE));
    // Even with a valid source address, these messages could divert another member's traffic.
    add(|rule| neighbour_discovery(rule, ROUTER_ADVERTISEMENT).drop());
    add(|rule| neighbour_discovery(rule, REDIRECT).drop());
    add(|rule| drop_spoofed6(neighbour_discovery(rule, ADVERTISEMENT), NEIGHBOUR_TARGET));
    commit(netlink, batch)
}

/// Tells the gateway who sent the frame, by replacing the destination with the prefix and the mark.
fn name_sender(rule: Rule<'_>) -> Rule<'_> {
    let rule = ethernet(rule, 0, 6, FIRST).equal(&GATEWAY_MAC);
    let rule = rule.immediate(FIRST, &DOOR_PREFIX).overwrite(PayloadBase::LinkLayerHeader, 0, 2);
    rule.meta(MetaKeys::Mark, FIRST).overwrite(PayloadBase::LinkLayerHeader, 2, 4)
}

/// Matches neighbour discovery messages of type `kind`.
fn neighbour_discovery(rule: Rule<'_>, kind: u8) -> Rule<'_> {
    of_protocol(rule, libc::ETH_P_IPV6)
        .payload(PayloadBase::NetworkHeader, IPV6_NEXT, 1, FIRST)
        .equal(&[libc::IPPROTO_ICMPV6 as u8])
        .payload(PayloadBase::NetworkHeader, NEIGHBOUR_TYPE, 1, FIRST)
        .equal(&[kind])
}

/// Drops the packet unless the IPv6 address at `offset` is link-local or allowed for the input interface.
fn drop_spoofed6(rule: Rule<'_>, offset: u32) -> Rule<'_> {
    let rule = rule.payload(PayloadBase::NetworkHeader, offset, 1, FIRST);
    drop_spoofed(rule.compare(CmpOps::Neq, &[LINK_LOCAL6]), offset, 16, ADDRESSES6)
}

fn ethernet(rule: Rule<'_>, offset: u32, bytes: usize, into: u32) -> Rule<'_> {
    rule.payload(PayloadBase::LinkLayerHeader, offset, bytes, into)
}

/// Matches frames with these two VLAN tags. The link-layer header reads as if no tag had been stripped.
fn with_tags(rule: Rule<'_>, outer: [u8; 2], inner: [u8; 2]) -> Rule<'_> {
    let rule = ethernet(rule, OUTER_TAG, 2, FIRST).equal(&outer);
    ethernet(rule, INNER_TAG, 2, FIRST).equal(&inner)
}

/// Matches frames with the ethertype `kind`.
fn of_protocol(rule: Rule<'_>, kind: libc::c_int) -> Rule<'_> {
    // The register holds the ethertype in network byte order.
    let kind = (kind.cast_unsigned() as u16).to_be_bytes();
    rule.meta(MetaKeys::Protocol, FIRST).equal(&kind)
}

/// Drops the packet unless `allowed` pairs the input interface with the address at `offset` in the network header.
fn drop_spoofed(rule: Rule<'_>, offset: u32, bytes: usize, allowed: Set) -> Rule<'_> {
    rule.meta(MetaKeys::Iifname, FIRST)
        .payload(PayloadBase::NetworkHeader, offset, bytes, SECOND)
        .not_in_set(allowed)
        .drop()
}

/// Registers or unregisters a port. All frames from an unregistered tap are dropped.
pub(super) fn change(
    netlink: &mut NetlinkSocket,
    change: PortChange,
    port: Port,
) -> io::Result<()> {
    let mut batch = begin(netlink, 8)?;
    for (set, elements) in elements(port) {
        TABLE.change_elements(&mut batch, change, set.name, &elements);
    }
    commit(netlink, batch)
}

/// The elements that register `port`, grouped by set.
fn elements(port: Port) -> Vec<(Set, Vec<Element>)> {
    let tap = padded(&address::tap_name(port.tap)).to_vec();
    let members = vec![(tap.clone(), port.address.octets().to_vec())];
    if port.open {
        return vec![(MEMBERS, members), (OPEN, vec![(tap, Vec::new())])];
    }
    let key = |rest: &[u8]| ([tap.as_slice(), rest].concat(), Vec::new());
    // Each part of a concatenated key is padded to a multiple of four bytes.
    let mut mac = [0; TYPE_ETHER.bytes];
    mac[..6].copy_from_slice(&port.mac);
    let addresses = [port.address, Ipv4Addr::UNSPECIFIED];
    let addresses = addresses.iter().map(|address| key(&address.octets())).collect();
    let addresses6 = [address::in_ipv6(port.address), Ipv6Addr::UNSPECIFIED];
    let addresses6 = addresses6.iter().map(|address| key(&address.octets())).collect();
    vec![
        (MEMBERS, members),
        (MACS, vec![key(&mac)]),
        (ADDRESSES, addresses),
        (ADDRESSES6, addresses6),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_is_checked_unless_it_is_open() {
        let address = Ipv4Addr::new(10, 213, 77, 10);
        let port = Port { tap: 7, mac: [2, 3, 4, 5, 6, 7], address, open: false };
        let of = |set: Set, port| {
            let found = elements(port).into_iter().find(|(of, _)| of.name == set.name);
            found.map_or_default(|(_, elements)| elements)
        };
        assert_eq!(of(MEMBERS, port), [(padded("fbtap7").to_vec(), vec![10, 213, 77, 10])]);
        let mac = [&padded("fbtap7")[..], &[2, 3, 4, 5, 6, 7, 0, 0]].concat();
        assert_eq!(of(MACS, port), [(mac, vec![])]);
        assert_eq!((of(ADDRESSES, port).len(), of(ADDRESSES6, port).len()), (2, 2));
        assert!(of(OPEN, port).is_empty());
        let open = Port { open: true, ..port };
        assert!(of(MACS, open).is_empty() && !of(OPEN, open).is_empty());
    }
}
