//! Decides whether the egress policy of a *member*, a VM in a cluster, allows a connection or a DNS query. Nothing here
//! does I/O.
//!
//! A user's [`Egress`] policy is parsed into a [`CheckedEgress`]. Together with the host ports that are exposed to a
//! member, it forms the member's [`MemberEgressRules`], and [`EgressRules`] contains the rules of all members.
//!
//! A policy can list host names, but a connection carries only an address. The holder (the process that runs a
//! cluster's VMs) therefore remembers which names it has resolved to that address for the member
//! (`holder/net/resolved_names.rs`), and passes them in. `special` lists the addresses that no policy can allow.

use std::collections::{BTreeSet, HashMap};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::str::FromStr;

use ipnet::IpNet;
use tokio::sync::watch;

use super::special::{
    effective_address, has_reachable_address, is_allowed_in_dns_answer, is_always_blocked,
    is_private, is_public,
};
use crate::base::error::{Error, Result};
use crate::model::address;
use crate::model::egress::Egress;

/// A subscription to the cluster's current [`EgressRules`].
pub(crate) type Rules = watch::Receiver<EgressRules>;

/// The destinations outside the cluster that each member may reach. A member that is not in the set reaches nothing.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct EgressRules {
    pub members: HashMap<Ipv4Addr, MemberEgressRules>,
}

/// The destinations that one member may reach.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct MemberEgressRules {
    pub egress: CheckedEgress,
    /// The ports of the host's loopback that the member may reach.
    pub host_ports: Vec<u16>,
    /// Set if the caller is on another host, where its `host_ports` really are. Each pair maps one of the caller's
    /// ports to the port on this host that forwards to it.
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

/// One entry of an allowlist, such as `*.example.org:443` or `10.0.0.0/8`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Destination {
    host: DestinationHost,
    /// `None` matches every port.
    port: Option<u16>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum DestinationHost {
    Name(String),
    /// The wildcard `*.DOMAIN`, which does not match the domain itself.
    SubdomainsOf(String),
    Network(IpNet),
}

impl EgressRules {
    /// Whether the member may connect to `to`. `names` are the names that have resolved to its address for this member.
    pub(crate) fn allow(&self, member: Ipv4Addr, to: SocketAddr, names: &BTreeSet<String>) -> bool {
        self.members.get(&member).is_some_and(|reach| reach.allow(to, names))
    }

    /// Returns where a member's connection to `to` must really go.
    ///
    /// Guests reach the host's loopback ports at the gateway's address. If the caller is on another host, such a port
    /// is replaced with the local port that forwards to it.
    pub(crate) fn target(&self, member: Ipv4Addr, to: SocketAddr) -> SocketAddr {
        let mut target = to;
        if let Some(reach) = self.of(member)
            && let Some(lent_ports) = &reach.lent_ports
            && address::is_gateway(to.ip())
        {
            match lent_ports.iter().find(|(caller_port, _)| *caller_port == to.port()) {
                Some((_, local_port)) => target.set_port(*local_port),
                // No caller forwards this port any more. The same port on this host belongs to some other program, so
                // use port 0, where the connection fails.
                None => target.set_port(0),
            }
        }
        target
    }

    /// Returns the names that the member's policy lists for `port`, excluding wildcards. The holder resolves them
    /// itself when a guest connects to an address without having queried its name.
    pub(crate) fn names_for(&self, member: Ipv4Addr, port: u16) -> Vec<String> {
        match self.members.get(&member).map(|reach| &reach.egress) {
            Some(CheckedEgress::Only(allowed)) => allowed
                .iter()
                .filter_map(|destination| destination.exact_name_for_port(port))
                .collect(),
            _ => Vec::new(),
        }
    }

    pub(crate) fn of(&self, member: Ipv4Addr) -> Option<&MemberEgressRules> {
        self.members.get(&member)
    }
}

impl MemberEgressRules {
    fn allow(&self, to: SocketAddr, names: &BTreeSet<String>) -> bool {
        // Unwrap IPv4-mapped and NAT64 addresses, or a guest could reach a blocked address as `::ffff:127.0.0.1`.
        let to = SocketAddr::new(effective_address(to.ip()), to.port());
        if address::is_gateway(to.ip()) {
            // The gateway's address stands for the host's loopback. The port must be exposed, and the policy must
            // allow it too.
            if !self.host_ports.contains(&to.port()) {
                return false;
            }
        } else if is_always_blocked(to.ip()) || address::is_ours(to.ip()) {
            // Cluster addresses are refused too, because members reach each other without the gateway.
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
    pub(crate) fn allows_name(&self, name: &str) -> bool {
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
    pub(crate) fn may_resolve_to(&self, name: &str, to: IpAddr) -> bool {
        if !is_allowed_in_dns_answer(to) {
            return false;
        }
        match &self.egress {
            CheckedEgress::Deny => false,
            CheckedEgress::Only(allowed) if is_public(name) && is_private(to) => {
                allowed.iter().any(|destination| destination.includes_address(to))
            }
            CheckedEgress::Allow | CheckedEgress::Only(_) => true,
        }
    }
}

impl CheckedEgress {
    /// Whether this policy lets a guest reach a loopback port of the host, assuming that the port is exposed to it.
    pub(crate) fn allows_host_port(&self, port: u16) -> bool {
        let reach =
            MemberEgressRules { egress: self.clone(), host_ports: vec![port], lent_ports: None };
        // A policy lists the host by name, so check as if the guest had resolved that name.
        let names = BTreeSet::from([address::HOST_NAME.to_owned()]);
        reach.allow((address::GATEWAY, port).into(), &names)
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
    /// Whether this entry matches a connection, either by its address or by one of the `names` that resolved to it.
    fn includes(&self, to: SocketAddr, names: &BTreeSet<String>) -> bool {
        self.includes_port(to.port())
            && (self.includes_address(to.ip()) || names.iter().any(|name| self.includes_name(name)))
    }

    fn includes_port(&self, port: u16) -> bool {
        self.port.is_none_or(|listed| listed == port)
    }

    fn includes_address(&self, address: IpAddr) -> bool {
        match &self.host {
            DestinationHost::Network(network) => network.contains(&effective_address(address)),
            DestinationHost::Name(_) | DestinationHost::SubdomainsOf(_) => false,
        }
    }

    fn includes_name(&self, name: &str) -> bool {
        match &self.host {
            DestinationHost::Name(listed) => listed == name,
            DestinationHost::SubdomainsOf(parent) => {
                name.strip_suffix(parent.as_str()).is_some_and(|rest| rest.ends_with('.'))
            }
            DestinationHost::Network(_) => false,
        }
    }

    /// Returns this entry's host name, if it is not a wildcard and applies to `port`.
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
        let (host, port) = split_port(text)?;
        let host = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(host);

        // A single address is treated as a network that contains only that address.
        if let Ok(address) = host.parse::<IpAddr>() {
            return network_destination(text, address.into(), port);
        }
        if host.contains(['/', ':']) {
            let Ok(network) = host.parse::<IpNet>() else {
                return Err(invalid_destination(text, "it is neither an address nor a network"));
            };
            if network.trunc() != network {
                return Err(invalid_destination(text, "the address has bits outside its prefix"));
            }
            return network_destination(text, network, port);
        }

        let name = host.trim_end_matches('.').to_ascii_lowercase();
        let wildcard_domain = name.strip_prefix("*.");
        if !is_host_name(wildcard_domain.unwrap_or(&name)) {
            return Err(invalid_destination(text, "it is not a host name"));
        }
        let host = match wildcard_domain {
            Some(domain) => DestinationHost::SubdomainsOf(domain.to_owned()),
            None => DestinationHost::Name(name),
        };
        Ok(Self { host, port })
    }
}

/// Splits a destination into its host and its optional `:PORT`.
fn split_port(text: &str) -> Result<(&str, Option<u16>)> {
    let Some((host, port)) = text.rsplit_once(':') else { return Ok((text, None)) };

    // A second colon means an IPv6 address, which can only have a port if it is in brackets.
    if host.contains(':') && !host.ends_with(']') {
        return Ok((text, None));
    }
    match port.parse::<u16>() {
        Ok(port) if port > 0 => Ok((host, Some(port))),
        _ => Err(invalid_destination(text, "the port must be from 1 to 65535")),
    }
}

fn invalid_destination(text: &str, reason: &str) -> Error {
    Error::refused(
        format!("\"{}\" is not a valid destination: {reason}", text.escape_debug()),
        "use a host name (example.org), a wildcard (*.example.org), an address or a network (10.0.0.0/8, \
         2001:db8::/32), optionally with a port (example.org:443, [2001:db8::1]:443)",
    )
}

/// Creates the destination for a network. Fails if it lies within one of the networks that are always blocked.
fn network_destination(text: &str, network: IpNet, port: Option<u16>) -> Result<Destination> {
    if !has_reachable_address(&network) {
        return Err(Error::refused(
            format!("\"{text}\" cannot be allowed: these addresses are always blocked for guests"),
            "for a service on the host's loopback, set `host_port` and allow host.fleetbox.internal",
        ));
    }
    Ok(Destination { host: DestinationHost::Network(network), port })
}

/// Whether `name` is a valid host name (RFC 1123). Underscores are accepted too, as in service names.
pub(crate) fn is_host_name(name: &str) -> bool {
    const NAME_BYTES_MAX: usize = 253;
    const LABEL_BYTES_MAX: usize = 63;

    let is_valid_label = |label: &str| {
        !label.is_empty()
            && label.len() <= LABEL_BYTES_MAX
            && label.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'_')
            && !label.starts_with('-')
            && !label.ends_with('-')
    };
    let is_number = |label: &str| match label.as_bytes() {
        [b'0', b'x' | b'X', digits @ ..] => digits.iter().all(u8::is_ascii_hexdigit),
        digits => digits.iter().all(u8::is_ascii_digit),
    };

    // A name that ends in a number is a mistyped address, or an address in disguise: the C library reads
    // `169.254.169.0xfe` as one (inet(3)).
    let ends_in_number = name.rsplit('.').next().is_some_and(is_number);

    name.len() <= NAME_BYTES_MAX && name.split('.').all(is_valid_label) && !ends_in_number
}

#[cfg(test)]
mod tests;
