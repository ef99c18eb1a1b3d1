//! The guests' DNS server. `gateway_service` passes each query to [`Resolver::answer`], which takes these steps:
//!
//! 1. Names of members and of the host are answered locally.
//! 2. Names that the member's egress policy does not allow are refused.
//! 3. If the policy is an allowlist, this server looks up addresses itself, and records them in `resolved_names`.
//! 4. Other queries are relayed byte for byte to the host's name servers (`upstream`).
//! 5. If the lookup or the relay fails and the host has a proxy, the name gets a *placeholder* address.
//!
//! A host behind an HTTP proxy may be unable to resolve public names, but a guest needs an address to connect to. A
//! placeholder is a made-up address that stands for one name. When the guest connects to it, `egress` maps it back to
//! the name, and asks the proxy (`host_proxy`) to resolve that name and connect.
//!
//! Addresses that no guest may reach are removed from upstream responses. Responses are never cached.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::{Arc, RwLock};
use std::time::Duration;

use simple_dns::rdata::{A, AAAA, PTR, RData, SVCB, SVCParam};
use simple_dns::{
    CLASS, Name, Packet, PacketFlag, QCLASS, QTYPE, Question, RCODE, ResourceRecord,
    SimpleDnsError, TYPE, header_buffer,
};
use tokio::net::TcpStream;

use super::budget::Budget;
use super::host_proxy::HostProxy;
use super::resolved_names::ResolvedNames;
use super::upstream::{self, Resolved, Transport, normalized_name, read_framed, write_framed};
use crate::model::policy::{MemberEgressRules, Rules};
use crate::model::{address, special};

/// A guest that connects and then sends no query, or does not read the answer, is disconnected after this long.
const GUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// How many seconds a guest may cache a member's address: members come and go.
const TTL_SECONDS: u32 = 5;
/// Limits the addresses in a reply, to fit the 512 bytes that every guest accepts (RFC 1035, 4.2.1).
const ADDRESSES_MAX: usize = 13;
/// The host's names, relative to the cluster's domain.
const HOST: &str = "host";
const HOST6: &str = "host.ip6";

/// Maps names, relative to the cluster's domain, to the members' addresses. It is updated as members start and stop.
pub(crate) type MemberAddresses = Arc<RwLock<HashMap<String, IpAddr>>>;

/// The sources that queries are answered from.
#[derive(Debug, Clone)]
pub(crate) struct Resolver {
    pub names: MemberAddresses,
    /// The egress policies, which decide the external names that each member may resolve.
    pub rules: Rules,
    /// The addresses that allowlisted names have resolved to.
    pub known: ResolvedNames,
    /// Limits how many queries are answered at once.
    pub budget: Budget,
    /// Provides placeholder addresses for names that the host cannot resolve.
    pub host_proxy: Option<HostProxy>,
}

impl Resolver {
    /// Answers a member's query. Returns `None` if it is not a DNS message.
    pub(super) async fn answer(
        &self,
        bytes: &[u8],
        member: Ipv4Addr,
        transport: Transport,
    ) -> Option<Vec<u8>> {
        let query = match Packet::parse(bytes) {
            Ok(query) => query,
            // RFC 9619 requires this answer.
            Err(SimpleDnsError::TooManyQuestions) => {
                let header = Packet::new_query(header_buffer::id(bytes).ok()?);
                return reply(&header, PacketFlag::empty(), RCODE::FormatError, &[], 0);
            }
            Err(_) => return None,
        };
        let error_reply = |rcode| reply(&query, PacketFlag::empty(), rcode, &[], 0);
        // `reach` is the member's egress policy. A sender without one is not a current member.
        let Some(reach) = self.rules.borrow().of(member).cloned() else {
            return error_reply(RCODE::Refused);
        };
        let Some((name, question)) = single_question(&query) else {
            return error_reply(RCODE::FormatError);
        };
        // This comes before the policy, which only covers external names. Members must always find each other.
        if let Some(answer) = answer_locally(&query, question, &name, &self.names) {
            return Some(answer);
        }
        if !reach.allows_name(&name) {
            return error_reply(RCODE::Refused);
        }
        // A limited policy is an allowlist. The guest's connection will carry only an address, and to match that
        // against the listed names, this server has to know which addresses it gave out. So it makes the lookup itself
        // instead of relaying the query.
        if reach.is_limited()
            && let Some(kind) = address_type(question)
        {
            let Some(found) = self.resolve_and_record(member, &reach, &name, kind).await else {
                return error_reply(RCODE::ServerFailure);
            };
            let addresses = &found.addresses[..found.addresses.len().min(ADDRESSES_MAX)];
            let flags = PacketFlag::RECURSION_AVAILABLE;
            return reply(&query, flags, found.rcode, addresses, found.ttl_seconds);
        }
        // A name with a placeholder has already failed upstream, and is not tried there again. With `false`, no new
        // placeholder is allocated.
        let answer = match self.placeholder(&name, false) {
            Some(_) => None,
            None => upstream::relay(bytes, transport).await,
        };
        let answer = answer.and_then(|answer| filter_answer(&query, answer));
        // If the host cannot resolve the name, its proxy may, so answer with a placeholder that leads there.
        // Placeholders are IPv4, so only a query for an IPv4 address allocates one. For a name that has one, other
        // query types get an empty answer.
        let wants_address = address_type(question) == Some(TYPE::A);
        if answer.as_deref().is_none_or(is_failure)
            && let Some(address) = self.placeholder(&name, wants_address)
        {
            let addresses = if wants_address { vec![address.into()] } else { Vec::new() };
            let flags = PacketFlag::RECURSION_AVAILABLE;
            return reply(&query, flags, RCODE::NoError, &addresses, TTL_SECONDS);
        }
        answer.or_else(|| error_reply(RCODE::ServerFailure))
    }

    /// Returns the name's placeholder address, if the host has a proxy. With `allocate`, a public name that has none
    /// gets one, unless `NO_PROXY` covers it.
    fn placeholder(&self, name: &str, allocate: bool) -> Option<Ipv4Addr> {
        self.host_proxy.as_ref()?.placeholder(name, allocate)
    }

    /// Resolves a name upstream, unless it already has a placeholder. Falls back to a new placeholder on failure.
    async fn lookup(&self, name: &str, kind: TYPE) -> Option<Resolved> {
        let mut address = self.placeholder(name, false);
        if address.is_none() {
            let found = upstream::lookup(name, kind).await;
            if found.as_ref().is_none_or(|found| found.rcode != RCODE::NoError) {
                address = self.placeholder(name, kind == TYPE::A);
            }
            if address.is_none() {
                return found;
            }
        }
        // Placeholders are IPv4, so an AAAA lookup succeeds with no addresses.
        let addresses = address.into_iter().filter(|_| kind == TYPE::A).map(IpAddr::V4).collect();
        Some(Resolved { rcode: RCODE::NoError, addresses, ttl_seconds: TTL_SECONDS })
    }

    /// Resolves a name, drops the addresses that the policy forbids for it, and records the rest for the member.
    async fn resolve_and_record(
        &self,
        member: Ipv4Addr,
        reach: &MemberEgressRules,
        name: &str,
        kind: TYPE,
    ) -> Option<Resolved> {
        let mut found = self.lookup(name, kind).await?;
        // Without this, the owner of an allowed public name could point it into the host's private network.
        found.addresses.retain(|address| {
            let is_allowed = reach.may_resolve_to(name, *address);
            if !is_allowed {
                log::info!("{name} resolves to {address}, which the policy does not allow for it");
            }
            is_allowed
        });
        for address in &found.addresses {
            let ttl = Duration::from_secs(found.ttl_seconds.into());
            self.known.record(member, name, *address, ttl);
        }
        Some(found)
    }

    /// Resolves and records the names that the member's policy allows at `port`, until one yields `address`. This
    /// serves a guest that connects to an address without having queried its name.
    pub(crate) async fn resolve_policy_names(&self, member: Ipv4Addr, address: IpAddr, port: u16) {
        let kind = if address.is_ipv4() { TYPE::A } else { TYPE::AAAA };
        let rules = self.rules.borrow().clone();
        let Some(reach) = rules.of(member) else { return };
        // These lookups count against the member's limit on concurrent queries, until `_share` is dropped.
        let Some(_share) = self.budget.take(member) else { return };
        for name in rules.names_for(member, port) {
            // The host's name is answered locally, and never goes upstream.
            if name == address::HOST_NAME {
                continue;
            }
            let resolved = self.resolve_and_record(member, reach, &name, kind).await;
            if resolved.is_some_and(|found| found.addresses.contains(&address)) {
                return;
            }
        }
    }
}

/// Returns the query's normalized name and its question. Returns `None` unless there is exactly one question, or if a
/// label contains a dot: the policy would read such a name differently than name servers do.
fn single_question<'q, 'a>(query: &'q Packet<'a>) -> Option<(String, &'q Question<'a>)> {
    let [question] = query.questions.as_slice() else { return None };
    let dotted = question.qname.as_bytes().any(|label| label.contains(&b'.'));
    (!dotted).then(|| (normalized_name(&question.qname), question))
}

/// Whether a name server could not resolve the name.
fn is_failure(answer: &[u8]) -> bool {
    Packet::parse(answer).is_ok_and(|answer| answer.rcode() != RCODE::NoError)
}

/// The address record type that a question asks for, if any. `ANY` counts as `A`.
fn address_type(question: &Question<'_>) -> Option<TYPE> {
    let kind = match question.qtype {
        QTYPE::TYPE(TYPE::A) | QTYPE::ANY => TYPE::A,
        QTYPE::TYPE(TYPE::AAAA) => TYPE::AAAA,
        _ => return None,
    };
    matches!(question.qclass, QCLASS::CLASS(CLASS::IN) | QCLASS::ANY).then_some(kind)
}

/// Answers queries over TCP until the guest closes the connection. Programs send both A and AAAA queries on one
/// connection.
pub(super) async fn serve_stream(
    mut guest: TcpStream,
    member: Ipv4Addr,
    resolver: &Resolver,
) -> io::Result<()> {
    loop {
        let query = match tokio::time::timeout(GUEST_TIMEOUT, read_framed(&mut guest)).await? {
            Err(e) if e.kind() == io::ErrorKind::UnexpectedEof => return Ok(()),
            query => query?,
        };
        let answer = resolver.answer(&query, member, Transport::Tcp).await.unwrap_or_default();
        tokio::time::timeout(GUEST_TIMEOUT, write_framed(&mut guest, &answer)).await??;
    }
}

/// Answers for members, the host, any other name in the cluster's domain, and reverse lookups of the cluster's
/// addresses. These never go upstream. Returns `None` for all other names.
fn answer_locally(
    query: &Packet<'_>,
    question: &Question<'_>,
    queried_name: &str,
    names: &MemberAddresses,
) -> Option<Vec<u8>> {
    let flags = PacketFlag::RECURSION_AVAILABLE | PacketFlag::AUTHORITATIVE_ANSWER;
    if let Some(address) =
        parse_reverse_name(queried_name).filter(|address| address::is_ours(*address))
    {
        let name = name_of(address, names);
        let rcode = if name.is_some() { RCODE::NoError } else { RCODE::NameError };
        let wants_name = matches!(question.qtype, QTYPE::TYPE(TYPE::PTR) | QTYPE::ANY);
        let name = name.filter(|_| wants_name);
        let record = name.as_deref().and_then(|name| Some(RData::PTR(PTR(Name::new(name).ok()?))));
        return reply_with(query, flags, rcode, record, TTL_SECONDS);
    }
    let in_domain = queried_name.strip_suffix(address::DOMAIN).and_then(|s| s.strip_suffix('.'));
    // The name's address, if it is the host or a member. A member is also found without the cluster's domain.
    let known = match in_domain {
        Some(HOST) => Some(address::GATEWAY.into()),
        Some(HOST6) => Some(address::GATEWAY6.into()),
        _ => names.read().ok()?.get(in_domain.unwrap_or(queried_name)).copied(),
    };
    // A known name succeeds even if it has no record of the requested type. An unknown name is only an error within the
    // cluster's domain; outside it, the name may exist upstream.
    let rcode = match (known, in_domain) {
        (Some(_), _) => RCODE::NoError,
        (None, Some(_)) => RCODE::NameError,
        (None, None) => return None,
    };
    let is_wanted = |address: &IpAddr| {
        let kind = if address.is_ipv4() { TYPE::A } else { TYPE::AAAA };
        question.qtype == QTYPE::ANY || address_type(question) == Some(kind)
    };
    let addresses: Vec<IpAddr> = known.into_iter().filter(is_wanted).collect();
    reply(query, flags, rcode, &addresses, TTL_SECONDS)
}

/// The full name of the member or host with that address.
fn name_of(address: IpAddr, names: &MemberAddresses) -> Option<String> {
    let relative = if address::is_gateway(address) {
        HOST.to_owned()
    } else {
        let names = names.read().ok()?;
        let matching = names.iter().filter(|(_, known)| **known == address);
        // With aliases, an address has several names. Take the alphabetically first, so that the answer does not depend
        // on the map's order.
        matching.map(|(name, _)| name.clone()).min()?
    };
    Some(format!("{relative}.{}", address::DOMAIN))
}

/// Parses the address in a reverse lookup name (RFC 1035, 3.5; RFC 3596, 2.5).
fn parse_reverse_name(name: &str) -> Option<IpAddr> {
    if let Some(digits) = name.strip_suffix(".in-addr.arpa") {
        let mut address: Vec<&str> = digits.split('.').collect();
        address.reverse();
        return address.join(".").parse().ok().map(IpAddr::V4);
    }
    let digits: Vec<&str> = name.strip_suffix(".ip6.arpa")?.split('.').collect();
    if digits.len() != 32 || digits.iter().any(|digit| digit.len() != 1) {
        return None;
    }
    let digits: String = digits.into_iter().rev().collect();
    u128::from_str_radix(&digits, 16).ok().map(|bits| Ipv6Addr::from_bits(bits).into())
}

/// A reply with the query's question and with these addresses.
fn reply(
    query: &Packet<'_>,
    flags: PacketFlag,
    rcode: RCODE,
    addresses: &[IpAddr],
    ttl_seconds: u32,
) -> Option<Vec<u8>> {
    let records = addresses.iter().map(|address| match address {
        IpAddr::V4(address) => RData::A(A { address: (*address).into() }),
        IpAddr::V6(address) => RData::AAAA(AAAA { address: (*address).into() }),
    });
    reply_with(query, flags, rcode, records, ttl_seconds)
}

fn reply_with<'a>(
    query: &Packet<'a>,
    flags: PacketFlag,
    rcode: RCODE,
    records: impl IntoIterator<Item = RData<'a>>,
    ttl_seconds: u32,
) -> Option<Vec<u8>> {
    let mut reply = query.clone().into_reply();
    reply.set_flags(flags);
    *reply.rcode_mut() = rcode;
    // Records in a query come from its sender and must not be returned as answers.
    reply.name_servers.clear();
    reply.additional_records.clear();
    reply.answers.clear();
    if let Some(Question { qname, .. }) = query.questions.first() {
        let record = |rdata| ResourceRecord::new(qname.clone(), CLASS::IN, ttl_seconds, rdata);
        reply.answers.extend(records.into_iter().map(record));
    }
    reply.build_bytes_vec_compressed().ok()
}

/// Removes the records with forbidden addresses from an upstream response, which otherwise passes byte for byte.
/// Returns `None` if the response cannot be parsed, unless it is marked as truncated.
fn filter_answer(query: &Packet<'_>, answer: Vec<u8>) -> Option<Vec<u8>> {
    let Ok(mut packet) = Packet::parse(&answer) else {
        // What cannot be parsed cannot be checked, so none of it is passed on. But a truncated response may end within
        // a record, and the guest needs the flag to retry over TCP.
        let flags = PacketFlag::RECURSION_AVAILABLE | PacketFlag::TRUNCATION;
        if upstream::is_truncated(&answer) {
            return reply(query, flags, RCODE::NoError, &[], 0);
        }
        return None;
    };
    let sections = [&packet.answers, &packet.name_servers, &packet.additional_records];
    if sections.iter().all(|records| records.iter().all(is_allowed_record)) {
        return Some(answer);
    }
    log::debug!("a name has an address that no guest may reach; the record is removed");
    packet.answers.retain(is_allowed_record);
    packet.name_servers.retain(is_allowed_record);
    packet.additional_records.retain(is_allowed_record);
    packet.build_bytes_vec_compressed().ok()
}

/// Whether a guest may see every address in the record, including the hints in SVCB and HTTPS records.
fn is_allowed_record(record: &ResourceRecord<'_>) -> bool {
    match &record.rdata {
        RData::A(a) => special::is_allowed_in_dns_answer(Ipv4Addr::from(a.address).into()),
        RData::AAAA(aaaa) => special::is_allowed_in_dns_answer(Ipv6Addr::from(aaaa.address).into()),
        RData::SVCB(service) => service.iter_params().all(is_allowed_hint),
        RData::HTTPS(service) => {
            let service: &SVCB<'_> = &service.0;
            service.iter_params().all(is_allowed_hint)
        }
        _ => true,
    }
}

fn is_allowed_hint(param: &SVCParam<'_>) -> bool {
    match param {
        SVCParam::Ipv4Hint(hints) => {
            hints.iter().all(|hint| special::is_allowed_in_dns_answer(Ipv4Addr::from(*hint).into()))
        }
        SVCParam::Ipv6Hint(hints) => {
            hints.iter().all(|hint| special::is_allowed_in_dns_answer(Ipv6Addr::from(*hint).into()))
        }
        _ => true,
    }
}

/// Fuzzes queries and answers.
#[cfg(feature = "unstable-fuzz")]
pub(crate) fn fuzz(data: &[u8]) {
    let names = MemberAddresses::default();
    if let Ok(mut names) = names.write() {
        names.insert("a".to_owned(), Ipv4Addr::new(10, 213, 77, 10).into());
    }
    if let Ok(query) = Packet::parse(data) {
        let response = single_question(&query)
            .and_then(|(name, question)| answer_locally(&query, question, &name, &names));
        let refused =
            reply(&query, PacketFlag::empty(), RCODE::Refused, &[Ipv4Addr::LOCALHOST.into()], 1);
        for message in [response, refused].into_iter().flatten() {
            assert!(Packet::parse(&message).is_ok());
        }
    }
    let (query, answer) = data.split_at(data.len() / 2);
    let Ok(query) = Packet::parse(query) else { return };
    for answer in [answer, data] {
        let Some(response) = filter_answer(&query, answer.to_vec()) else { continue };
        let packet = Packet::parse(&response).expect("what a guest is told can be read");
        for records in [&packet.answers, &packet.name_servers, &packet.additional_records] {
            assert!(records.iter().all(is_allowed_record));
        }
    }
}

#[cfg(test)]
mod tests;
