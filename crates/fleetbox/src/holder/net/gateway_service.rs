//! Serves the gateway's requests for DNS answers and for TCP, UDP and ping sockets.
//!
//! The gateway handles packets on the switch's thread, and knows no policy. Each of its requests gets an async task
//! here, which checks the member's budget (its limit on concurrent flows or queries) and egress policy, and replies
//! with an answer or a connected socket. The gateway then moves the data itself.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::AsFd;

use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::{TcpStream, UdpSocket};
use tokio::sync::oneshot;

use super::dns::serve_stream;
use super::egress::{EgressProxy, refusal};
use super::gateway::{
    GatewayAnswer, GatewayAnswerKind, GatewayRequestKind, ReplyAddress, is_name_server,
};
use super::network::GatewayRequests;
use super::switch::AnswerSender;
use super::upstream::Transport;
use crate::base::erased::task;
use crate::model::address;
use crate::sys::fd::stream_pair;
use crate::sys::system::sockets::report_errors;

/// Serves requests until the gateway shuts down.
pub(crate) async fn serve(requests: GatewayRequests, proxy: EgressProxy) {
    let GatewayRequests { mut asks, answers } = requests;
    // Datagram flows linger long after their last use. A separate budget keeps them from crowding out TCP connections.
    let datagram_proxy = EgressProxy { budget: proxy.budget.with_same_limits(), ..proxy.clone() };
    while let Some(request) = asks.recv().await {
        let is_stream = matches!(request.kind, GatewayRequestKind::Stream);
        let handler = GatewayRequestHandler {
            answers: answers.clone(),
            proxy: if is_stream { &proxy } else { &datagram_proxy }.clone(),
            reply_to: request.reply_to,
            member: request.member,
        };
        task::spawn(async move {
            match request.kind {
                GatewayRequestKind::Dns(query) => handler.serve_dns_query(&query).await,
                GatewayRequestKind::Stream if is_name_server(request.reply_to.flow.other) => {
                    handler.serve_dns_stream().await;
                }
                GatewayRequestKind::Stream => {
                    let proxy = handler.proxy.clone();
                    let connect = async |to| proxy.connect(to).await.and_then(TcpStream::into_std);
                    handler.open_socket(connect, GatewayAnswerKind::Stream).await;
                }
                GatewayRequestKind::Datagrams => {
                    handler.open_socket(udp_socket, GatewayAnswerKind::Datagrams).await;
                }
                GatewayRequestKind::Echo => {
                    handler
                        .open_socket(async |to| ping_socket(to), GatewayAnswerKind::Datagrams)
                        .await;
                }
            }
        });
    }
}

/// Handles one request from the gateway.
struct GatewayRequestHandler {
    answers: AnswerSender,
    proxy: EgressProxy,
    reply_to: ReplyAddress,
    member: Ipv4Addr,
}

impl GatewayRequestHandler {
    fn reply(&self, outcome: GatewayAnswerKind) {
        self.answers.give(GatewayAnswer { reply_to: self.reply_to, outcome });
    }

    async fn serve_dns_query(&self, query: &[u8]) {
        let resolver = &self.proxy.resolver;
        // Queries beyond the limit are dropped, as UDP allows.
        let Some(_share) = resolver.budget.take(self.member) else { return };
        if let Some(answer) = resolver.answer(query, self.member, Transport::Udp).await {
            self.reply(GatewayAnswerKind::Dns(answer));
        }
    }

    /// Hands the gateway a socket to the flow's destination if the policy allows it, and revokes the socket if the
    /// policy later refuses it. Runs for the life of the flow, and holds a share of the budget for that long.
    async fn open_socket<T>(
        &self,
        connect: impl AsyncFnOnce(SocketAddr) -> io::Result<T>,
        make_answer: impl FnOnce(io::Result<(T, oneshot::Sender<()>)>) -> GatewayAnswerKind,
    ) {
        let member = self.member;
        let other = self.reply_to.flow.other;
        // Treat an IPv4-mapped IPv6 address as the IPv4 address that it would reach.
        let to = SocketAddr::new(other.ip().to_canonical(), other.port());
        let Some(_share) = self.proxy.budget.take(member) else {
            return self.reply(make_answer(Err(io::ErrorKind::QuotaExceeded.into())));
        };
        // A policy can allow a host by name, but the guest's packet only contains an address.
        let names = self.proxy.destination_names(member, to).await;
        // If the test runs on another host, a port of that host is reached through a local port that forwards to it.
        // The policy still applies to `to`.
        let target = self.proxy.resolver.rules.borrow().target(member, to);
        // This is the policy check. `biased` polls it first, so no packet is sent to a refused destination. It also
        // cancels the attempt if the policy changes while connecting.
        let result = tokio::select! {
            biased;
            () = self.proxy.wait_until_refused(member, to, &names) => Err(refusal()),
            result = connect(target) => result,
        };
        // Nothing is sent on this channel. The gateway drops the guard together with the socket.
        let (guard, guard_dropped) = oneshot::channel();
        let is_open = result.is_ok();
        self.reply(make_answer(result.map(|socket| (socket, guard))));
        if is_open {
            tokio::select! {
                () = self.proxy.wait_until_refused(member, to, &names) => self.reply(GatewayAnswerKind::Revoked),
                _ = guard_dropped => {}
            }
        }
    }

    /// Answers DNS queries over TCP.
    async fn serve_dns_stream(&self) {
        let resolver = &self.proxy.resolver;
        let Some(_share) = resolver.budget.take(self.member) else {
            return self
                .reply(GatewayAnswerKind::Stream(Err(io::ErrorKind::ConnectionReset.into())));
        };
        // The gateway relays a TCP flow to a socket, so give it one end of a loopback connection and serve the other.
        let pair = stream_pair().await;
        let pair = pair.and_then(|(ours, theirs)| Ok((ours, theirs.into_std()?)));
        // Every answer needs a guard. Nothing waits for this one, because `serve_stream` sees the socket close.
        let (guard, _guard_dropped) = oneshot::channel();
        match pair {
            Ok((ours, theirs)) => {
                self.reply(GatewayAnswerKind::Stream(Ok((theirs, guard))));
                if let Err(e) = serve_stream(ours, self.member, resolver).await {
                    log::debug!("name queries over TCP ended: {e}");
                }
            }
            Err(e) => self.reply(GatewayAnswerKind::Stream(Err(e))),
        }
    }
}

/// Opens a UDP socket that is connected to `to`. The gateway's address maps to the host's loopback.
async fn udp_socket(to: SocketAddr) -> io::Result<std::net::UdpSocket> {
    let socket = if address::is_gateway(to.ip()) {
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        socket.connect((Ipv4Addr::LOCALHOST, to.port())).await?;
        socket
    } else {
        let any: IpAddr = match to {
            SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };
        let socket = UdpSocket::bind((any, 0)).await?;
        report_errors(socket.as_fd(), to.is_ipv6())?;
        socket.connect(to).await?;
        socket
    };
    socket.into_std()
}

/// Opens a socket for ICMP echo requests. Linux only allows this for the groups in `net.ipv4.ping_group_range`
/// (icmp(7)).
fn ping_socket(to: SocketAddr) -> io::Result<std::net::UdpSocket> {
    let protocol = if to.is_ipv4() { Protocol::ICMPV4 } else { Protocol::ICMPV6 };
    let socket = Socket::new(Domain::for_address(to), Type::DGRAM, Some(protocol))?;
    report_errors(socket.as_fd(), to.is_ipv6())?;
    socket.connect(&to.into())?;
    Ok(socket.into())
}
