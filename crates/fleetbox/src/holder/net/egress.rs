//! Opens outbound TCP connections for guests, and checks destinations against the egress policy.
//!
//! The connections are ordinary sockets of this process (the holder), so the host's forwarding and firewall settings
//! never need to change.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use rustix::net::sockopt;
use tokio::net::TcpStream;

use super::budget::Budget;
use super::dns::Resolver;
use crate::base::timeouts;
use crate::model::address;
use crate::model::policy::EgressRules;

/// The timeout for connecting to a destination, including any attempt through the host's proxy.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// How long to try a direct connection before falling back to the host's proxy. A firewall may drop the attempt
/// silently, so this must leave the proxy most of [`CONNECT_TIMEOUT`].
const DIRECT_CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
/// A connection is closed after this many unanswered probes.
const KEEPALIVE_PROBES: u32 = 10;

/// The policy and limits for outbound traffic.
#[derive(Debug, Clone)]
pub(crate) struct EgressProxy {
    pub resolver: Resolver,
    /// Limits how many connections are served at once.
    pub budget: Budget,
}

impl EgressProxy {
    /// Completes as soon as the policy refuses the connection, which may be immediately. `names` is fixed for the life
    /// of the connection, so an expiring DNS record does not end it.
    pub(super) async fn wait_until_refused(
        &self,
        member: Ipv4Addr,
        destination: SocketAddr,
        names: &BTreeSet<String>,
    ) {
        let mut rules = self.resolver.rules.clone();
        let refuses = |rules: &EgressRules| !rules.allow(member, destination, names);
        if rules.wait_for(refuses).await.is_err() {
            // The policy's sender is gone because the holder is exiting. That is not a refusal.
            std::future::pending::<()>().await;
        }
    }

    /// Returns the names that resolve to the destination for this member.
    pub(super) async fn destination_names(
        &self,
        member: Ipv4Addr,
        destination: SocketAddr,
    ) -> BTreeSet<String> {
        let Resolver { known, rules, .. } = &self.resolver;
        let address = destination.ip();
        let names = known.names(member, address);
        if rules.borrow().allow(member, destination, &names) {
            return names;
        }
        // The guest may know the address without a recent query. Before it is refused, check whether an allowed name
        // resolves to that address.
        self.resolver.resolve_policy_names(member, address, destination.port()).await;
        known.names(member, address)
    }

    /// Connects to the destination, with a timeout. The caller must check the policy.
    pub(super) async fn connect(&self, destination: SocketAddr) -> io::Result<TcpStream> {
        let stream = tokio::time::timeout(CONNECT_TIMEOUT, self.dial(destination))
            .await
            .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))?;
        set_stream_options(&stream)?;
        Ok(stream)
    }

    /// Connects directly if possible, and otherwise through the host's proxy. The gateway's address maps to the host's
    /// loopback.
    async fn dial(&self, destination: SocketAddr) -> io::Result<TcpStream> {
        let address = destination.ip();
        let port = destination.port();
        if address::is_gateway(address) {
            return dial_host(port).await;
        }
        let Some(proxy) = &self.resolver.host_proxy else {
            return TcpStream::connect(destination).await;
        };
        // The DNS server makes up a placeholder address for a name that the host cannot resolve. It leads nowhere, so
        // give the proxy the name behind it.
        if let IpAddr::V4(address) = address
            && let Some(name) = proxy.name_of(address)
        {
            return proxy.connect(&name, port).await;
        }
        let host = match address {
            IpAddr::V4(address) => address.to_string(),
            // Brackets separate the address from the port in a `CONNECT` request.
            IpAddr::V6(address) => format!("[{address}]"),
        };
        // A real address may be reachable without the proxy, as in the host's own network, so try that first.
        let direct = tokio::time::timeout(DIRECT_CONNECT_TIMEOUT, TcpStream::connect(destination));
        let direct = direct.await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        match direct {
            Ok(stream) => Ok(stream),
            // If the proxy fails too, keep the first error. Its kind decides whether the guest sees a reset, an ICMP
            // error or silence.
            Err(e) => proxy.connect(&host, port).await.map_err(|why| {
                log::debug!("cannot connect to {destination} through the host's proxy: {why}");
                e
            }),
        }
    }
}

/// The error for a destination that the policy does not allow.
pub(super) fn refusal() -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, "the egress policy refuses the connection")
}

/// Disables Nagle's algorithm, and enables keepalive to detect a peer that has vanished. An idle timeout would not do,
/// because a quiet connection can be legitimate.
fn set_stream_options(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, timeouts::EGRESS_PROBE_AFTER)?;
    sockopt::set_tcp_keepintvl(stream, timeouts::EGRESS_PROBE_INTERVAL)?;
    sockopt::set_tcp_keepcnt(stream, KEEPALIVE_PROBES)?;
    Ok(())
}

/// Connects to the host's loopback, over IPv4 and then IPv6, since a service may listen on only one of them. The policy
/// has already allowed the port.
async fn dial_host(port: u16) -> io::Result<TcpStream> {
    match TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await {
        Ok(host) => Ok(host),
        Err(e) => TcpStream::connect((Ipv6Addr::LOCALHOST, port)).await.map_err(|_| e),
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;
    use tokio::net::TcpListener;

    use super::super::budget::Budgets;
    use super::super::host_proxy;
    use super::super::resolved_names::ResolvedNames;
    use super::*;

    #[tokio::test]
    async fn a_name_of_the_hosts_proxy_is_dialled_by_name_and_the_rest_directly() {
        let host_proxy = host_proxy::tests::proxy("200 OK").await;
        let name = host_proxy.placeholder("deb.example.org", true).unwrap();
        let (_rules, rules) = tokio::sync::watch::channel(EgressRules::default());
        let budgets = Budgets::of(1024);
        let known = ResolvedNames::default();
        let budget = budgets.queries;
        let names = super::super::MemberAddresses::default();
        let resolver = Resolver { names, rules, known, budget, host_proxy: Some(host_proxy) };
        let proxy = EgressProxy { resolver, budget: budgets.outgoing };
        let mut told = String::new();
        let to = SocketAddr::new(name.into(), 80);
        proxy.dial(to).await.unwrap().read_to_string(&mut told).await.unwrap();
        assert!(told.starts_with("CONNECT deb.example.org:80 "), "{told}");

        let service = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = service.local_addr().unwrap().port();
        let direct = proxy.dial(SocketAddr::new(Ipv4Addr::LOCALHOST.into(), port)).await.unwrap();
        assert_eq!(direct.peer_addr().unwrap().port(), port);
        drop(service);
        let to = SocketAddr::new(Ipv4Addr::LOCALHOST.into(), port);
        told.clear();
        proxy.dial(to).await.unwrap().read_to_string(&mut told).await.unwrap();
        assert!(told.starts_with(&format!("CONNECT 127.0.0.1:{port} ")), "{told}");
    }
}
