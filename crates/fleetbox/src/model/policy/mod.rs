//! Owns whether a guest may reach something outside its cluster: what a policy says about an address, a name and a
//! port. It must not do any I/O; `names` remembers the addresses of names, and `special` has what no policy allows.

use std::collections::{BTreeSet, HashMap};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::str::FromStr;

use ipnet::IpNet;
use tokio::sync::watch;

use super::special::{
    effective_address, has_reachable_address, is_always_blocked, is_private, is_public, may_be_told,
};
use crate::base::error::{Error, Result};
use crate::model::address;
use crate::model::egress::Egress;

/// The destinations that each member may reach, as they change over time.
pub(crate) type Rules = watch::Receiver<RuleSet>;

/// The destinations outside the cluster that each member may reach. A member that is not in the set reaches nothing.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct RuleSet {
    pub members: HashMap<Ipv4Addr, Reach>,
}

/// The destinations that one member may reach.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Reach {
    pub egress: CheckedEgress,
    /// The ports of the host's loopback that the member may reach.
    pub host_ports: Vec<u16>,
    /// If the caller is on another host: the ports of this one that stand in for those.
    pub lent_ports: Option<Vec<(u16, u16)>>,
}

/// An egress policy whose destinations are parsed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) enum CheckedEgress {
    #[default]
    Allow,
    Deny,
    Only(Vec<Destination>),
}

/// A destination outside: a name, all names below one, or a network; at one port or at all ports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Destination {
    host: DestinationHost,
    port: Option<u16>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum DestinationHost {
    Name(String),
    SubdomainsOf(String),
    Network(IpNet),
}

impl RuleSet {
    /// Whether the member may connect there. `names` are the names that resolve to the address for the member.
    pub(crate) fn allow(&self, member: Ipv4Addr, to: SocketAddr, names: &BTreeSet<String>) -> bool {
        self.members.get(&member).is_some_and(|reach| reach.allow(to, names))
    }

    /// Where a member's connection leads. Nothing listens at port 0.
    pub(crate) fn target(&self, member: Ipv4Addr, mut to: SocketAddr) -> SocketAddr {
        if let Some(lent) = self.of(member).and_then(|reach| reach.lent_ports.as_ref())
            && address::is_gateway(to.ip())
        {
            to.set_port(
                lent.iter()
                    .find(|(port, _)| *port == to.port())
                    .map_or(0, |(_, stand_in)| *stand_in),
            );
        }
        to
    }

    /// The names that the member's policy allows at that port.
    pub(crate) fn names_for(&self, member: Ipv4Addr, port: u16) -> Vec<String> {
        match self.members.get(&member).map(|reach| &reach.egress) {
            Some(CheckedEgress::Only(allowed)) => allowed
                .iter()
                .filter_map(|destination| destination.exact_name_for_port(port))
                .collect(),
            _ => Vec::new(),
        }
    }

    pub(crate) fn of(&self, member: Ipv4Addr) -> Option<&Reach> {
        self.members.get(&member)
    }
}

impl Reach {
    fn allow(&self, to: SocketAddr, names: &BTreeSet<String>) -> bool {
        let to = SocketAddr::new(effective_address(to.ip()), to.port());
        if address::is_gateway(to.ip()) {
            if !self.host_ports.contains(&to.port()) {
                return false;
            }
        } else if is_always_blocked(to.ip()) || address::is_ours(to.ip()) {
            // Members reach one another without the gateway.
            return false;
        }
        match &self.egress {
            CheckedEgress::Allow => true,
            CheckedEgress::Deny => false,
            CheckedEgress::Only(allowed) => {
                allowed.iter().any(|destination| destination.includes(to, names))
            }
        }
    }

    /// Whether the member may resolve the name.
    pub(crate) fn allow_name(&self, name: &str) -> bool {
        match &self.egress {
            CheckedEgress::Allow => true,
            CheckedEgress::Deny => false,
            CheckedEgress::Only(allowed) => {
                allowed.iter().any(|destination| destination.includes_name(name))
            }
        }
    }

    /// Whether the policy is a list of destinations, so that the addresses of names must be checked and remembered.
    pub(crate) fn is_limited(&self) -> bool {
        matches!(self.egress, CheckedEgress::Only(_))
    }

    /// Whether the name may resolve to the address. A public name may not resolve to a private address unless that
    /// address is listed itself: otherwise the name's owner could let guests into the networks around the host.
    pub(crate) fn may_lead(&self, name: &str, to: IpAddr) -> bool {
        let listed =
            |allowed: &[Destination]| allowed.iter().any(|place| place.includes_address(to));
        may_be_told(to)
            && match &self.egress {
                CheckedEgress::Allow => true,
                CheckedEgress::Deny => false,
                CheckedEgress::Only(allowed) => {
                    !is_public(name) || !is_private(to) || listed(allowed)
                }
            }
    }
}

impl CheckedEgress {
    /// Whether a guest that was given this port of the host reaches it.
    pub(crate) fn allows_host_port(&self, port: u16) -> bool {
        let reach = Reach { egress: self.clone(), host_ports: vec![port], lent_ports: None };
        reach.allow((address::GATEWAY, port).into(), &[format!("host.{}", address::DOMAIN)].into())
    }
}

impl TryFrom<&Egress> for CheckedEgress {
    type Error = Error;

    /// Fails if the policy lists no destinations or an invalid one.
    fn try_from(policy: &Egress) -> Result<Self> {
        match policy {
            Egress::Allow => Ok(Self::Allow),
            Egress::Deny => Ok(Self::Deny),
            Egress::Only(allowed) if allowed.is_empty() => Err(Error::refused(
                "the egress policy lists no destinations",
                "list at least one destination, or deny everything",
            )),
            Egress::Only(allowed) => {
                let allowed = allowed.iter().map(|destination| destination.parse());
                allowed.collect::<Result<_>>().map(Self::Only)
            }
        }
    }
}

impl Destination {
    fn includes(&self, to: SocketAddr, names: &BTreeSet<String>) -> bool {
        self.includes_port(to.port())
            && (self.includes_address(to.ip()) || names.iter().any(|name| self.includes_name(name)))
    }

    fn includes_port(&self, port: u16) -> bool {
        self.port.is_none_or(|own| own == port)
    }

    fn includes_address(&self, address: IpAddr) -> bool {
        match &self.host {
            DestinationHost::Network(network) => network.contains(&effective_address(address)),
            DestinationHost::Name(_) | DestinationHost::SubdomainsOf(_) => false,
        }
    }

    fn includes_name(&self, name: &str) -> bool {
        match &self.host {
            DestinationHost::Name(own) => own == name,
            DestinationHost::SubdomainsOf(parent) => {
                name.strip_suffix(parent.as_str()).is_some_and(|rest| rest.ends_with('.'))
            }
            DestinationHost::Network(_) => false,
        }
    }

    /// The destination's name, if it is a single name and includes that port.
    fn exact_name_for_port(&self, port: u16) -> Option<String> {
        match &self.host {
            DestinationHost::Name(name) if self.includes_port(port) => Some(name.clone()),
            _ => None,
        }
    }
}

impl FromStr for Destination {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let refused = |why: &str| {
            Error::refused(
                format!("\"{}\" is not a valid destination: {why}", text.escape_debug()),
                "use a host name (example.org), a wildcard (*.example.org), an address or a network (10.0.0.0/8, \
                 2001:db8::/32), optionally with a port (example.org:443, [2001:db8::1]:443)",
            )
        };
        let (place, port) = match text.rsplit_once(':') {
            // Only an IPv6 address has more than one colon, and a port comes after its brackets.
            Some((rest, _)) if rest.contains(':') && !rest.ends_with(']') => (text, None),
            Some((place, port)) => match port.parse::<u16>() {
                Ok(port) if port > 0 => (place, Some(port)),
                _ => return Err(refused("the port must be from 1 to 65535")),
            },
            None => (text, None),
        };
        let place =
            place.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(place);
        if place.contains(['/', ':']) {
            let whole = || place.parse::<IpAddr>().map(IpNet::from).ok();
            let Some(network) = place.parse().ok().or_else(whole) else {
                return Err(refused("it is neither an address nor a network"));
            };
            if network.trunc() != network {
                return Err(refused("the address has bits outside its prefix"));
            }
            return network_destination(text, network, port);
        }
        if let Ok(address) = place.parse::<IpAddr>() {
            return network_destination(text, address.into(), port);
        }
        let lower = place.trim_end_matches('.').to_ascii_lowercase();
        let (name, below) = match lower.strip_prefix("*.") {
            Some(parent) => (parent, true),
            None => (lower.as_str(), false),
        };
        if !is_host_name(name) {
            return Err(refused("it is not a host name"));
        }
        let place = if below {
            DestinationHost::SubdomainsOf(name.to_owned())
        } else {
            DestinationHost::Name(name.to_owned())
        };
        Ok(Self { host: place, port })
    }
}

/// A network as a destination. A network of which guests reach nothing is an error.
fn network_destination(text: &str, network: IpNet, port: Option<u16>) -> Result<Destination> {
    if !has_reachable_address(&network) {
        return Err(Error::refused(
            format!("\"{text}\" cannot be allowed: these addresses are always blocked for guests"),
            "for a service on the host's loopback, set `host_port` and allow host.fleetbox.internal",
        ));
    }
    Ok(Destination { host: DestinationHost::Network(network), port })
}

/// Whether the name is a host name (RFC 1123), also with the underscores of service names. A last label that is a number
/// would be a mistyped address, or one in disguise: the C library reads `169.254.169.0xfe` as an address (inet(3)).
pub(crate) fn is_host_name(name: &str) -> bool {
    let label = |label: &str| {
        !label.is_empty()
            && label.len() <= 63
            && label.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'_')
            && !label.starts_with('-')
            && !label.ends_with('-')
    };
    let is_number = |label: &str| match label.as_bytes() {
        [b'0', b'x' | b'X', digits @ ..] => digits.iter().all(u8::is_ascii_hexdigit),
        digits => digits.iter().all(u8::is_ascii_digit),
    };
    name.len() <= 253
        && name.split('.').all(label)
        && !name.rsplit('.').next().is_some_and(is_number)
}

#[cfg(test)]
mod tests;
