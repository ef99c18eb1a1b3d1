//! Defines [`Egress`], the policy for a guest's outbound traffic, in the form that users write it.
//!
//! Destinations are still plain strings here. `policy` parses and evaluates them, and the holder (the process that runs
//! a cluster's VMs) enforces the result.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::address::HOST_NAME;

/// The policy for outbound traffic: which destinations outside the cluster a guest can reach. It covers TCP, UDP, ping
/// and name resolution.
///
/// ```
/// use fleetbox::Egress;
/// let mirror = Egress::only(["deb.debian.org", "*.example.org", "192.0.2.0/24", "192.0.2.7:443"]);
/// assert_eq!(mirror.to_string(), "only deb.debian.org *.example.org 192.0.2.0/24 192.0.2.7:443");
/// ```
///
/// Under every policy, a guest can reach only the host loopback ports that you [expose](crate::VmBuilder::host_port).
/// By default, it can reach the host's other addresses and the networks that the host is connected to.
///
/// The following addresses are always blocked, and names never resolve to them in a guest:
///
/// - 0.0.0.0/8, 127.0.0.0/8, 169.254.0.0/16, 198.19.0.0/16, 224.0.0.0/4 and 240.0.0.0/4;
/// - `::1`, `fe80::/10`, `fec0::/10` and `ff00::/8`;
/// - 100.100.100.200, 168.63.129.16, 192.0.0.192, `fd00:ec2::254`, `fd20:ce::254` and `fd00:c1::a9fe:a9fe`, where some
///   cloud providers serve the host's secrets.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Egress {
    /// Allows everything that the host can reach, except the addresses that are always blocked. This is the default.
    #[default]
    Allow,
    /// Blocks all outbound traffic.
    Deny,
    /// Allows only the listed destinations.
    ///
    /// Each entry is a host name, a wildcard such as `*.example.org`, an IP address, or a network in CIDR notation.
    /// Append `:PORT` to restrict an entry to TCP and UDP on that port. An IPv6 address with a port needs brackets:
    /// `[2001:db8::1]:443`. `host.fleetbox.internal` refers to the host's loopback interface, where only exposed ports
    /// are reachable.
    ///
    /// Listing a name allows the addresses that the holder gets for it from the host's name servers. Each address is
    /// allowed for the TTL of its DNS record, but for at least a minute, and established connections stay open after
    /// that. Unlisted names do not resolve.
    ///
    /// A public name does not grant access to a private address (RFC 1918, 100.64.0.0/10, `fc00::/7`) unless that
    /// address is also listed. A name is public if it contains a dot and is not under `internal`, `local`, `test`,
    /// `lan` or a similar domain.
    Only(Vec<String>),
}

impl Egress {
    /// Creates an [`Egress::Only`] policy. The destinations are validated when the policy is applied.
    pub fn only<I: IntoIterator<Item: Into<String>>>(destinations: I) -> Self {
        Self::Only(destinations.into_iter().map(Into::into).collect())
    }

    /// Blocks everything except these ports of the host's loopback interface.
    pub(crate) fn only_host_ports(ports: &[u16]) -> Self {
        Self::list_or_deny(ports.iter().map(|port| format!("{HOST_NAME}:{port}")).collect())
    }

    /// Returns this policy without its `host.fleetbox.internal:PORT` entries. A test's listener gets a different port
    /// in each run, so these entries are left out when deciding whether a cached snapshot can be reused.
    pub(crate) fn without_host_ports(&self) -> Self {
        let Self::Only(destinations) = self else { return self.clone() };
        let prefix = format!("{HOST_NAME}:");
        let others = destinations.iter().filter(|destination| !destination.starts_with(&prefix));
        Self::list_or_deny(others.cloned().collect())
    }

    /// An empty [`Egress::Only`] is invalid, so an empty list becomes [`Egress::Deny`].
    fn list_or_deny(destinations: Vec<String>) -> Self {
        if destinations.is_empty() { Self::Deny } else { Self::Only(destinations) }
    }
}

impl fmt::Display for Egress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Allow => f.write_str("allow"),
            Self::Deny => f.write_str("deny"),
            Self::Only(destinations) => write!(f, "only {}", destinations.join(" ")),
        }
    }
}
