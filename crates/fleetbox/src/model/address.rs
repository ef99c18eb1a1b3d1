//! Computes the IP addresses, MAC addresses and interface names in a cluster. Nothing here does I/O.
//!
//! Each cluster has a private network, so all clusters can use the same addresses. The main network is 10.213.77.0/24:
//! the gateway is .1, the host is .2, and the *member* (a VM of the cluster) with index `i` is `10 + i`. Extra networks
//! are numbered from 1, and use the subnets that follow. Every IPv4 address has an IPv6 counterpart ([`in_ipv6`]).

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::base::error::{Error, Result};

/// The first three octets of the main network. It avoids the ranges that homes, offices, Docker (172.17.0.0/16) and
/// libvirt (192.168.122.0/24) use, because guests must be able to reach those networks.
const NETWORK: [u8; 3] = [10, 213, 77];
pub(crate) const PREFIX_LENGTH: u8 = 24;
/// The gateway and name server. Guests reach the outside through it.
pub(crate) const GATEWAY: Ipv4Addr = Ipv4Addr::new(NETWORK[0], NETWORK[1], NETWORK[2], 1);
/// The address from which the host connects to members.
pub(crate) const HOST: Ipv4Addr = Ipv4Addr::new(NETWORK[0], NETWORK[1], NETWORK[2], 2);
/// The maximum number of extra networks in a cluster. Network `n` uses the `n`th subnet after [`NETWORK`].
pub(crate) const EXTRA_NETWORKS_MAX: u8 = 15;
/// The position of the network number within a [`port_number`].
const PORT_NETWORK_SHIFT: u32 = 24;
/// The placeholder address of a NIC that has no IP address.
pub(crate) const UNADDRESSED: Ipv4Addr = Ipv4Addr::BROADCAST;
/// The IPv6 prefix of the main network. It is a unique local prefix (RFC 4193), whose 40 random bits were chosen once
/// for all clusters.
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
/// The first two bytes of every [`door`] address.
pub(crate) const DOOR_PREFIX: [u8; 2] = [0x52, 0x56];
/// The last octet of the first member's address.
const FIRST_MEMBER_OCTET: u8 = 10;
/// The port of a guest's sshd.
pub(crate) const SSH_PORT: u16 = 22;
/// The maximum number of members in a cluster. Their addresses end in 10 to 249.
pub(crate) const MEMBERS_MAX: usize = 240;
/// The domain of the members' names.
pub(crate) const DOMAIN: &str = "fleetbox.internal";
/// The DNS label that selects a member's IPv6 address when it follows the member's name. The plain name resolves only
/// to IPv4, because most programs try IPv6 first, and many services do not listen there.
pub(crate) const IPV6: &str = "ip6";
/// The name of the network that every member is on, which has the gateway.
pub(crate) const MAIN_NETWORK: &str = "main";
/// The size of the largest packet, in bytes, that the host and the gateway send.
pub(crate) const MTU: u32 = 1500;
/// The host's name in guests.
pub(crate) const HOST_NAME: &str = "host.fleetbox.internal";

/// Returns the IPv6 counterpart of a member's or the host's IPv4 address. Both end in the same digits: 10.213.77.10
/// becomes `fdc5:2eca:8db9::10`, and 10.213.78.10 on the first extra network becomes `fdc5:2eca:8db9:1::10`.
pub(crate) const fn in_ipv6(address: Ipv4Addr) -> Ipv6Addr {
    let host = address.octets()[3] as u16;
    // IPv6 addresses are written in hexadecimal, so each decimal digit gets four bits: 249 becomes 0x249.
    let digits = ((host / 100) << 8) | ((host / 10 % 10) << 4) | (host % 10);
    let [a, b, c, _] = NETWORK6;
    Ipv6Addr::new(a, b, c, network_of_address(address) as u16, 0, 0, 0, digits)
}

/// Returns the number of the network that contains `address`, or 0 if it is not in an extra network.
const fn network_of_address(address: Ipv4Addr) -> u8 {
    let number = address.octets()[2].wrapping_sub(NETWORK[2]);
    if number <= EXTRA_NETWORKS_MAX { number } else { 0 }
}

/// Identifies a port of a bridge or switch. The top byte is the network number, and the rest is `sequence`, which
/// counts the ports of all networks.
pub(crate) fn port_number(sequence: u32, network: u8) -> u32 {
    (u32::from(network) << PORT_NETWORK_SHIFT) | sequence
}

/// The number of the network that the port is on.
pub(crate) fn network_of(port: u32) -> u8 {
    (port >> PORT_NETWORK_SHIFT) as u8
}

/// Returns a member's *door*: a MAC address of the gateway that contains the member's IPv4 address.
///
/// On a network built from the host kernel's bridge and taps, the frames of all members reach the gateway through one
/// tap, and a guest can write any source address. The kernel therefore replaces the destination of each frame to the
/// gateway with the door of the port where the frame entered. That tells the gateway which member really sent it, and
/// thus whose policy for outbound traffic applies.
pub(crate) const fn door(member: Ipv4Addr) -> Mac {
    let [a, b, c, d] = member.octets();
    [DOOR_PREFIX[0], DOOR_PREFIX[1], a, b, c, d]
}

/// Whether the MAC address belongs to the host or the gateway, so that no guest may use it.
pub(crate) fn is_reserved_mac(mac: Mac) -> bool {
    mac.starts_with(&HOST_MAC_PREFIX) || mac.starts_with(&DOOR_PREFIX)
}

/// Returns the member that a [`door`] address identifies, or `None` for any other MAC address.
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

/// Returns the source address that the host uses to connect to `guest`.
pub(crate) fn host_address_for(guest: IpAddr) -> IpAddr {
    if guest.is_ipv4() { HOST.into() } else { HOST6.into() }
}

/// Parses a MAC address in its usual form, `52:54:00:0a:d5:0a`.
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

/// Assigns the addresses of the member with this index. They depend on nothing else, so they survive restarts.
pub(crate) fn place(index: usize) -> Result<MemberAddress> {
    let last_octet = match u8::try_from(index) {
        Ok(offset) if index < MEMBERS_MAX => offset.checked_add(FIRST_MEMBER_OCTET),
        _ => None,
    };
    let Some(host) = last_octet else {
        return Err(Error::refused(
            format!("a cluster can have at most {MEMBERS_MAX} members"),
            "remove members, or use several clusters",
        ));
    };
    let [a, b, c] = NETWORK;
    Ok(MemberAddress {
        address: Ipv4Addr::new(a, b, c, host),
        // 52:54:00 is the prefix that QEMU's documentation uses for VMs.
        mac: format!("52:54:00:{a:02x}:{b:02x}:{host:02x}"),
    })
}

/// Assigns the addresses of an extra NIC. `position` counts the member's extra NICs from 1, and makes the MAC address
/// unique. `network` is the number of the NIC's network, and selects the subnet.
pub(crate) fn extra_nic_addresses(member: Ipv4Addr, position: u8, network: u8) -> MemberAddress {
    let [a, b, c, host] = member.octets();
    MemberAddress {
        address: Ipv4Addr::new(a, b, c.wrapping_add(network), host),
        mac: format!("52:54:{position:02x}:{a:02x}:{b:02x}:{host:02x}"),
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

/// Names the interfaces of a relay, which copies a tap's frames in userspace to apply link faults. In order, they are
/// the separate bridge that the tap is moved to, the relay's port on that bridge, and its port on the cluster's bridge.
pub(crate) fn relay_names(number: u32) -> [String; 3] {
    [format!("fbmid{number}"), format!("fbin{number}"), format!("fbout{number}")]
}

/// A subnet through which the host, and only the host, can route to the members of one cluster.
///
/// Unlike [`NETWORK`], it differs between clusters. It is taken from 198.18.0.0/15, which is reserved for tests of
/// network devices (RFC 2544), so no real network uses it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct HostSubnet {
    number: u8,
}

/// Yields all 256 host subnets, starting at number `first` and wrapping around.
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

    /// Translates a member's address in the cluster to its address in this subnet.
    pub(crate) fn of(self, member: Ipv4Addr) -> Ipv4Addr {
        self.address_ending_in(member.octets()[3])
    }

    /// The interface name of the host's end of the link; at most 15 bytes (IFNAMSIZ).
    pub(crate) fn link_name(self) -> String {
        format!("fbhost{}", self.number)
    }

    /// Whether that network and this subnet have any address in common.
    pub(crate) fn overlaps(self, network: Ipv4Addr, prefix_length: u8) -> bool {
        // Two networks overlap if they agree in all bits of the shorter prefix.
        let shorter_prefix = u32::from(prefix_length.min(PREFIX_LENGTH));
        let mask = u32::MAX.checked_shl(32 - shorter_prefix).unwrap_or(0);
        (network.to_bits() ^ self.network().to_bits()) & mask == 0
    }
}

/// Whether the address is inside the cluster, on its main network or an extra one.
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

/// Rejects a listening address outside the host's loopback interface, unless the user has published the port.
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
