//! A DNS client for the host's name servers.
//!
//! [`relay`] forwards a guest's query byte for byte. [`lookup`] builds a query of its own and extracts the addresses,
//! for guests that may only reach listed names: their connections carry only an address, so the caller, `dns`, must
//! learn which addresses those names have. `dns` also enforces that egress policy.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs};
use std::time::Duration;

use simple_dns::rdata::RData;
use simple_dns::{
    CLASS, Name, Packet, PacketFlag, QCLASS, QTYPE, Question, RCODE, ResourceRecord, TYPE,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};

use crate::sys::random;
use crate::sys::system::sockets::HAS_SCOPED_RESOLVERS;

/// How long each name server of the host may take to answer, as in resolv.conf(5).
const UPSTREAM_TIMEOUT: Duration = Duration::from_secs(5);
const PORT: u16 = 53;
/// libc only uses this many name servers (`MAXNS` in resolv.conf(5)).
const SERVERS_MAX: usize = 3;
/// The TC bit, in the third byte of a message.
const TRUNCATED_FLAG: u8 = 0x02;
/// The largest answer over UDP with EDNS (RFC 6891).
pub(super) const UDP_BYTES_MAX: usize = 65_535;
/// How many CNAME records are followed. This exceeds any real chain, and ends a loop.
const ALIASES_MAX: usize = 16;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Transport {
    Udp,
    Tcp,
}

/// The result of resolving a name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Resolved {
    pub rcode: RCODE,
    pub addresses: Vec<IpAddr>,
    /// The lowest TTL among the address records and the aliases that led to them, because the result is only valid
    /// while all of them are.
    pub ttl_seconds: u32,
}

/// Sends the query to each of the host's name servers in turn, and returns the first response unchanged.
pub(super) async fn relay(query: &[u8], transport: Transport) -> Option<Vec<u8>> {
    // On macOS, resolv.conf lacks the name servers of individual domains, such as a VPN's, so try the system resolver
    // first. Skip it for a name without a dot, to which it would append the host's search domains.
    if HAS_SCOPED_RESOLVERS
        && let Some(answer) = query_system_resolver(query, |name| name.contains('.')).await
    {
        return Some(answer);
    }
    for server in host_servers() {
        let exchange = async {
            match transport {
                Transport::Udp => query_udp(server, query).await,
                Transport::Tcp => query_tcp(server, query).await,
            }
        };
        if let Ok(Ok(answer)) = tokio::time::timeout(UPSTREAM_TIMEOUT, exchange).await {
            return Some(answer);
        }
    }
    None
}

/// Answers an A or AAAA query with getaddrinfo(3). Returns `None` for other queries, and if the name does not resolve.
async fn query_system_resolver(query: &[u8], should_resolve: fn(&str) -> bool) -> Option<Vec<u8>> {
    /// This many records fit into 512 bytes, even after the longest question.
    const ADDRESSES_MAX: usize = 8;
    /// getaddrinfo(3) reports no TTL.
    const TTL_SECONDS: u32 = 30;
    let query = Packet::parse(query).ok()?;
    let question = query.questions.first()?;
    let QTYPE::TYPE(kind @ (TYPE::A | TYPE::AAAA)) = question.qtype else { return None };
    let name = Some(normalized_name(&question.qname)).filter(|name| should_resolve(name))?;
    let found = tokio::time::timeout(UPSTREAM_TIMEOUT, tokio::net::lookup_host((name, 0)));
    let found = found.await.ok()?.ok()?.map(|address| match address.ip() {
        IpAddr::V4(address) => RData::A(address.into()),
        IpAddr::V6(address) => RData::AAAA(address.into()),
    });
    let mut reply = Packet::new_reply(query.id());
    reply.set_flags(PacketFlag::RECURSION_DESIRED | PacketFlag::RECURSION_AVAILABLE);
    reply.questions.push(question.clone());
    let record = |data| ResourceRecord::new(question.qname.clone(), CLASS::IN, TTL_SECONDS, data);
    let matching = found.filter(|data| data.type_code() == kind).take(ADDRESSES_MAX);
    reply.answers.extend(matching.map(record));
    reply.build_bytes_vec_compressed().ok()
}

/// Looks up a name's A or AAAA records, and retries over TCP if the response is truncated.
pub(super) async fn lookup(name: &str, kind: TYPE) -> Option<Resolved> {
    let query = build_query(name, kind)?;
    let mut answer = relay(&query, Transport::Udp).await?;
    if is_truncated(&answer) {
        answer = relay(&query, Transport::Tcp).await?;
    }
    parse_addresses(name, &answer)
}

fn build_query(name: &str, kind: TYPE) -> Option<Vec<u8>> {
    let id = u16::from_ne_bytes(random::bytes().ok()?);
    let mut packet = Packet::new_query(id);
    packet.set_flags(PacketFlag::RECURSION_DESIRED);
    let kind = QTYPE::TYPE(kind);
    let class = QCLASS::CLASS(CLASS::IN);
    packet.questions.push(Question::new(Name::new(name).ok()?, kind, class, false));
    packet.build_bytes_vec().ok()
}

/// Extracts the name's addresses from a response. Returns `None` unless it is a valid response for that name.
fn parse_addresses(name: &str, answer: &[u8]) -> Option<Resolved> {
    let packet = Packet::parse(answer).ok()?;
    if !packet.has_flags(PacketFlag::RESPONSE)
        || normalized_name(&packet.questions.first()?.qname) != name
    {
        return None;
    }
    let mut owner = name.to_owned();
    let mut ttl_seconds = u32::MAX;
    // Follow the aliases to the name that owns the addresses. The records may come in any order.
    for _ in 0..ALIASES_MAX {
        let alias = packet.answers.iter().find_map(|record| match &record.rdata {
            RData::CNAME(alias) if normalized_name(&record.name) == owner => {
                Some((normalized_name(&alias.0), record.ttl))
            }
            _ => None,
        });
        let Some((next, ttl)) = alias else { break };
        owner = next;
        ttl_seconds = ttl_seconds.min(ttl);
    }
    let mut addresses = Vec::new();
    for record in &packet.answers {
        let address = match &record.rdata {
            RData::A(a) => Ipv4Addr::from(a.address).into(),
            RData::AAAA(aaaa) => Ipv6Addr::from(aaaa.address).into(),
            _ => continue,
        };
        // The egress policy will allow these addresses, so records for unrelated names must not count.
        if normalized_name(&record.name) == owner {
            addresses.push(address);
            ttl_seconds = ttl_seconds.min(record.ttl);
        }
    }
    Some(Resolved { rcode: packet.rcode(), addresses, ttl_seconds })
}

/// A name in lower case, without the final dot.
pub(super) fn normalized_name(name: &Name<'_>) -> String {
    name.to_string().to_ascii_lowercase().trim_end_matches('.').to_owned()
}

/// Whether the message was truncated (RFC 1035, 4.1.1).
pub(super) fn is_truncated(message: &[u8]) -> bool {
    message.get(2).is_some_and(|flags| flags & TRUNCATED_FLAG != 0)
}

async fn query_udp(server: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    let any: SocketAddr = match server {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    };
    let socket = UdpSocket::bind(any).await?;
    socket.connect(server).await?;
    socket.send(query).await?;
    let mut answer = vec![0; UDP_BYTES_MAX];
    loop {
        let length = socket.recv(&mut answer).await?;
        // The first two bytes are the query ID. A response with another ID may be a spoofing attempt, so keep waiting.
        if length >= 2 && answer.get(..2) == query.get(..2) {
            answer.truncate(length);
            return Ok(answer);
        }
    }
}

async fn query_tcp(server: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    let mut upstream = TcpStream::connect(server).await?;
    write_framed(&mut upstream, query).await?;
    read_framed(&mut upstream).await
}

/// Reads a DNS message from TCP, where it has a 16-bit length prefix (RFC 1035, 4.2.2).
pub(super) async fn read_framed(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let length = stream.read_u16().await?;
    let mut message = vec![0; usize::from(length)];
    stream.read_exact(&mut message).await?;
    Ok(message)
}

pub(super) async fn write_framed(stream: &mut TcpStream, message: &[u8]) -> io::Result<()> {
    let length = u16::try_from(message.len()).map_err(io::Error::other)?;
    let mut framed = length.to_be_bytes().to_vec();
    framed.extend_from_slice(message);
    stream.write_all(&framed).await
}

/// The host's name servers, read for each query because a laptop changes networks.
fn host_servers() -> Vec<SocketAddr> {
    parse_servers(&std::fs::read_to_string("/etc/resolv.conf").unwrap_or_default())
}

fn parse_servers(resolv_conf: &str) -> Vec<SocketAddr> {
    resolv_conf
        .lines()
        .filter_map(|line| line.trim().strip_prefix("nameserver"))
        .filter_map(|rest| {
            let server = rest.split_whitespace().next()?;
            server.split('%').next()?.parse::<IpAddr>().ok()?;
            // `IpAddr` cannot parse the zone of a link-local address (`fe80::1%eth0`), but libc can. The check above
            // ensures that the address is numeric, so this makes no DNS query.
            (server, PORT).to_socket_addrs().ok()?.next()
        })
        .take(SERVERS_MAX)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use simple_dns::rdata::{A, CNAME};

    #[test]
    fn resolv_conf_is_read_as_the_libc_does() {
        let text = "# x\nsearch a\nnameserver 10.1.1.1\n nameserver fe80::1%1\nnameserver junk\n";
        let servers = parse_servers(text);
        assert_eq!(servers, ["10.1.1.1:53", "[fe80::1%1]:53"].map(|at| at.parse().unwrap()));
    }

    fn answer(records: Vec<ResourceRecord<'static>>) -> Vec<u8> {
        let query = build_query("app.example.org", TYPE::A).unwrap();
        let mut packet = Packet::parse(&query).unwrap().into_reply();
        packet.answers = records;
        packet.build_bytes_vec_compressed().unwrap()
    }

    fn record(name: &'static str, ttl: u32, rdata: RData<'static>) -> ResourceRecord<'static> {
        ResourceRecord::new(Name::new(name).unwrap(), CLASS::IN, ttl, rdata)
    }

    fn a(last: u8) -> RData<'static> {
        RData::A(A { address: Ipv4Addr::new(192, 0, 2, last).into() })
    }

    #[test]
    fn a_name_leads_where_its_aliases_do_and_nowhere_else() {
        let alias = RData::CNAME(CNAME(Name::new("cdn.example.net").unwrap()));
        let records = vec![
            record("other.example.org", 1, a(9)),
            record("cdn.example.net", 60, a(1)),
            record("cdn.example.net", 40, a(2)),
            record("APP.example.org", 300, alias),
        ];
        let resolved = parse_addresses("app.example.org", &answer(records)).unwrap();
        let expected: Vec<IpAddr> = ["192.0.2.1", "192.0.2.2"].map(|a| a.parse().unwrap()).into();
        assert_eq!(
            (resolved.addresses, resolved.ttl_seconds, resolved.rcode),
            (expected, 40, RCODE::NoError)
        );
    }

    #[test]
    fn what_was_not_asked_is_no_answer() {
        let bytes = answer(vec![record("app.example.org", 1, a(1))]);
        assert!(parse_addresses("app.example.org", &bytes).is_some());
        assert!(parse_addresses("www.example.org", &bytes).is_none());
        assert!(
            parse_addresses("app.example.org", &build_query("app.example.org", TYPE::A).unwrap())
                .is_none()
        );
        assert!(parse_addresses("app.example.org", b"\xff\x00").is_none());
        let own = RData::CNAME(CNAME(Name::new("app.example.org").unwrap()));
        let looped =
            parse_addresses("app.example.org", &answer(vec![record("app.example.org", 9, own)]));
        assert!(looped.unwrap().addresses.is_empty());
    }

    #[tokio::test]
    async fn the_system_answers_for_a_name_of_the_hosts_file() {
        let ask = async |kind| {
            query_system_resolver(&build_query("localhost", kind).unwrap(), |_| true).await
        };
        let addresses =
            parse_addresses("localhost", &ask(TYPE::A).await.unwrap()).unwrap().addresses;
        assert!(
            addresses.contains(&Ipv4Addr::LOCALHOST.into())
                && addresses.iter().all(IpAddr::is_ipv4)
        );
        assert_eq!(ask(TYPE::MX).await, None);
    }
}
