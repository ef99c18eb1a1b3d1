//! Owns answering what the gateway asks: connections, datagrams, echo requests and names, as far as the member's policy
//! allows them. It must not touch packets.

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

/// Answers until the gateway ends.
pub(crate) async fn serve(requests: GatewayRequests, proxy: EgressProxy) {
    let GatewayRequests { mut asks, answers } = requests;
    // Flows of datagrams stay long after their last use, and must not take the place of connections.
    let of_datagrams = EgressProxy { budget: proxy.budget.twin(), ..proxy.clone() };
    while let Some(ask) = asks.recv().await {
        let is_stream = matches!(ask.wanted, GatewayRequestKind::Stream);
        let served = AskServer {
            answers: answers.clone(),
            proxy: if is_stream { &proxy } else { &of_datagrams }.clone(),
            ask: ask.asker,
            member: ask.member,
        };
        task::spawn(async move {
            match ask.wanted {
                GatewayRequestKind::Dns(query) => served.names(&query).await,
                GatewayRequestKind::Stream if is_name_server(ask.asker.flow.other) => {
                    served.names_by_stream().await;
                }
                GatewayRequestKind::Stream => {
                    let proxy = served.proxy.clone();
                    let reach = async |to| proxy.reach(to).await.and_then(TcpStream::into_std);
                    served.socket(reach, GatewayAnswerKind::Stream).await;
                }
                GatewayRequestKind::Datagrams => {
                    served.socket(datagrams, GatewayAnswerKind::Datagrams).await
                }
                GatewayRequestKind::Echo => {
                    served.socket(async |to| echoes(to), GatewayAnswerKind::Datagrams).await;
                }
            }
        });
    }
}

/// Serves one question.
struct AskServer {
    answers: AnswerSender,
    proxy: EgressProxy,
    ask: ReplyAddress,
    member: Ipv4Addr,
}

impl AskServer {
    fn tell(&self, given: GatewayAnswerKind) {
        self.answers.give(GatewayAnswer { asker: self.ask, given });
    }

    async fn names(&self, query: &[u8]) {
        let resolver = &self.proxy.resolver;
        // Queries beyond the limit are dropped, as UDP allows.
        let Some(_share) = resolver.budget.take(self.member) else { return };
        if let Some(answer) = resolver.answer(query, self.member, Transport::Udp).await {
            self.tell(GatewayAnswerKind::Dns(answer));
        }
    }

    /// Gives the gateway a socket that reaches the other end, if the policy allows it, and tells it when the policy does
    /// not any more. Returns when the gateway has dropped the socket.
    async fn socket<T>(
        &self,
        reach: impl AsyncFnOnce(SocketAddr) -> io::Result<T>,
        given: impl FnOnce(io::Result<(T, oneshot::Sender<()>)>) -> GatewayAnswerKind,
    ) {
        let (member, other) = (self.member, self.ask.flow.other);
        let to = SocketAddr::new(other.ip().to_canonical(), other.port());
        let Some(_share) = self.proxy.budget.take(member) else {
            return self.tell(given(Err(io::ErrorKind::QuotaExceeded.into())));
        };
        let names = self.proxy.names(member, to).await;
        let target = self.proxy.resolver.rules.borrow().target(member, to);
        let reached = tokio::select! {
            biased;
            () = self.proxy.refused(member, to, &names) => Err(refusal()),
            reached = reach(target) => reached,
        };
        let (guard, ended) = oneshot::channel();
        let is_open = reached.is_ok();
        self.tell(given(reached.map(|socket| (socket, guard))));
        if is_open {
            tokio::select! {
                () = self.proxy.refused(member, to, &names) => self.tell(GatewayAnswerKind::Nothing),
                _ = ended => {}
            }
        }
    }

    /// Answers name queries over TCP.
    async fn names_by_stream(&self) {
        let resolver = &self.proxy.resolver;
        let Some(_share) = resolver.budget.take(self.member) else {
            return self
                .tell(GatewayAnswerKind::Stream(Err(io::ErrorKind::ConnectionReset.into())));
        };
        let pair = stream_pair().await;
        let pair = pair.and_then(|(ours, theirs)| Ok((ours, theirs.into_std()?)));
        let (guard, _ended) = oneshot::channel();
        match pair {
            Ok((ours, theirs)) => {
                self.tell(GatewayAnswerKind::Stream(Ok((theirs, guard))));
                if let Err(e) = serve_stream(ours, self.member, resolver).await {
                    log::debug!("name queries over TCP ended: {e}");
                }
            }
            Err(e) => self.tell(GatewayAnswerKind::Stream(Err(e))),
        }
    }
}

/// A socket for datagrams to that place. The gateway stands for the host's loopback.
async fn datagrams(to: SocketAddr) -> io::Result<std::net::UdpSocket> {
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

/// A socket for echo requests. The kernel allows it to the groups in `net.ipv4.ping_group_range` (icmp(7)).
fn echoes(to: SocketAddr) -> io::Result<std::net::UdpSocket> {
    let protocol = if to.is_ipv4() { Protocol::ICMPV4 } else { Protocol::ICMPV6 };
    let socket = Socket::new(Domain::for_address(to), Type::DGRAM, Some(protocol))?;
    report_errors(socket.as_fd(), to.is_ipv6())?;
    socket.connect(&to.into())?;
    Ok(socket.into())
}
