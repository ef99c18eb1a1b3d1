//! Owns [`Egress`], the policy for what guests may reach outside their cluster, as users write it. It must not
//! enforce the policy.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The destinations outside their cluster that members may reach, over TCP, UDP and ping, and by name.
///
/// Under every policy, a guest reaches only those ports of the host's loopback that were
/// [asked for](crate::VmBuilder::host_port). It never reaches 0.0.0.0/8, 127.0.0.0/8, 169.254.0.0/16,
/// 198.19.0.0/16, 224.0.0.0/4, 240.0.0.0/4, `::1`, `fe80::/10`, `fec0::/10` and `ff00::/8`, nor the addresses
/// 100.100.100.200, 168.63.129.16, 192.0.0.192, `fd00:ec2::254`, `fd20:ce::254` and `fd00:c1::a9fe:a9fe`, where some clouds
/// serve the host's secrets; and no name resolves to such an address for it. By default it does reach the
/// host's other addresses and the networks around the host.
///
/// ```
/// use fleetbox::Egress;
/// let mirror = Egress::only(["deb.debian.org", "*.example.org", "192.0.2.0/24", "192.0.2.7:443"]);
/// assert_eq!(mirror.to_string(), "only deb.debian.org *.example.org 192.0.2.0/24 192.0.2.7:443");
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Egress {
    /// Everything that the host reaches, except for the addresses above. This is the default.
    #[default]
    Allow,
    /// Nothing.
    Deny,
    /// Only the listed destinations. Each is a host name, `*.` and a name for all names below it, an address, or a network
    /// in CIDR form; a colon and a number after it limit it to that port, and to TCP and UDP. An IPv6 address with a port
    /// is in brackets: `[2001:db8::1]:443`. `host.fleetbox.internal` is the
    /// host's loopback, of which only the ports that were asked for are reached.
    ///
    /// A name allows the addresses that the host's name servers return for it when the holder asks them. Each address
    /// is allowed for the lifetime of its record, and for at least a minute. A connection that was allowed stays open
    /// afterwards. A public name (one with a dot that is not below `internal`, `local`, `test`, `lan` or the like) does
    /// not allow a private address (RFC 1918, 100.64.0.0/10, `fc00::/7`) unless that address is listed, too. Names that are not
    /// listed do not resolve.
    Only(Vec<String>),
}

impl Egress {
    /// [`Egress::Only`] with these destinations. They are checked when the policy is applied.
    pub fn only<I: IntoIterator<Item: Into<String>>>(destinations: I) -> Self {
        Self::Only(destinations.into_iter().map(Into::into).collect())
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
