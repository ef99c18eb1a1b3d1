//! Classifies addresses and names outside a cluster, independently of any egress policy.
//!
//! - *Blocked* addresses are unreachable under every policy, because they lead to the host itself or to its secrets.
//! - *Private* addresses are reachable, but listing a *public* name in a policy does not grant access to them.
//!   Otherwise the name's owner could point it at the networks around the host.
//!
//! An IPv6 address can embed an IPv4 address, so each check of a guest's destination starts with [`effective_address`].

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::{IpNet, Ipv4Net, Ipv6Net};

use crate::model::address;

/// The IPv4 networks that no guest may reach, whatever its policy allows.
const BLOCKED_V4: [Ipv4Net; 9] = [
    // "This host" (RFC 1122), and its loopback interface.
    ipv4_net([0, 0, 0, 0], 8),
    ipv4_net([127, 0, 0, 0], 8),
    // Link-local addresses, where most clouds serve an instance's secrets.
    ipv4_net([169, 254, 0, 0], 16),
    // The subnets that fleetbox uses between the host and its clusters.
    ipv4_net([198, 19, 0, 0], 16),
    // Multicast, reserved and broadcast addresses.
    ipv4_net([224, 0, 0, 0], 4),
    ipv4_net([240, 0, 0, 0], 4),
    // Some clouds serve their secrets at a single address elsewhere.
    // Azure: learn.microsoft.com/azure/virtual-network/what-is-ip-address-168-63-129-16
    ipv4_net([168, 63, 129, 16], 32),
    // Alibaba Cloud: www.alibabacloud.com/help/en/ecs/user-guide/view-instance-metadata
    ipv4_net([100, 100, 100, 200], 32),
    // Oracle: docs.oracle.com/en/cloud/cloud-at-customer/occ-get-started/retrieve-predefined-instance-metadata.html
    ipv4_net([192, 0, 0, 192], 32),
];
/// The IPv6 networks that no guest may reach: the unspecified and loopback addresses, link-local, site-local and
/// multicast addresses, and the addresses where clouds serve an instance's secrets.
const BLOCKED_V6: [Ipv6Net; 8] = [
    ipv6_net([0; 8], 128),
    ipv6_net([0, 0, 0, 0, 0, 0, 0, 1], 128),
    ipv6_net([0xfe80, 0, 0, 0, 0, 0, 0, 0], 10),
    ipv6_net([0xfec0, 0, 0, 0, 0, 0, 0, 0], 10),
    ipv6_net([0xff00, 0, 0, 0, 0, 0, 0, 0], 8),
    // Amazon: docs.aws.amazon.com/AWSEC2/latest/UserGuide/instancedata-data-retrieval.html
    ipv6_net([0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254], 128),
    // Google: cloud.google.com/compute/docs/metadata/querying-metadata
    ipv6_net([0xfd20, 0xce, 0, 0, 0, 0, 0, 0x254], 128),
    // Oracle: docs.oracle.com/iaas/Content/Compute/Tasks/gettingmetadata.htm
    ipv6_net([0xfd00, 0xc1, 0, 0, 0, 0, 0xa9fe, 0xa9fe], 128),
];
/// Networks that a public name may not resolve to (RFC 1918, RFC 6598, RFC 4193).
const PRIVATE_V4: [Ipv4Net; 4] = [
    ipv4_net([10, 0, 0, 0], 8),
    ipv4_net([100, 64, 0, 0], 10),
    ipv4_net([172, 16, 0, 0], 12),
    ipv4_net([192, 168, 0, 0], 16),
];
const PRIVATE_V6: Ipv6Net = ipv6_net([0xfc00, 0, 0, 0, 0, 0, 0, 0], 7);
/// A NAT64 translator forwards such an address to the IPv4 address in its last four bytes (RFC 6052).
const NAT64_PREFIX: Ipv6Net = ipv6_net([0x64, 0xff9b, 0, 0, 0, 0, 0, 0], 96);
/// Domains that are not public (RFC 2606, RFC 6761, RFC 6762, RFC 8375, and `.internal`), or that many networks use
/// privately.
const PRIVATE_DOMAINS: [&str; 10] = [
    "internal",
    "local",
    "localhost",
    "test",
    "home.arpa",
    "home",
    "lan",
    "corp",
    "intranet",
    "private",
];

const fn ipv4_net(octets: [u8; 4], prefix_length: u8) -> Ipv4Net {
    Ipv4Net::new_assert(Ipv4Addr::from_octets(octets), prefix_length)
}

const fn ipv6_net(segments: [u16; 8], prefix_length: u8) -> Ipv6Net {
    Ipv6Net::new_assert(Ipv6Addr::from_segments(segments), prefix_length)
}

/// Returns the address that a connection to `address` finally reaches.
///
/// IPv4-mapped and NAT64 addresses only wrap an IPv4 address. Without unwrapping them, a guest could reach a blocked
/// address by writing it as `::ffff:127.0.0.1`.
pub(crate) fn effective_address(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(ipv6) if NAT64_PREFIX.contains(&ipv6) => {
            let [.., a, b, c, d] = ipv6.octets();
            Ipv4Addr::new(a, b, c, d).into()
        }
        address => address,
    }
}

/// Whether no guest may ever reach the address.
pub(crate) fn is_always_blocked(address: IpAddr) -> bool {
    match effective_address(address) {
        IpAddr::V4(address) => BLOCKED_V4.iter().any(|blocked| blocked.contains(&address)),
        IpAddr::V6(address) => BLOCKED_V6.iter().any(|blocked| blocked.contains(&address)),
    }
}

/// Whether the network extends beyond the blocked networks, so that a policy could allow some of it.
pub(crate) fn has_reachable_address(network: &IpNet) -> bool {
    match network {
        IpNet::V4(network) => !BLOCKED_V4.iter().any(|blocked| blocked.contains(network)),
        IpNet::V6(network) => !BLOCKED_V6.iter().any(|blocked| blocked.contains(network)),
    }
}

pub(crate) fn is_private(address: IpAddr) -> bool {
    match effective_address(address) {
        IpAddr::V4(address) => PRIVATE_V4.iter().any(|private| private.contains(&address)),
        IpAddr::V6(address) => PRIVATE_V6.contains(&address),
    }
}

/// Whether an address from the host's name servers may appear in a DNS answer to a guest. It must be neither blocked
/// nor inside the cluster.
pub(crate) fn is_allowed_in_dns_answer(address: IpAddr) -> bool {
    !is_always_blocked(address) && !address::is_ours(effective_address(address))
}

/// Whether the name belongs to the public domain name system.
pub(crate) fn is_public(name: &str) -> bool {
    let is_in_domain = |domain: &str| {
        name.strip_suffix(domain).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
    };
    // A name without a dot, such as `db`, only has a meaning on a local network.
    name.contains('.') && !PRIVATE_DOMAINS.into_iter().any(is_in_domain)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_in_ipv6_hides_none_that_may_not_be_told() {
        for hidden in [
            "::",
            "::1",
            "fe80::1",
            "ff02::1",
            "fd00:ec2::254",
            "::ffff:127.0.0.1",
            "::ffff:169.254.169.254",
            "64:ff9b::169.254.169.254",
            "64:ff9b::10.213.77.10",
            "fdc5:2eca:8db9::10",
        ] {
            assert!(!is_allowed_in_dns_answer(hidden.parse().unwrap()), "{hidden}");
        }
        for open in ["2001:db8::1", "fd00::1", "::ffff:192.0.2.1"] {
            assert!(is_allowed_in_dns_answer(open.parse().unwrap()), "{open}");
        }
        assert!(
            is_private("fd00::1".parse().unwrap())
                && is_private("::ffff:10.0.0.1".parse().unwrap())
        );
    }
}
