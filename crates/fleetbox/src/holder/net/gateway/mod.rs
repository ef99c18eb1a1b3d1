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
    hop: GuestRoute,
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

const NAMES_PORT: u16 = 53;
/// How many questions wait for the holder. The packet that would cause a further one is lost.
pub(crate) const PENDING_REQUESTS_MAX: usize = 2048;

pub(crate) struct Gateway {
    link: GatewayLink,
    registry: Registry,
    asks: Sender<GatewayRequest>,
    connections: Connections,
    datagrams: Datagrams,
    fragments: Fragments,
}

/// The first token of the gateway's sockets. Those below it belong to the switch.
pub(crate) const FIRST_TOKEN: usize = 1 << 32;
const FIRST_DATAGRAMS: usize = 1 << 48;

impl Gateway {
    pub(crate) fn new(link: GatewayLink, registry: Registry, asks: Sender<GatewayRequest>) -> Self {
        Self {
            link,
            registry,
            asks,
            connections: Connections::new(link, FIRST_TOKEN),
            datagrams: Datagrams::new(link, FIRST_DATAGRAMS),
            fragments: Fragments::default(),
        }
    }

    /// Takes in a frame that a member sent to the gateway or to all. `is_checked` says that the kernel or the switch
    /// has verified the checksum of what it carries.
    pub(crate) fn take(
        &mut self,
        now: Duration,
        (port, member): (u32, Ipv4Addr),
        (frame, is_checked): (&[u8], bool),
        out: &mut Outbox,
    ) {
        let Some((header, packet)) = frame.split_first_chunk::<ETHERNET_BYTES>() else { return };
        let guest = [header[6], header[7], header[8], header[9], header[10], header[11]];
        let gateway = if header.starts_with(&HOST_MAC) { HOST_MAC } else { GATEWAY_MAC };
        let hop = GuestRoute { port, guest, gateway };
        if header[12..] == TYPE_ARP {
            return local::arp(self.link, hop, packet, out);
        }
        let Some(mut carried) = IpPayload::of(packet) else { return };
        if header[0] & 1 == 1 {
            // Of what is sent to all, only questions for the gateway's addresses are for it.
            local::solicited(self.link, hop, &carried, out);
            return;
        }
        let is_whole = carried.part.is_none();
        let joined;
        if let Some(part) = carried.part {
            let Some(whole) = self.fragments.join(now, port, &carried, part) else { return };
            joined = whole;
            carried = IpPayload { payload: &joined, part: None, ..carried };
        }
        let asked = match carried.protocol {
            // TCP makes segments that fit, and the stack reads the packet as it came.
            IpProtocol::Tcp if is_whole => Segment::of(packet, carried, is_checked)
                .and_then(|segment| self.connections.take(instant(now), hop, &segment, out)),
            IpProtocol::Udp => self.datagrams.take(now, hop, &carried, is_checked, out),
            IpProtocol::Icmp | IpProtocol::Icmpv6 => self.take_message(now, hop, &carried, out),
            _ => None,
        };
        if let Some((asker, wanted)) = asked
            && let Err(unasked) = self.asks.try_send(GatewayRequest { member, asker, wanted })
        {
            out.count_drop(port);
            match unasked.into_inner().wanted {
                GatewayRequestKind::Stream => {
                    let silence = Err(io::ErrorKind::TimedOut.into());
                    self.connections.dialled(&self.registry, &asker, silence, out);
                }
                GatewayRequestKind::Datagrams | GatewayRequestKind::Echo => {
                    self.datagrams.close(&asker)
                }
                GatewayRequestKind::Dns(_) => {}
            }
        }
    }

    /// Takes in an ICMP message.
    fn take_message(
        &mut self,
        now: Duration,
        hop: GuestRoute,
        carried: &IpPayload<'_>,
        out: &mut Outbox,
    ) -> Option<(ReplyAddress, GatewayRequestKind)> {
        if local::solicited(self.link, hop, carried, out) {
            return None;
        }
        let ident = local::echo_ident(carried)?;
        let guest = SocketAddr::new(carried.from, ident);
        if self.link.is_own(carried.to) {
            local::echo(self.link, hop, (carried.to, guest), carried.payload, out);
            return None;
        }
        let flow = FlowKey { port: hop.port, guest, other: SocketAddr::new(carried.to, 0) };
        self.datagrams.pass(now, hop, flow, carried, carried.payload, out)
    }

    pub(crate) fn answered(&mut self, now: Duration, answer: GatewayAnswer, out: &mut Outbox) {
        let GatewayAnswer { asker, given } = answer;
        match given {
            GatewayAnswerKind::Stream(stream) => {
                self.connections.dialled(&self.registry, &asker, stream, out)
            }
            GatewayAnswerKind::Datagrams(socket) => {
                self.datagrams.opened(&self.registry, now, &asker, socket, out);
            }
            GatewayAnswerKind::Dns(answer) => {
                datagrams::deliver(self.link, asker.hop, &asker.flow, &answer, out);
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
        hop: GuestRoute,
        from: SocketAddr,
        guest: SocketAddr,
        stream: std::net::TcpStream,
    ) -> io::Result<FlowKey> {
        self.connections.connect(&self.registry, hop, (from, guest), stream)
    }

    /// Carries datagrams between a socket of the host and a guest.
    pub(crate) fn connect_datagrams(
        &mut self,
        now: Duration,
        hop: GuestRoute,
        from: SocketAddr,
        guest: SocketAddr,
        socket: std::net::UdpSocket,
    ) -> io::Result<FlowKey> {
        self.datagrams.connect(&self.registry, now, hop, (from, guest), socket)
    }

    /// Tells `opened` how a connection to a guest went, once that is known.
    pub(crate) fn opening(&mut self, flow: FlowKey, opened: oneshot::Sender<io::Result<()>>) {
        if let Some(opened) = self.connections.opening(flow, opened) {
            // Datagrams need no answer, and the caller may not wait any more.
            drop(opened.send(Ok(())));
        }
    }

    /// Notes that a socket of the host has news.
    pub(crate) fn host_is_ready(&mut self, token: Token, (readable, writable): (bool, bool)) {
        if token.0 >= FIRST_DATAGRAMS {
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
    pub(crate) fn patience(&self, now: Duration, out: &Outbox) -> Option<Duration> {
        let connections = self.connections.patience(instant(now), out);
        let datagrams = self.datagrams.patience(now, out);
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
pub(crate) fn is_name_server(place: SocketAddr) -> bool {
    place.port() == NAMES_PORT && address::is_gateway(place.ip())
}

fn instant(now: Duration) -> Instant {
    Instant::from_micros(i64::try_from(now.as_micros()).unwrap_or(i64::MAX))
}

/// Fuzzes frames that two guests send to the gateway, with the holder's answers in between.
#[cfg(feature = "unstable-fuzz")]
pub(crate) fn fuzz(data: &[u8]) {
    const MTU: usize = 1500;
    let Some((kind, mut rest)) = data.split_first() else { return };
    let (asks, mut asked) = tokio::sync::mpsc::channel(PENDING_REQUESTS_MAX);
    let poll = mio::Poll::new().expect("a poller");
    let registry = poll.registry().try_clone().expect("its registry");
    let link = GatewayLink { mtu: MTU, is_bridge: kind & 1 == 1 };
    let (mut gateway, mut out) = (Gateway::new(link, registry, asks), Outbox::default());
    let mut now = Duration::ZERO;
    while let Some(([high, low, order], more)) = rest.split_first_chunk::<3>() {
        let length = usize::from(u16::from_be_bytes([high & 7, *low]));
        let (frame, more) = more.split_at(more.len().min(length));
        let port = 1 + u32::from(order & 1);
        gateway.take(now, (port, Ipv4Addr::LOCALHOST), (frame, order & 2 != 0), &mut out);
        while let Ok(GatewayRequest { asker, wanted, .. }) = asked.try_recv() {
            assert_eq!(asker.flow.port, port);
            let given = fuzzed_answer(wanted, order >> 4);
            gateway.answered(now, GatewayAnswer { asker, given }, &mut out);
        }
        now += Duration::from_millis(u64::from(order & 0b1100) * 100);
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
