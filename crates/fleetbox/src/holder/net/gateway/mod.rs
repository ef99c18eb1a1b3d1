//! Owns what guests reach at the gateway's address and through it: ARP, echo, names, and connections to the outside. It
//! must not decide what a guest may reach: it asks, and it must not know how frames travel.

mod datagrams;
mod flow;
mod fragment;
mod local;
mod segment;
mod tcp;
mod wire;

use std::collections::BTreeSet;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use mio::{Registry, Token};
use rustix::io::Errno;
use smoltcp::time::Instant;
use smoltcp::wire::IpProtocol;
use tokio::sync::mpsc::Sender;
use tokio::sync::oneshot;

use self::datagrams::Datagrams;
use self::fragment::Fragments;
use self::local::Unreachable;
use self::segment::{IpPayload, Segment};
use self::tcp::Connections;
pub(crate) use self::tcp::FlowKey;
pub(crate) use self::wire::{BRIDGE, Outbox, OutgoingFrame};
use self::wire::{ETHERNET_BYTES, TYPE_ARP};
use crate::model::address::{self, GATEWAY_MAC, HOST_MAC, Mac};

/// The way to a guest: its port, its address on the wire, and the gateway's.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct GuestRoute {
    pub port: u32,
    pub guest: Mac,
    pub gateway: Mac,
}

/// What the gateway asks of the holder, which knows the policies.
#[derive(Debug)]
pub(crate) struct GatewayRequest {
    /// The address of the member behind the port that it comes from, whatever address the guest sent from.
    pub member: Ipv4Addr,
    pub asker: ReplyAddress,
    pub wanted: GatewayRequestKind,
}

/// The recipient of an answer.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ReplyAddress {
    pub flow: FlowKey,
    route: GuestRoute,
    /// Tells the flow from a later one between the same ends.
    id: usize,
}

#[derive(Debug)]
pub(crate) enum GatewayRequestKind {
    /// A TCP connection from the host to the other end.
    Stream,
    /// A datagram socket that is connected to the other end.
    Datagrams,
    /// A socket for echo requests to the other end.
    Echo,
    /// The answer to a name query.
    Dns(Vec<u8>),
}

#[derive(Debug)]
pub(crate) struct GatewayAnswer {
    pub asker: ReplyAddress,
    pub given: GatewayAnswerKind,
}

#[derive(Debug)]
pub(crate) enum GatewayAnswerKind {
    /// The connection, and a guard that is dropped with it.
    Stream(io::Result<(std::net::TcpStream, oneshot::Sender<()>)>),
    /// The socket, for datagrams or for echo requests. `QuotaExceeded` says that the guest has too many.
    Datagrams(io::Result<(std::net::UdpSocket, oneshot::Sender<()>)>),
    Dns(Vec<u8>),
    /// The guest may not reach the other end any more.
    Nothing,
}

/// How a guest is told that something cannot be reached.
enum Refusal {
    /// Nobody answers there, and nobody does here.
    Silence,
    Unreachable(Unreachable),
    Reset,
}

impl Refusal {
    fn of(error: &io::Error) -> Self {
        let lacks_family = Errno::from_io_error(error) == Some(Errno::AFNOSUPPORT);
        match error.kind() {
            io::ErrorKind::TimedOut | io::ErrorKind::QuotaExceeded => Self::Silence,
            // A host whose IPv6 is switched off has no address to send from, or no such sockets.
            io::ErrorKind::NetworkUnreachable | io::ErrorKind::AddrNotAvailable => {
                Self::Unreachable(Unreachable::Net)
            }
            _ if lacks_family => Self::Unreachable(Unreachable::Net),
            io::ErrorKind::HostUnreachable => Self::Unreachable(Unreachable::Host),
            _ => Self::Reset,
        }
    }
}

/// How the gateway is connected to the guests.
#[derive(Debug, Clone, Copy)]
pub(crate) struct GatewayLink {
    /// The largest IP packet.
    pub mtu: usize,
    /// Whether a bridge of the kernel is in between. It splits large segments and fills in their checksums.
    pub is_bridge: bool,
}

const DNS_PORT: u16 = 53;
/// How many questions wait for the holder. The packet that would cause a further one is lost.
pub(crate) const PENDING_REQUESTS_MAX: usize = 2048;

pub(crate) struct Gateway {
    link: GatewayLink,
    registry: Registry,
    requests: Sender<GatewayRequest>,
    connections: Connections,
    datagrams: Datagrams,
    fragments: Fragments,
}

/// The first token of the gateway's sockets. Those below it belong to the switch.
pub(crate) const FIRST_TOKEN: usize = 1 << 32;
const FIRST_DATAGRAM_TOKEN: usize = 1 << 48;

impl Gateway {
    pub(crate) fn new(
        link: GatewayLink,
        registry: Registry,
        requests: Sender<GatewayRequest>,
    ) -> Self {
        Self {
            link,
            registry,
            requests,
            connections: Connections::new(link, FIRST_TOKEN),
            datagrams: Datagrams::new(link, FIRST_DATAGRAM_TOKEN),
            fragments: Fragments::default(),
        }
    }

    /// Takes in a frame that a member sent to the gateway or to all. `is_checked` says that the kernel or the switch
    /// has verified the checksum of what it carries.
    pub(crate) fn handle_frame(
        &mut self,
        now: Duration,
        (port, member): (u32, Ipv4Addr),
        (frame, is_checked): (&[u8], bool),
        out: &mut Outbox,
    ) {
        let Some((header, packet)) = frame.split_first_chunk::<ETHERNET_BYTES>() else { return };
        let guest = [header[6], header[7], header[8], header[9], header[10], header[11]];
        let gateway = if header.starts_with(&HOST_MAC) { HOST_MAC } else { GATEWAY_MAC };
        let route = GuestRoute { port, guest, gateway };
        if header[12..] == TYPE_ARP {
            return local::answer_arp(self.link, route, packet, out);
        }
        let Some(mut ip_payload) = IpPayload::parse(packet) else { return };
        if header[0] & 1 == 1 {
            // Of what is sent to all, only questions for the gateway's addresses are for it.
            local::answer_solicitation(self.link, route, &ip_payload, out);
            return;
        }
        let is_whole = ip_payload.part.is_none();
        let reassembled;
        if let Some(part) = ip_payload.part {
            let Some(whole) = self.fragments.join(now, port, &ip_payload, part) else { return };
            reassembled = whole;
            ip_payload = IpPayload { payload: &reassembled, part: None, ..ip_payload };
        }
        let request = match ip_payload.protocol {
            // TCP makes segments that fit, and the stack reads the packet as it came.
            IpProtocol::Tcp if is_whole => {
                Segment::parse(packet, ip_payload, is_checked).and_then(|segment| {
                    self.connections.handle_segment(instant(now), route, &segment, out)
                })
            }
            IpProtocol::Udp => self.datagrams.handle_udp(now, route, &ip_payload, is_checked, out),
            IpProtocol::Icmp | IpProtocol::Icmpv6 => self.handle_icmp(now, route, &ip_payload, out),
            _ => None,
        };
        if let Some((asker, wanted)) = request
            && let Err(rejected) = self.requests.try_send(GatewayRequest { member, asker, wanted })
        {
            out.count_drop(port);
            match rejected.into_inner().wanted {
                GatewayRequestKind::Stream => {
                    let silence = Err(io::ErrorKind::TimedOut.into());
                    self.connections.complete_connect(&self.registry, &asker, silence, out);
                }
                GatewayRequestKind::Datagrams | GatewayRequestKind::Echo => {
                    self.datagrams.close(&asker)
                }
                GatewayRequestKind::Dns(_) => {}
            }
        }
    }

    /// Takes in an ICMP message.
    fn handle_icmp(
        &mut self,
        now: Duration,
        route: GuestRoute,
        ip_payload: &IpPayload<'_>,
        out: &mut Outbox,
    ) -> Option<(ReplyAddress, GatewayRequestKind)> {
        if local::answer_solicitation(self.link, route, ip_payload, out) {
            return None;
        }
        let ident = local::echo_ident(ip_payload)?;
        let guest = SocketAddr::new(ip_payload.from, ident);
        if self.link.is_own(ip_payload.to) {
            local::send_echo_reply(
                self.link,
                route,
                (ip_payload.to, guest),
                ip_payload.payload,
                out,
            );
            return None;
        }
        let flow = FlowKey { port: route.port, guest, other: SocketAddr::new(ip_payload.to, 0) };
        self.datagrams.forward(now, route, flow, ip_payload, ip_payload.payload, out)
    }

    pub(crate) fn handle_answer(&mut self, now: Duration, answer: GatewayAnswer, out: &mut Outbox) {
        let GatewayAnswer { asker, given } = answer;
        match given {
            GatewayAnswerKind::Stream(stream) => {
                self.connections.complete_connect(&self.registry, &asker, stream, out)
            }
            GatewayAnswerKind::Datagrams(socket) => {
                self.datagrams.complete_open(&self.registry, now, &asker, socket, out);
            }
            GatewayAnswerKind::Dns(answer) => {
                datagrams::deliver(self.link, asker.route, &asker.flow, &answer, out);
            }
            GatewayAnswerKind::Nothing => {
                self.connections.reset(&asker);
                self.datagrams.close(&asker);
            }
        }
    }

    /// Opens a connection from the host to a guest. `stream` is the caller's end of it on the host.
    pub(crate) fn connect(
        &mut self,
        route: GuestRoute,
        from: SocketAddr,
        guest: SocketAddr,
        stream: std::net::TcpStream,
    ) -> io::Result<FlowKey> {
        self.connections.connect(&self.registry, route, (from, guest), stream)
    }

    /// Carries datagrams between a socket of the host and a guest.
    pub(crate) fn connect_datagrams(
        &mut self,
        now: Duration,
        route: GuestRoute,
        from: SocketAddr,
        guest: SocketAddr,
        socket: std::net::UdpSocket,
    ) -> io::Result<FlowKey> {
        self.datagrams.connect(&self.registry, now, route, (from, guest), socket)
    }

    /// Tells `opened` how a connection to a guest went, once that is known.
    pub(crate) fn notify_when_open(
        &mut self,
        flow: FlowKey,
        opened: oneshot::Sender<io::Result<()>>,
    ) {
        if let Some(opened) = self.connections.notify_when_open(flow, opened) {
            // Datagrams need no answer, and the caller may not wait any more.
            drop(opened.send(Ok(())));
        }
    }

    /// Notes that a socket of the host has news.
    pub(crate) fn host_is_ready(&mut self, token: Token, (readable, writable): (bool, bool)) {
        if token.0 >= FIRST_DATAGRAM_TOKEN {
            self.datagrams.host_is_ready(token);
        } else {
            self.connections.host_is_ready(token, readable, writable);
        }
    }

    /// Does what has become possible or due.
    pub(crate) fn serve(&mut self, now: Duration, out: &mut Outbox) {
        self.connections.serve(instant(now), out);
        self.datagrams.serve(now, out);
    }

    /// How long nothing has to be served.
    pub(crate) fn poll_timeout(&self, now: Duration, out: &Outbox) -> Option<Duration> {
        let connections = self.connections.poll_timeout(instant(now), out);
        let datagrams = self.datagrams.poll_timeout(now, out);
        connections.into_iter().chain(datagrams).min()
    }

    /// Notes the ports whose links are impaired.
    pub(crate) fn set_impaired(&mut self, ports: BTreeSet<u32>) {
        self.connections.set_impaired(ports);
    }

    /// Ends everything of a port whose guest is gone.
    pub(crate) fn forget(&mut self, port: u32) {
        self.connections.forget(port);
        self.datagrams.forget(port);
    }
}

/// Whether guests ask for names there.
pub(crate) fn is_name_server(destination: SocketAddr) -> bool {
    destination.port() == DNS_PORT && address::is_gateway(destination.ip())
}

fn instant(now: Duration) -> Instant {
    Instant::from_micros(i64::try_from(now.as_micros()).unwrap_or(i64::MAX))
}

/// Fuzzes frames that two guests send to the gateway, with the holder's answers in between.
#[cfg(feature = "unstable-fuzz")]
pub(crate) fn fuzz(data: &[u8]) {
    const MTU: usize = 1500;
    let Some((mode, mut rest)) = data.split_first() else { return };
    let (requests, mut receiver) = tokio::sync::mpsc::channel(PENDING_REQUESTS_MAX);
    let poll = mio::Poll::new().expect("a poller");
    let registry = poll.registry().try_clone().expect("its registry");
    let link = GatewayLink { mtu: MTU, is_bridge: mode & 1 == 1 };
    let (mut gateway, mut out) = (Gateway::new(link, registry, requests), Outbox::default());
    let mut now = Duration::ZERO;
    while let Some(([high, low, control], more)) = rest.split_first_chunk::<3>() {
        let length = usize::from(u16::from_be_bytes([high & 7, *low]));
        let (frame, more) = more.split_at(more.len().min(length));
        let port = 1 + u32::from(control & 1);
        gateway.handle_frame(now, (port, Ipv4Addr::LOCALHOST), (frame, control & 2 != 0), &mut out);
        while let Ok(GatewayRequest { asker, wanted, .. }) = receiver.try_recv() {
            assert_eq!(asker.flow.port, port);
            let given = fuzzed_answer(wanted, control >> 4);
            gateway.handle_answer(now, GatewayAnswer { asker, given }, &mut out);
        }
        now += Duration::from_millis(u64::from(control & 0b1100) * 100);
        gateway.serve(now, &mut out);
        for frame in out.frames.drain(..) {
            assert!(frame.port <= 2, "there is no other guest");
            let longest = frame.header.segment_bytes().unwrap_or(frame.bytes.len());
            assert!(longest <= ETHERNET_BYTES + MTU);
        }
        out.extra_frames = 0;
        rest = more;
    }
    gateway.forget(1);
    gateway.forget(2);
    assert!(gateway.connections.is_empty() && gateway.datagrams.is_empty());
}

#[cfg(feature = "unstable-fuzz")]
fn fuzzed_answer(wanted: GatewayRequestKind, choice: u8) -> GatewayAnswerKind {
    use std::os::fd::OwnedFd;
    let (ours, theirs) = std::os::unix::net::UnixStream::pair().expect("two sockets");
    let error = match choice % 4 {
        0 => None,
        1 if choice & 8 == 0 => Some(io::ErrorKind::TimedOut),
        1 => Some(io::ErrorKind::QuotaExceeded),
        2 => Some(io::ErrorKind::HostUnreachable),
        _ => Some(io::ErrorKind::ConnectionRefused),
    };
    let given = error.map_or(Ok(OwnedFd::from(ours)), |kind| Err(kind.into()));
    if choice & 4 == 0 {
        // The other end answers, and is gone.
        drop(io::Write::write(&mut &theirs, b"hello"));
    }
    match wanted {
        _ if choice == 15 => GatewayAnswerKind::Nothing,
        GatewayRequestKind::Dns(query) => GatewayAnswerKind::Dns(query),
        GatewayRequestKind::Stream => {
            GatewayAnswerKind::Stream(given.map(|fd| (fd.into(), oneshot::channel().0)))
        }
        GatewayRequestKind::Datagrams | GatewayRequestKind::Echo => {
            GatewayAnswerKind::Datagrams(given.map(|fd| (fd.into(), oneshot::channel().0)))
        }
    }
}
