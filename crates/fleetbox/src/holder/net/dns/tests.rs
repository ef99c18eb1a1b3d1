//! Tests which queries the DNS server answers, and which records it withholds from guests.

use simple_dns::Name;
use simple_dns::rdata::AAAA;

use super::super::budget::Budgets;
use super::*;
use crate::model::policy::{CheckedEgress, EgressRules};

fn names() -> MemberAddresses {
    Arc::new(RwLock::new(HashMap::from([
        ("node-1".to_owned(), Ipv4Addr::new(10, 213, 77, 15).into()),
        ("node-1.ip6".to_owned(), "fdc5:2eca:8db9::15".parse().unwrap()),
    ])))
}

fn query(name: &str, kind: TYPE) -> Vec<u8> {
    let mut packet = Packet::new_query(7);
    packet.questions.push(Question::new(
        Name::new(name).unwrap(),
        QTYPE::TYPE(kind),
        QCLASS::CLASS(CLASS::IN),
        false,
    ));
    packet.build_bytes_vec().unwrap()
}

fn local_answer(query: &[u8]) -> Option<Vec<u8>> {
    let query = Packet::parse(query).ok()?;
    let (name, question) = single_question(&query)?;
    answer_locally(&query, question, &name, &names())
}

#[test]
fn members_are_answered_by_short_and_full_name_in_any_case() {
    for name in ["node-1", "NODE-1", "node-1.fleetbox.internal"] {
        let answer = local_answer(&query(name, TYPE::A)).unwrap();
        let packet = Packet::parse(&answer).unwrap();
        assert_eq!(packet.id(), 7);
        assert!(
            matches!(&packet.answers[0].rdata, RData::A(a) if Ipv4Addr::from(a.address) == Ipv4Addr::new(10, 213, 77, 15))
        );
    }
}

#[test]
fn a_member_has_a_name_of_its_own_for_ipv6_and_says_so_at_once() {
    for (name, kind, answers) in [
        ("node-1", TYPE::AAAA, 0),
        ("node-1.ip6", TYPE::A, 0),
        ("node-1.ip6", TYPE::AAAA, 1),
        ("node-1.ip6.fleetbox.internal", TYPE::AAAA, 1),
        ("host.ip6.fleetbox.internal", TYPE::AAAA, 1),
        ("host.fleetbox.internal", TYPE::A, 1),
    ] {
        let answer = local_answer(&query(name, kind)).unwrap();
        let packet = Packet::parse(&answer).unwrap();
        assert_eq!((packet.answers.len(), packet.rcode()), (answers, RCODE::NoError), "{name}");
    }
}

#[test]
fn an_address_of_the_cluster_leads_back_to_its_name() {
    let six = "5.1.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.9.b.d.8.a.c.e.2.5.c.d.f.ip6.arpa";
    for (asked, expected) in [
        ("15.77.213.10.in-addr.arpa", Some("node-1.fleetbox.internal")),
        (six, Some("node-1.ip6.fleetbox.internal")),
        ("1.77.213.10.in-addr.arpa", Some("host.fleetbox.internal")),
        ("16.77.213.10.in-addr.arpa", None),
    ] {
        let answer = local_answer(&query(asked, TYPE::PTR)).unwrap();
        let packet = Packet::parse(&answer).unwrap();
        let names = packet.answers.iter().map(|record| match &record.rdata {
            RData::PTR(name) => name.0.to_string(),
            other => panic!("{other:?}"),
        });
        assert_eq!(names.collect::<Vec<_>>(), Vec::from_iter(expected), "{asked}");
    }
    assert!(local_answer(&query("1.2.0.192.in-addr.arpa", TYPE::PTR)).is_none(), "of the world");
}

#[test]
fn a_name_of_the_domain_that_no_member_has_is_not_asked_of_the_world() {
    let answer = local_answer(&query("node-9.fleetbox.internal", TYPE::A)).unwrap();
    let packet = Packet::parse(&answer).unwrap();
    assert!(packet.answers.is_empty());
    assert_eq!(packet.rcode(), RCODE::NameError);
    assert!(local_answer(&query("evilfleetbox.internal", TYPE::A)).is_none());
}

#[test]
fn strangers_and_garbage_are_not_members() {
    assert!(local_answer(&query("example.org", TYPE::A)).is_none());
    assert!(local_answer(b"\xff\x00garbage").is_none());
}

fn answered(records: Vec<ResourceRecord<'static>>) -> Vec<u8> {
    let query = query("rebound.example.org", TYPE::A);
    let mut packet = Packet::parse(&query).unwrap().into_reply();
    packet.answers = records;
    packet.build_bytes_vec_compressed().unwrap()
}

fn record(rdata: RData<'static>) -> ResourceRecord<'static> {
    ResourceRecord::new(Name::new("rebound.example.org").unwrap(), CLASS::IN, 9, rdata)
}

fn a(address: [u8; 4]) -> ResourceRecord<'static> {
    record(RData::A(A { address: Ipv4Addr::from(address).into() }))
}

fn aaaa(address: &str) -> ResourceRecord<'static> {
    let address: Ipv6Addr = address.parse().unwrap();
    record(RData::AAAA(AAAA { address: address.into() }))
}

#[test]
fn an_answer_loses_what_no_guest_reaches_and_keeps_the_rest() {
    let mut hint = SVCB::new(1, Name::new("rebound.example.org").unwrap());
    hint.set_ipv4hint(&[u32::from(Ipv4Addr::LOCALHOST)]);
    let hidden = [
        a([127, 0, 0, 1]),
        a([169, 254, 169, 254]),
        a([0, 0, 0, 0]),
        a([10, 213, 77, 1]),
        aaaa("::1"),
        aaaa("fe80::1"),
        aaaa("::ffff:127.0.0.1"),
        record(RData::SVCB(hint)),
    ];
    let query = query("rebound.example.org", TYPE::A);
    let query = Packet::parse(&query).unwrap();
    for bad in hidden {
        let response =
            filter_answer(&query, answered(vec![bad.clone(), a([192, 0, 2, 1])])).unwrap();
        let packet = Packet::parse(&response).unwrap();
        assert_eq!(packet.answers, [a([192, 0, 2, 1])], "{bad:?}");
    }
    let good = answered(vec![a([192, 0, 2, 1]), a([192, 168, 1, 1]), aaaa("2001:db8::1")]);
    assert_eq!(filter_answer(&query, good.clone()), Some(good), "byte for byte");
}

#[test]
fn records_in_a_query_do_not_come_back_as_answers() {
    let asked = answered(vec![a([0, 0, 0, 1])]);
    let mut asked = Packet::parse(&asked).unwrap();
    asked.name_servers = vec![a([127, 0, 0, 1])];
    let truncated = [0, 7, 0x83];
    let refused = reply(&asked, PacketFlag::empty(), RCODE::Refused, &[], 0);
    for response in [filter_answer(&asked, truncated.to_vec()), refused] {
        let response = response.unwrap();
        let packet = Packet::parse(&response).unwrap();
        assert!(packet.answers.is_empty() && packet.name_servers.is_empty());
    }
}

#[test]
fn an_answer_that_is_not_understood_is_not_passed_on() {
    let query = query("rebound.example.org", TYPE::A);
    let query = Packet::parse(&query).unwrap();
    let whole = answered(vec![a([127, 0, 0, 1])]);
    let mut cut = whole[..whole.len() - 2].to_vec();
    assert_eq!(filter_answer(&query, cut.clone()), None);
    // Set the truncation flag.
    cut[2] |= 0x02;
    let response = filter_answer(&query, cut).unwrap();
    let packet = Packet::parse(&response).unwrap();
    assert!(packet.answers.is_empty() && packet.has_flags(PacketFlag::TRUNCATION));
}

fn resolver(
    members: &[(Ipv4Addr, CheckedEgress)],
) -> (Resolver, tokio::sync::watch::Sender<EgressRules>) {
    let reach = |egress: &CheckedEgress| MemberEgressRules {
        egress: egress.clone(),
        host_ports: Vec::new(),
        lent_ports: None,
    };
    let members = members.iter().map(|(member, egress)| (*member, reach(egress))).collect();
    let (sender, rules) = tokio::sync::watch::channel(EgressRules { members });
    let budget = Budgets::of(1024).queries;
    let known = ResolvedNames::default();
    (Resolver { names: names(), rules, known, budget, host_proxy: None }, sender)
}

#[tokio::test]
async fn who_is_no_member_is_told_nothing() {
    let member = Ipv4Addr::new(10, 0, 0, 5);
    let (resolver, _rules) = resolver(&[(member, CheckedEgress::Deny)]);
    let rcode = async |from, name| {
        let answer = resolver.answer(&query(name, TYPE::A), from, Transport::Udp).await.unwrap();
        Packet::parse(&answer).unwrap().rcode()
    };
    assert_eq!(rcode(member, "node-1").await, RCODE::NoError);
    assert_eq!(rcode(member, "example.org").await, RCODE::Refused);
    assert_eq!(rcode(Ipv4Addr::new(10, 0, 0, 6), "node-1").await, RCODE::Refused);
}

#[tokio::test]
async fn a_name_that_only_the_hosts_proxy_resolves_has_an_address_under_any_policy() {
    let free = Ipv4Addr::new(10, 0, 0, 5);
    let limited = Ipv4Addr::new(10, 0, 0, 6);
    let only = CheckedEgress::try_from(&crate::model::egress::Egress::only(["a.example.org"]));
    let policies = [(free, CheckedEgress::Allow), (limited, only.unwrap())];
    let (mut resolver, _rules) = resolver(&policies);
    let proxy = super::super::host_proxy::tests::proxy("200 OK").await;
    let address = proxy.placeholder("a.example.org", true).unwrap();
    resolver.host_proxy = Some(proxy);
    for member in [free, limited] {
        let query = query("a.example.org", TYPE::A);
        let answer = resolver.answer(&query, member, Transport::Udp).await.unwrap();
        let packet = Packet::parse(&answer).unwrap();
        assert!(matches!(&packet.answers[0].rdata, RData::A(a) if a.address == address.to_bits()));
    }
    assert!(resolver.known.names(limited, address.into()).contains("a.example.org"));
}

#[tokio::test]
async fn a_query_for_two_names_or_with_dots_in_a_label_is_refused() {
    let member = Ipv4Addr::new(10, 0, 0, 5);
    let (resolver, _rules) = resolver(&[(member, CheckedEgress::Allow)]);
    let mut two = Packet::new_query(7);
    for name in ["node-1", "secret.example.org"] {
        let name = Name::new(name).unwrap();
        let kind = QTYPE::TYPE(TYPE::A);
        let class = QCLASS::CLASS(CLASS::IN);
        two.questions.push(Question::new(name, kind, class, false));
    }
    let two = two.build_bytes_vec().unwrap();
    // `node.1` as one label would read as two.
    let mut dotted = query("node-1", TYPE::A);
    dotted[17] = b'.';
    for query in [two, dotted] {
        let answer = resolver.answer(&query, member, Transport::Udp).await.unwrap();
        assert_eq!(Packet::parse(&answer).unwrap().rcode(), RCODE::FormatError);
    }
}
