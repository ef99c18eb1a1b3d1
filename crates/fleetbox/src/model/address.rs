//! Owns the arithmetic of addresses: which address, MAC and interface name the member with a given index has. It
//! must not do any I/O. Every cluster has a network of its own, so all use the same plan.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::base::error::{Error, Result};

/// This network avoids the ranges that homes, offices, Docker (172.17.0.0/16) and libvirt (192.168.122.0/24) use,
/// because guests must reach those.
const NETWORK: [u8; 3] = [10, 213, 77];
pub(crate) const PREFIX_LENGTH: u8 = 24;
/// The gateway and name server. Guests reach the outside through it.
pub(crate) const GATEWAY: Ipv4Addr = Ipv4Addr::new(NETWORK[0], NETWORK[1], NETWORK[2], 1);
/// The address from which the host connects to members.
pub(crate) const HOST: Ipv4Addr = Ipv4Addr::new(NETWORK[0], NETWORK[1], NETWORK[2], 2);
/// The highest number of a cluster's further networks. Network `n` has the subnet `n` after [`NETWORK`].
pub(crate) const EXTRA_NETWORKS_MAX: u8 = 15;
/// In the number of a port, the number of its network comes from this bit on.
const PORT_NETWORK_SHIFT: u32 = 24;
/// What stands for the address of a NIC that has none.
pub(crate) const UNADDRESSED: Ipv4Addr = Ipv4Addr::BROADCAST;
/// A unique local network (RFC 4193), whose 40 random bits were drawn once for all clusters.
const NETWORK6: [u16; 4] = [0xfdc5, 0x2eca, 0x8db9, 0];
pub(crate) const PREFIX_LENGTH6: u8 = 64;
pub(crate) const GATEWAY6: Ipv6Addr = in_ipv6(GATEWAY);
pub(crate) const HOST6: Ipv6Addr = in_ipv6(HOST);

pub(crate) type Mac = [u8; 6];

/// The MAC addresses of the gateway and of the interface from which the host connects to members.
pub(crate) const GATEWAY_MAC: Mac = [0x52, 0x54, 0x00, 0xfb, 0x00, 0x01];
pub(crate) const HOST_MAC: Mac = [0x52, 0x54, 0x00, 0xfb, 0x00, 0x02];
/// The prefix of [`GATEWAY_MAC`] and [`HOST_MAC`]. No guest may send from such an address.
pub(crate) const HOST_MAC_PREFIX: [u8; 5] = [0x52, 0x54, 0x00, 0xfb, 0x00];
/// The first bytes of the MAC addresses that name a member to the gateway.
pub(crate) const DOOR_PREFIX: [u8; 2] = [0x52, 0x56];
/// The last byte of the first member's address.
const FIRST_MEMBER_OCTET: u8 = 10;
/// The port of a guest's sshd.
pub(crate) const SSH_PORT: u16 = 22;
/// The most members of a cluster: the last byte of an address is 10 to 249.
pub(crate) const MEMBERS_MAX: usize = 240;
/// The domain of the members' names.
pub(crate) const DOMAIN: &str = "fleetbox.internal";
/// The label after a member's name that gives its IPv6 address. The name alone has only an IPv4 address: most programs
/// ask for IPv6 first, and many services do not listen there.
pub(crate) const IPV6: &str = "ip6";
/// The name of the network that every member is on, which has the gateway.
pub(crate) const MAIN_NETWORK: &str = "main";
/// The size of the largest packet, in bytes, that the host and the gateway send.
pub(crate) const MTU: u32 = 1500;
/// The host's name in guests.
pub(crate) const HOST_NAME: &str = "host.fleetbox.internal";

/// The IPv6 address of the member or host with that IPv4 address. It ends in the same digits: 10.213.77.10 belongs to
/// `fdc5:2eca:8db9::10`, and 10.213.78.10 on the first further network to `fdc5:2eca:8db9:1::10`.
pub(crate) const fn in_ipv6(address: Ipv4Addr) -> Ipv6Addr {
    let host = address.octets()[3] as u16;
    let digits = ((host / 100) << 8) | ((host / 10 % 10) << 4) | (host % 10);
    let [a, b, c, _] = NETWORK6;
    Ipv6Addr::new(a, b, c, network_of_address(address) as u16, 0, 0, 0, digits)
}

/// The number of the cluster's network that has this address; 0 for the first one and for other addresses.
const fn network_of_address(address: Ipv4Addr) -> u8 {
    let number = address.octets()[2].wrapping_sub(NETWORK[2]);
    if number <= EXTRA_NETWORKS_MAX { number } else { 0 }
}

/// The port with that count among all ports, on the network with that number.
pub(crate) fn port_number(count: u32, network: u8) -> u32 {
    (u32::from(network) << PORT_NETWORK_SHIFT) | count
}

/// The number of the network that the port is on.
pub(crate) fn network_of(port: u32) -> u8 {
    (port >> PORT_NETWORK_SHIFT) as u8
}

/// The MAC address by which frames of this member reach the gateway of a network of the kernel. The kernel writes it
/// into frames to the gateway, which so knows the member at whose port a frame came in, whatever the guest wrote.
pub(crate) const fn door(member: Ipv4Addr) -> Mac {
    let [a, b, c, d] = member.octets();
    [DOOR_PREFIX[0], DOOR_PREFIX[1], a, b, c, d]
}

/// The member whose [`door`] this is.
pub(crate) fn behind_door(mac: Mac) -> Option<Ipv4Addr> {
    let [first, second, a, b, c, d] = mac;
    ([first, second] == DOOR_PREFIX).then(|| Ipv4Addr::new(a, b, c, d))
}

/// Whether the address is one of the gateway's own.
pub(crate) fn is_gateway(address: IpAddr) -> bool {
    address == GATEWAY || address == GATEWAY6
}

/// Whether the address belongs to the gateway or to the host.
pub(crate) fn is_host_side(address: IpAddr) -> bool {
    is_gateway(address) || address == HOST || address == HOST6
}

/// The address from which the host connects to that address of a guest.
pub(crate) fn host_for(guest: IpAddr) -> IpAddr {
    if guest.is_ipv4() { HOST.into() } else { HOST6.into() }
}

/// Reads a MAC address in its usual form, `52:54:00:0a:d5:0a`.
pub(crate) fn mac(text: &str) -> Option<Mac> {
    let mut mac = Mac::default();
    let mut bytes = text.split(':').map(|byte| u8::from_str_radix(byte, 16));
    for slot in &mut mac {
        *slot = bytes.next()?.ok()?;
    }
    bytes.next().is_none().then_some(mac)
}

/// The addresses of one member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct MemberAddress {
    pub address: Ipv4Addr,
    pub mac: String,
}

/// The addresses of the member `index`. They are the same at every start.
pub(crate) fn place(index: usize) -> Result<MemberAddress> {
    let Some(host) = u8::try_from(index)
        .ok()
        .filter(|i| usize::from(*i) < MEMBERS_MAX)
        .and_then(|i| i.checked_add(FIRST_MEMBER_OCTET))
    else {
        return Err(Error::refused(
            format!("a cluster can have at most {MEMBERS_MAX} members"),
            "remove members, or use several clusters",
        ));
    };
    let [a, b, c] = NETWORK;
    Ok(MemberAddress {
        address: Ipv4Addr::new(a, b, c, host),
        // 52:54:00 is the prefix QEMU's documentation gives to virtual machines.
        mac: format!("52:54:00:{a:02x}:{b:02x}:{host:02x}"),
    })
}

/// The addresses of a member's extra NIC: its place among them, from 1 on, and its network's number.
pub(crate) fn extra_nic_addresses(member: Ipv4Addr, place: u8, network: u8) -> MemberAddress {
    let [a, b, c, host] = member.octets();
    MemberAddress {
        address: Ipv4Addr::new(a, b, c.wrapping_add(network), host),
        mac: format!("52:54:{place:02x}:{a:02x}:{b:02x}:{host:02x}"),
    }
}

/// The name of the bridge for the network with this number.
pub(crate) fn bridge_name(network: u8) -> String {
    format!("br{network}")
}

/// The name of the tap with this number; at most 15 bytes (IFNAMSIZ).
pub(crate) fn tap_name(number: u32) -> String {
    format!("fbtap{number}")
}

/// The interfaces of a relay for the tap with this number: the separate bridge that the tap is moved to, the relay's
/// own port on that bridge, and the relay's port on the cluster's bridge.
pub(crate) fn relay_names(number: u32) -> [String; 3] {
    [format!("fbmid{number}"), format!("fbin{number}"), format!("fbout{number}")]
}

/// The subnet through which only the host reaches the members of one cluster. Unlike [`NETWORK`] it differs between
/// clusters. It is taken from 198.18.0.0/15, which is reserved for tests of network devices (RFC 2544), so no real
/// network uses it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct HostSubnet {
    number: u8,
}

/// All host subnets, beginning with number `first`.
pub(crate) fn host_subnets(first: u8) -> impl Iterator<Item = HostSubnet> {
    (0..=u8::MAX).map(move |step| HostSubnet { number: first.wrapping_add(step) })
}

impl HostSubnet {
    fn address_ending_in(self, host: u8) -> Ipv4Addr {
        Ipv4Addr::new(198, 19, self.number, host)
    }

    pub(crate) fn network(self) -> Ipv4Addr {
        self.address_ending_in(0)
    }

    /// The host's own address in this subnet.
    pub(crate) fn host(self) -> Ipv4Addr {
        self.address_ending_in(1)
    }

    /// The address in this subnet of the member that has the address `member` in the cluster.
    pub(crate) fn of(self, member: Ipv4Addr) -> Ipv4Addr {
        self.address_ending_in(member.octets()[3])
    }

    /// The interface name of the host's end of the link; at most 15 bytes (IFNAMSIZ).
    pub(crate) fn link_name(self) -> String {
        format!("fbhost{}", self.number)
    }

    /// Whether that network and this subnet have any address in common.
    pub(crate) fn overlaps(self, network: Ipv4Addr, prefix_length: u8) -> bool {
        let length = u32::from(prefix_length.min(PREFIX_LENGTH));
        let mask = u32::MAX.checked_shl(32 - length).unwrap_or(0);
        (network.to_bits() ^ self.network().to_bits()) & mask == 0
    }
}

/// Whether the address is in a subnet of the cluster's networks.
pub(crate) fn is_ours(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => {
            let [a, b, c, _] = address.octets();
            [a, b] == NETWORK[..2] && c.wrapping_sub(NETWORK[2]) <= EXTRA_NETWORKS_MAX
        }
        IpAddr::V6(address) => address.segments()[..3] == NETWORK6[..3],
    }
}

/// The first and last address of the cluster's own subnet, for address translation.
pub(crate) fn cluster_subnet() -> [Ipv4Addr; 2] {
    let [a, b, c] = NETWORK;
    [Ipv4Addr::new(a, b, c, 0), Ipv4Addr::new(a, b, c, u8::MAX)]
}

/// Only a published port may listen beyond the loopback.
pub(crate) fn check_listen_address(listen: std::net::SocketAddr, published: bool) -> Result<()> {
    if published || listen.ip().is_loopback() {
        return Ok(());
    }
    let hint = "use 127.0.0.1, or publish the port to expose it to anyone who can reach this host";
    Err(Error::refused(format!("{listen} is not a loopback address"), hint))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashSet;

    #[test]
    fn subnets_for_the_host_are_all_there_are_and_see_what_they_overlap() {
        let all: HashSet<_> = host_subnets(200).map(HostSubnet::network).collect();
        assert_eq!(all.len(), 256);
        let subnet = host_subnets(7).next().unwrap();
        assert_eq!(subnet.link_name(), "fbhost7");
        assert_eq!(subnet.of(place(0).unwrap().address), Ipv4Addr::new(198, 19, 7, 10));
        for (network, length, overlaps) in [
            ([198, 19, 7, 0], 24, true),
            ([198, 19, 7, 200], 32, true),
            ([198, 18, 0, 0], 15, true),
            ([0, 0, 0, 0], 0, true),
            ([198, 19, 8, 0], 24, false),
            ([198, 19, 6, 255], 32, false),
            ([10, 0, 0, 0], 8, false),
        ] {
            assert_eq!(subnet.overlaps(network.into(), length), overlaps, "{network:?}/{length}");
        }
    }

    #[test]
    fn an_address_ends_in_the_same_digits_in_both_protocols() {
        for (host, six) in [(10, "::10"), (99, "::99"), (249, "::249"), (1, "::1")] {
            let address = in_ipv6(Ipv4Addr::new(10, 213, 77, host));
            assert_eq!(address.to_string(), format!("fdc5:2eca:8db9{six}"));
            assert!(is_ours(address.into()));
        }
        let further = Ipv4Addr::new(10, 213, 79, 10);
        assert_eq!(in_ipv6(further).to_string(), "fdc5:2eca:8db9:2::10");
        assert!(is_ours(further.into()) && !is_ours(Ipv4Addr::new(10, 213, 93, 1).into()));
        assert_eq!(network_of(port_number(70_000, EXTRA_NETWORKS_MAX)), EXTRA_NETWORKS_MAX);
        assert!(
            tap_name(port_number((1 << PORT_NETWORK_SHIFT) - 1, EXTRA_NETWORKS_MAX)).len() < 16
        );
        let all: HashSet<_> = (0..=255).map(|n| in_ipv6(Ipv4Addr::new(0, 0, 0, n))).collect();
        assert_eq!(all.len(), 256);
        assert_eq!(behind_door(door(GATEWAY)), Some(GATEWAY));
        assert_eq!(behind_door(GATEWAY_MAC), None);
    }

    #[test]
    fn a_mac_is_read_or_refused() {
        assert_eq!(mac("52:54:00:0a:ff:01"), Some([0x52, 0x54, 0, 0x0a, 0xff, 1]));
        assert_eq!((mac("52:54"), mac("52:54:00:0a:ff:01:02")), (None, None));
    }

    #[test]
    fn places_are_distinct_and_inside_the_subnet() {
        let places: Vec<MemberAddress> = (0..MEMBERS_MAX).map(|i| place(i).unwrap()).collect();
        let addresses: HashSet<_> = places.iter().map(|p| p.address).collect();
        let macs: HashSet<_> = places.iter().map(|p| p.mac.clone()).collect();
        assert_eq!((addresses.len(), macs.len()), (MEMBERS_MAX, MEMBERS_MAX));
        assert!(addresses.iter().all(|a| a.octets()[..3] == NETWORK && *a != GATEWAY));
        assert!(place(MEMBERS_MAX).is_err());
        assert!(place(usize::MAX).is_err());
    }
}
