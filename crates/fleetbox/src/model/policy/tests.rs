//! Tests the parsing of egress destinations, and what each policy allows.

use super::*;
use crate::base::error::ErrorKind;

const MEMBER: Ipv4Addr = Ipv4Addr::new(10, 213, 77, 10);

fn reach(egress: CheckedEgress) -> EgressRules {
    let reach = MemberEgressRules { egress, host_ports: vec![8080], lent_ports: None };
    EgressRules { members: HashMap::from([(MEMBER, reach)]) }
}

fn only(allowed: &[&str]) -> EgressRules {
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
    assert!(reach.allows_name("a.pool.example.org"));
    assert!(!reach.allows_name("pool.example.org"));
    assert!(!reach.allows_name("evilpool.example.org"));
}

#[test]
fn who_is_no_member_reaches_nothing() {
    let rules = reach(CheckedEgress::Allow);
    let stranger = Ipv4Addr::new(10, 213, 77, 11);
    assert!(rules.allow(MEMBER, to([9, 9, 9, 9], 9), &names(&[])));
    assert!(!rules.allow(stranger, to([9, 9, 9, 9], 9), &names(&[])));
    assert!(rules.of(stranger).is_none());
    assert!(!EgressRules::default().allow(MEMBER, to([9, 9, 9, 9], 9), &names(&[])));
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
        assert_eq!(reach.may_resolve_to(name, address.into()), may, "{name} {address:?}");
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
