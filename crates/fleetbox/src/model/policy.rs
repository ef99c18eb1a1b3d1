//! Owns whether a guest may reach something outside its cluster: what a policy says about an address, a name and a
//! port. It must not do any I/O; `names` remembers the addresses of names, and `special` has what no policy allows.

use std::collections::{BTreeSet, HashMap};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::str::FromStr;

use ipnet::IpNet;
use tokio::sync::watch;

use super::special::{has_reachable, is_never, is_private, is_public, may_be_told, plain};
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
    place: DestinationPlace,
    port: Option<u16>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum DestinationPlace {
    Name(String),
    Below(String),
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
            Some(CheckedEgress::Only(allowed)) => {
                allowed.iter().filter_map(|destination| destination.name_at(port)).collect()
            }
            _ => Vec::new(),
        }
    }

    pub(crate) fn of(&self, member: Ipv4Addr) -> Option<&Reach> {
        self.members.get(&member)
    }
}

impl Reach {
    fn allow(&self, to: SocketAddr, names: &BTreeSet<String>) -> bool {
        let to = SocketAddr::new(plain(to.ip()), to.port());
        if address::is_gateway(to.ip()) {
            if !self.host_ports.contains(&to.port()) {
                return false;
            }
        } else if is_never(to.ip()) || address::is_ours(to.ip()) {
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
                allowed.iter().any(|destination| destination.has_name(name))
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
        let listed = |allowed: &[Destination]| allowed.iter().any(|place| place.has_address(to));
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
        self.is_at(to.port())
            && (self.has_address(to.ip()) || names.iter().any(|name| self.has_name(name)))
    }

    fn is_at(&self, port: u16) -> bool {
        self.port.is_none_or(|own| own == port)
    }

    fn has_address(&self, address: IpAddr) -> bool {
        match &self.place {
            DestinationPlace::Network(network) => network.contains(&plain(address)),
            DestinationPlace::Name(_) | DestinationPlace::Below(_) => false,
        }
    }

    fn has_name(&self, name: &str) -> bool {
        match &self.place {
            DestinationPlace::Name(own) => own == name,
            DestinationPlace::Below(parent) => {
                name.strip_suffix(parent.as_str()).is_some_and(|rest| rest.ends_with('.'))
            }
            DestinationPlace::Network(_) => false,
        }
    }

    /// The destination's name, if it is a single name and includes that port.
    fn name_at(&self, port: u16) -> Option<String> {
        match &self.place {
            DestinationPlace::Name(name) if self.is_at(port) => Some(name.clone()),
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
            return at_network(text, network, port);
        }
        if let Ok(address) = place.parse::<IpAddr>() {
            return at_network(text, address.into(), port);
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
            DestinationPlace::Below(name.to_owned())
        } else {
            DestinationPlace::Name(name.to_owned())
        };
        Ok(Self { place, port })
    }
}

/// A network as a destination. A network of which guests reach nothing is an error.
fn at_network(text: &str, network: IpNet, port: Option<u16>) -> Result<Destination> {
    if !has_reachable(&network) {
        return Err(Error::refused(
            format!("\"{text}\" cannot be allowed: these addresses are always blocked for guests"),
            "for a service on the host's loopback, set `host_port` and allow host.fleetbox.internal",
        ));
    }
    Ok(Destination { place: DestinationPlace::Network(network), port })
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
mod tests {
    use super::*;
    use crate::base::error::ErrorKind;

    const MEMBER: Ipv4Addr = Ipv4Addr::new(10, 213, 77, 10);

    fn reach(egress: CheckedEgress) -> RuleSet {
        let reach = Reach { egress, host_ports: vec![8080], lent_ports: None };
        RuleSet { members: HashMap::from([(MEMBER, reach)]) }
    }

    fn only(allowed: &[&str]) -> RuleSet {
        reach(CheckedEgress::Only(allowed.iter().map(|text| text.parse().unwrap()).collect()))
    }

    fn to(address: [u8; 4], port: u16) -> SocketAddr {
        SocketAddr::new(address.into(), port)
    }

    fn names(names: &[&str]) -> BTreeSet<String> {
        names.iter().map(|name| (*name).to_owned()).collect()
    }

    #[test]
    fn networks_addresses_and_ports_are_matched() {
        let rules = only(&["192.0.2.0/24:443", "198.51.100.7"]);
        let none = names(&[]);
        assert!(rules.allow(MEMBER, to([192, 0, 2, 9], 443), &none));
        assert!(!rules.allow(MEMBER, to([192, 0, 2, 9], 80), &none));
        assert!(!rules.allow(MEMBER, to([192, 0, 3, 9], 443), &none));
        assert!(rules.allow(MEMBER, to([198, 51, 100, 7], 1), &none));
        assert!(!rules.allow(MEMBER, to([198, 51, 100, 8], 1), &none));
        assert!(only(&["0.0.0.0/0"]).allow(MEMBER, to([9, 9, 9, 9], 9), &none));
        let six = only(&["2001:db8::/32", "[2001:db9::1]:443", "2001:db9::2"]);
        for (address, allowed) in [
            ("[2001:db8:1::9]:80", true),
            ("[2001:db9::1]:443", true),
            ("[2001:db9::1]:80", false),
            ("[2001:db9::2]:80", true),
            ("[2001:db9::3]:80", false),
            ("[::ffff:9.9.9.9]:80", false),
        ] {
            assert_eq!(six.allow(MEMBER, address.parse().unwrap(), &none), allowed, "{address}");
        }
    }

    #[test]
    fn a_name_allows_the_addresses_it_led_to() {
        let address = [192, 0, 2, 1];
        let rules = only(&["deb.example.org:80", "*.pool.example.org", "host.fleetbox.internal"]);
        assert!(!rules.allow(MEMBER, to(address, 80), &names(&[])));
        let led = names(&["deb.example.org"]);
        assert!(rules.allow(MEMBER, to(address, 80), &led));
        assert!(!rules.allow(MEMBER, to(address, 443), &led));
        assert_eq!(rules.names_for(MEMBER, 80), ["deb.example.org", "host.fleetbox.internal"]);
        let reach = rules.of(MEMBER).unwrap();
        assert!(reach.allow_name("a.pool.example.org"));
        assert!(!reach.allow_name("pool.example.org"));
        assert!(!reach.allow_name("evilpool.example.org"));
    }

    #[test]
    fn who_is_no_member_reaches_nothing() {
        let rules = reach(CheckedEgress::Allow);
        let stranger = Ipv4Addr::new(10, 213, 77, 11);
        assert!(rules.allow(MEMBER, to([9, 9, 9, 9], 9), &names(&[])));
        assert!(!rules.allow(stranger, to([9, 9, 9, 9], 9), &names(&[])));
        assert!(rules.of(stranger).is_none());
        assert!(!RuleSet::default().allow(MEMBER, to([9, 9, 9, 9], 9), &names(&[])));
    }

    #[test]
    fn of_the_host_only_the_ports_that_were_asked_for_are_reached_and_only_if_the_policy_agrees() {
        let host = |port| SocketAddr::new(address::GATEWAY.into(), port);
        let known = names(&[address::HOST_NAME]);
        for (rules, reached) in [
            (reach(CheckedEgress::Allow), true),
            (reach(CheckedEgress::Deny), false),
            (only(&["host.fleetbox.internal"]), true),
            (only(&["host.fleetbox.internal:8080"]), true),
            (only(&["host.fleetbox.internal:22"]), false),
            (only(&["0.0.0.0/0"]), true),
            (only(&["example.org"]), false),
        ] {
            assert_eq!(rules.allow(MEMBER, host(8080), &known), reached, "{rules:?}");
            assert!(!rules.allow(MEMBER, host(22), &known), "{rules:?}");
        }
    }

    #[test]
    fn no_policy_reaches_the_host_itself_or_its_link() {
        let edges = [
            [0, 0, 0, 0],
            [0, 1, 2, 3],
            [127, 0, 0, 1],
            [127, 255, 255, 254],
            [169, 254, 169, 254],
            [198, 19, 7, 11],
            [224, 0, 0, 1],
            [239, 255, 255, 255],
            [240, 0, 0, 1],
            [255, 255, 255, 255],
            [168, 63, 129, 16],
            [100, 100, 100, 200],
            [192, 0, 0, 192],
            // Another member, which the gateway does not reach.
            [10, 213, 77, 11],
        ];
        for rules in [reach(CheckedEgress::Allow), only(&["0.0.0.0/0", "rebound.example.org"])] {
            for address in edges {
                let led = names(&["rebound.example.org"]);
                assert!(!rules.allow(MEMBER, to(address, 80), &led), "{address:?}");
            }
            for other in
                [[10, 0, 0, 1], [172, 17, 0, 1], [192, 168, 1, 1], [100, 64, 0, 1], [198, 18, 0, 1]]
            {
                assert!(rules.allow(MEMBER, to(other, 80), &names(&[])), "{other:?}");
            }
        }
    }

    #[test]
    fn a_name_of_the_world_leads_to_no_private_address_unless_that_is_listed() {
        let rules = only(&["app.example.org", "db.corp", "printer", "10.7.0.0/16"]);
        let reach = rules.of(MEMBER).unwrap();
        for (name, address, may) in [
            ("app.example.org", [203, 0, 113, 5], true),
            ("app.example.org", [192, 168, 1, 1], false),
            ("app.example.org", [172, 31, 0, 1], false),
            ("app.example.org", [100, 127, 0, 1], false),
            ("app.example.org", [10, 7, 1, 1], true),
            ("app.example.org", [127, 0, 0, 1], false),
            ("app.example.org", [10, 213, 77, 1], false),
            ("db.corp", [10, 8, 0, 1], true),
            ("printer", [192, 168, 1, 9], true),
            ("printer", [169, 254, 1, 9], false),
        ] {
            assert_eq!(reach.may_lead(name, address.into()), may, "{name} {address:?}");
        }
    }

    #[test]
    fn what_is_no_destination_is_refused_with_the_forms_there_are() {
        for text in [
            "",
            "*",
            "a b",
            "http://x.org",
            "10.0.0.0/33",
            "10.0.0.1/8",
            "example.org:0",
            "example.org:x",
            "::1",
            "[::1]:80",
            "[2001:db8::1",
            "2001:db8::1/32",
            "fe80::/64",
            "1.2.3",
            "-x.org",
            "*.*.org",
            "256.1.1.1",
            "127.0.0.1:80",
            "169.254.169.254",
            "224.0.0.0/8",
        ] {
            let error = text.parse::<Destination>().unwrap_err();
            assert_eq!(error.kind(), ErrorKind::InvalidSpec, "{text}");
        }
    }
}
