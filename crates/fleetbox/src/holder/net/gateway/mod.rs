//! The guests' default gateway: a userspace NAT that turns their packets into operations on host sockets.
//!
//! Redirecting connections to a proxy in the kernel would let a guest's `connect` succeed before the real destination
//! has answered, and would not work on hosts without network namespaces. passt and slirp4netns are separate Linux-only
//! programs, and each guest would need its own.
//!
//! The gateway runs on the thread of the userspace switch, which reads and writes the frames. It requests every
//! outbound socket from the *service* (`gateway_service`), which runs on another thread and applies the egress policy.
//!
//! 1. [`Gateway::handle_frame`] receives a frame. `segment` parses the packet, and `fragment` reassembles it if needed.
//! 2. `local` answers ARP, neighbour discovery and pings to the gateway itself. TCP goes to `tcp`, which keeps one
//!    `flow` per connection. UDP and other pings go to `datagrams`.
//! 3. A DNS query, or the first packet of a flow, produces a [`GatewayRequest`]. The service's response arrives later,
//!    in [`Gateway::handle_answer`].
//! 4. [`Gateway::serve`] relays data for the flows that are ready, and runs timers.
//! 5. Frames for guests collect in an [`Outbox`] (`wire`), which the switch sends.
//!
//! A `port: u32` is always a switch port, not a TCP or UDP port. It identifies a guest. The exception is [`BRIDGE`],
//! the port that leads to the kernel's bridge if the guests are attached there.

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

/// How to address a frame to a guest: its switch port, and the destination and source MAC addresses.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct GuestRoute {
    pub port: u32,
    pub guest: Mac,
    pub gateway: Mac,
}

/// A request to the service, which applies the member's egress policy.
#[derive(Debug)]
pub(crate) struct GatewayRequest {
    /// The address of the member that owns the ingress port, whatever source address the guest put in the packet.
    pub member: Ipv4Addr,
    pub reply_to: ReplyAddress,
    pub kind: GatewayRequestKind,
}

/// Identifies the flow that an answer is for.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ReplyAddress {
    /// The guest's endpoint, and as `other` the destination that it wants to reach.
    pub flow: FlowKey,
    route: GuestRoute,
    /// Distinguishes the flow from a later one between the same endpoints.
    id: usize,
}

#[derive(Debug)]
pub(crate) enum GatewayRequestKind {
    /// A TCP connection from the host to the destination.
    Stream,
    /// A UDP socket that is connected to the destination.
    Datagrams,
    /// A ping socket that is connected to the destination.
    Echo,
    /// A DNS query to resolve.
    Dns(Vec<u8>),
}

#[derive(Debug)]
pub(crate) struct GatewayAnswer {
    pub reply_to: ReplyAddress,
    pub outcome: GatewayAnswerKind,
}

#[derive(Debug)]
pub(crate) enum GatewayAnswerKind {
    /// The connection, and a guard. Dropping the guard tells the service that the flow has ended.
    Stream(io::Result<(std::net::TcpStream, oneshot::Sender<()>)>),
    /// The UDP or ping socket, and its guard. `QuotaExceeded` means that the guest has too many sockets.
    Datagrams(io::Result<(std::net::UdpSocket, oneshot::Sender<()>)>),
    Dns(Vec<u8>),
    /// The policy no longer allows this flow. It can follow a successful answer at any time.
    Revoked,
}

/// How a host socket's error is reported to the guest.
enum Refusal {
    /// No reply, so the guest retries or times out. This is for a destination that was silent too, and for a guest that
    /// has too many sockets at the moment.
    Silence,
    /// An ICMP error, as from a router.
    Unreachable(Unreachable),
    /// The answer of a closed port. This covers all other errors, including a refusal by the policy.
    Reset,
}

impl Refusal {
    fn of(error: &io::Error) -> Self {
        let lacks_family = Errno::from_io_error(error) == Some(Errno::AFNOSUPPORT);
        match error.kind() {
            io::ErrorKind::TimedOut | io::ErrorKind::QuotaExceeded => Self::Silence,
            // A host with IPv6 disabled has no source address, or cannot create IPv6 sockets at all.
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
    /// Whether the guests are behind a kernel bridge, which splits large segments and fills in their checksums.
    pub is_bridge: bool,
}

const DNS_PORT: u16 = 53;
/// The capacity of the request queue. When it is full, a packet that needs a request is dropped.
pub(crate) const PENDING_REQUESTS_MAX: usize = 2048;

pub(crate) struct Gateway {
    link: GatewayLink,
    registry: Registry,
    requests: Sender<GatewayRequest>,
    connections: Connections,
    datagrams: Datagrams,
    fragments: Fragments,
}

/// The first poll token of the gateway's sockets. Lower tokens belong to the switch.
pub(crate) const FIRST_TOKEN: usize = 1 << 32;
/// The first poll token of UDP and ping sockets. The range below it is for TCP.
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

    /// Handles a frame that a member sent to the gateway, or to a broadcast or multicast address. `is_checked` means
    /// that the kernel or the switch has already verified its TCP or UDP checksum.
    pub(crate) fn handle_frame(
        &mut self,
        now: Duration,
        (port, member): (u32, Ipv4Addr),
        (frame, is_checked): (&[u8], bool),
        out: &mut Outbox,
    ) {
        let Some((header, packet)) = frame.split_first_chunk::<ETHERNET_BYTES>() else { return };
        let guest = [header[6], header[7], header[8], header[9], header[10], header[11]];
        // Without a kernel bridge the gateway also acts as the host, so reply from the MAC address that the guest used.
        let gateway = if header.starts_with(&HOST_MAC) { HOST_MAC } else { GATEWAY_MAC };
        let route = GuestRoute { port, guest, gateway };
        if header[12..] == TYPE_ARP {
            return local::answer_arp(self.link, route, packet, out);
        }
        let Some(mut ip_payload) = IpPayload::parse(packet) else { return };
        let is_multicast = header[0] & 1 == 1;
        if is_multicast {
            // Multicast is not routed. Only neighbour solicitations concern the gateway.
            local::answer_solicitation(self.link, route, &ip_payload, out);
            return;
        }
        // `part` is set if the packet is an IP fragment.
        let is_whole = ip_payload.part.is_none();
        let reassembled;
        if let Some(part) = ip_payload.part {
            let Some(whole) = self.fragments.join(now, port, &ip_payload, part) else { return };
            reassembled = whole;
            ip_payload = IpPayload { payload: &reassembled, part: None, ..ip_payload };
        }
        let request = match ip_payload.protocol {
            // Fragmented TCP is dropped: senders size their segments to fit, and smoltcp is handed the original packet
            // rather than the reassembled payload.
            IpProtocol::Tcp if is_whole => {
                Segment::parse(packet, ip_payload, is_checked).and_then(|segment| {
                    self.connections.handle_segment(instant(now), route, &segment, out)
                })
            }
            IpProtocol::Udp => self.datagrams.handle_udp(now, route, &ip_payload, is_checked, out),
            IpProtocol::Icmp | IpProtocol::Icmpv6 => self.handle_icmp(now, route, &ip_payload, out),
            _ => None,
        };
        if let Some((reply_to, kind)) = request
            && let Err(rejected) = self.requests.try_send(GatewayRequest { member, reply_to, kind })
        {
            // No answer will come, so silently remove the flow that was just created. The guest's next attempt then
            // makes a new request.
            out.count_drop(port);
            match rejected.into_inner().kind {
                GatewayRequestKind::Stream => {
                    // A timeout maps to `Refusal::Silence`, which removes the connection and sends the guest nothing.
                    let silence = Err(io::ErrorKind::TimedOut.into());
                    self.connections.complete_connect(&self.registry, &reply_to, silence, out);
                }
                GatewayRequestKind::Datagrams | GatewayRequestKind::Echo => {
                    self.datagrams.close(&reply_to);
                }
                GatewayRequestKind::Dns(_) => {}
            }
        }
    }

    /// Handles neighbour solicitations and echo requests. Other ICMP messages are dropped.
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
        // A ping is tracked like a UDP flow, with its identifier as the source port and 0 as the destination port.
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

    /// Applies the service's answer to an earlier request.
    pub(crate) fn handle_answer(&mut self, now: Duration, answer: GatewayAnswer, out: &mut Outbox) {
        let GatewayAnswer { reply_to, outcome } = answer;
        match outcome {
            GatewayAnswerKind::Stream(stream) => {
                self.connections.complete_connect(&self.registry, &reply_to, stream, out);
            }
            GatewayAnswerKind::Datagrams(socket) => {
                self.datagrams.complete_open(&self.registry, now, &reply_to, socket, out);
            }
            GatewayAnswerKind::Dns(answer) => {
                datagrams::deliver(self.link, reply_to.route, &reply_to.flow, &answer, out);
            }
            GatewayAnswerKind::Revoked => {
                // The two tables draw their ids from separate ranges, so at most one of these calls matches.
                self.connections.reset(&reply_to);
                self.datagrams.close(&reply_to);
            }
        }
    }

    /// Opens a TCP connection to a guest, and relays it to `stream`, which is connected to the caller.
    pub(crate) fn connect(
        &mut self,
        route: GuestRoute,
        from: SocketAddr,
        guest: SocketAddr,
        stream: std::net::TcpStream,
    ) -> io::Result<FlowKey> {
        self.connections.connect(&self.registry, route, (from, guest), stream)
    }

    /// Starts relaying datagrams between a host socket and a guest.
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

    /// Sends the outcome of a connection to a guest to `opened`, once the handshake has succeeded or failed.
    pub(crate) fn notify_when_open(
        &mut self,
        flow: FlowKey,
        opened: oneshot::Sender<io::Result<()>>,
    ) {
        if let Some(opened) = self.connections.notify_when_open(flow, opened) {
            // A UDP flow has no handshake, so it is open already. The caller may have stopped waiting.
            drop(opened.send(Ok(())));
        }
    }

    /// Records a readiness event for a host socket. The I/O happens in [`Gateway::serve`].
    pub(crate) fn host_is_ready(&mut self, token: Token, (readable, writable): (bool, bool)) {
        if token.0 >= FIRST_DATAGRAM_TOKEN {
            self.datagrams.host_is_ready(token);
        } else {
            self.connections.host_is_ready(token, readable, writable);
        }
    }

    /// Relays data for the flows that are ready, and runs expired timers.
    pub(crate) fn serve(&mut self, now: Duration, out: &mut Outbox) {
        self.connections.serve(instant(now), out);
        self.datagrams.serve(now, out);
    }

    /// How long the event loop may sleep before it calls [`Gateway::serve`]. `None` means until the next event.
    pub(crate) fn poll_timeout(&self, now: Duration, out: &Outbox) -> Option<Duration> {
        let connections = self.connections.poll_timeout(instant(now), out);
        let datagrams = self.datagrams.poll_timeout(now, out);
        connections.into_iter().chain(datagrams).min()
    }

    /// Sets the ports that have a link fault. Their TCP connections use congestion control, which would only slow down
    /// a healthy link.
    pub(crate) fn set_impaired(&mut self, ports: BTreeSet<u32>) {
        self.connections.set_impaired(ports);
    }

    /// Removes all flows of a port whose guest is gone.
    pub(crate) fn forget(&mut self, port: u32) {
        self.connections.forget(port);
        self.datagrams.forget(port);
    }
}

/// Whether this is the address of the gateway's DNS server.
pub(crate) fn is_name_server(destination: SocketAddr) -> bool {
    destination.port() == DNS_PORT && address::is_gateway(destination.ip())
}

fn instant(now: Duration) -> Instant {
    Instant::from_micros(i64::try_from(now.as_micros()).unwrap_or(i64::MAX))
}

/// Fuzzes frames that two guests send to the gateway, with the service's answers in between.
#[cfg(feature = "unstable-fuzz")]
pub(crate) fn fuzz(data: &[u8]) {
    const MTU: usize = 1500;
    let Some((mode, mut rest)) = data.split_first() else { return };
    let (requests, mut receiver) = tokio::sync::mpsc::channel(PENDING_REQUESTS_MAX);
    let poll = mio::Poll::new().expect("a poller");
    let registry = poll.registry().try_clone().expect("its registry");
    let link = GatewayLink { mtu: MTU, is_bridge: mode & 1 == 1 };
    let mut gateway = Gateway::new(link, registry, requests);
    let mut out = Outbox::default();
    let mut now = Duration::ZERO;
    // Each frame follows its length and a control byte. Bit 0 of that byte selects the port, bit 1 skips the checksum,
    // bits 2 and 3 advance the clock, and the rest select the service's answer.
    while let Some(([high, low, control], more)) = rest.split_first_chunk::<3>() {
        let length = usize::from(u16::from_be_bytes([high & 7, *low]));
        let (frame, more) = more.split_at(more.len().min(length));
        let port = 1 + u32::from(control & 1);
        gateway.handle_frame(now, (port, Ipv4Addr::LOCALHOST), (frame, control & 2 != 0), &mut out);
        while let Ok(GatewayRequest { reply_to, kind, .. }) = receiver.try_recv() {
            assert_eq!(reply_to.flow.port, port);
            let outcome = fuzzed_answer(kind, control >> 4);
            gateway.handle_answer(now, GatewayAnswer { reply_to, outcome }, &mut out);
        }
        now += Duration::from_millis(u64::from(control & 0b1100) * 100);
        gateway.serve(now, &mut out);
        for frame in out.frames.drain(..) {
            assert!(frame.port <= 2, "there is no other guest");
            let longest = frame.header.segment_bytes().unwrap_or(frame.bytes.len());
            assert!(longest <= ETHERNET_BYTES + MTU);
        }
        // This counts the frames that splitting large ones would add. The switch resets it when it sends them.
        out.extra_frames = 0;
        rest = more;
    }
    gateway.forget(1);
    gateway.forget(2);
    assert!(gateway.connections.is_empty() && gateway.datagrams.is_empty());
}

#[cfg(feature = "unstable-fuzz")]
fn fuzzed_answer(kind: GatewayRequestKind, choice: u8) -> GatewayAnswerKind {
    use std::os::fd::OwnedFd;
    let (ours, theirs) = std::os::unix::net::UnixStream::pair().expect("two sockets");
    let error = match choice % 4 {
        0 => None,
        1 if choice & 8 == 0 => Some(io::ErrorKind::TimedOut),
        1 => Some(io::ErrorKind::QuotaExceeded),
        2 => Some(io::ErrorKind::HostUnreachable),
        _ => Some(io::ErrorKind::ConnectionRefused),
    };
    let outcome = error.map_or(Ok(OwnedFd::from(ours)), |kind| Err(kind.into()));
    if choice & 4 == 0 {
        // The peer sends some data before it closes.
        drop(io::Write::write(&mut &theirs, b"hello"));
    }
    match kind {
        _ if choice == 15 => GatewayAnswerKind::Revoked,
        GatewayRequestKind::Dns(query) => GatewayAnswerKind::Dns(query),
        GatewayRequestKind::Stream => {
            GatewayAnswerKind::Stream(outcome.map(|fd| (fd.into(), oneshot::channel().0)))
        }
        GatewayRequestKind::Datagrams | GatewayRequestKind::Echo => {
            GatewayAnswerKind::Datagrams(outcome.map(|fd| (fd.into(), oneshot::channel().0)))
        }
    }
}
