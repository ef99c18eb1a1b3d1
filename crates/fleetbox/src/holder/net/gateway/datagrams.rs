//! Owns the guests' datagrams and echo requests to the gateway and through it: a socket of the host for each pair of
//! ends, for as long as it is used. It must not decide where a guest may send.
//!
//! The port of an echo request's sender is its identifier, and that of its destination is 0.

use std::collections::{BTreeSet, HashMap};
use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::time::Duration;

use mio::net::UdpSocket;
use mio::{Interest, Registry, Token};
use smoltcp::phy::ChecksumCapabilities;
use smoltcp::wire::{IpProtocol, UdpPacket, UdpRepr};
use tokio::sync::oneshot;

use super::local::{self, Unreachable};
use super::segment::IpPayload;
use super::tcp::FlowKey;
use super::wire::Outbox;
use super::{GatewayLink, GatewayRequestKind, GuestRoute, Refusal, ReplyAddress, is_name_server};
use crate::sys::system::sockets::forget_errors;

/// How long a guest's datagrams to one place are remembered without an answer.
const DATAGRAMS_SILENT: Duration = Duration::from_secs(30);
/// How long a destination that refuses a guest's datagrams is remembered: after that, the next one is tried again.
const DATAGRAMS_REFUSED: Duration = Duration::from_secs(1);
/// How often the gateway looks whether a caller's socket for a guest still exists.
const DATAGRAMS_OF_HOST: Duration = Duration::from_mins(1);
/// How long a guest's datagrams to one place are remembered after an answer (RFC 4787, REQ-5).
const DATAGRAMS_ANSWERED: Duration = Duration::from_mins(2);
/// The most flows of all guests together, and of one of them.
const FLOWS_MAX: usize = 4096;
const FLOWS_EACH_MAX: usize = 1024;
/// How many datagrams wait while it is decided whether they may be sent.
const WAITING_MAX: usize = 16;
/// How many datagrams of one socket are carried before those of others.
const BURST: usize = 64;
const DATAGRAM_BYTES_MAX: usize = 65_535;
const UDP_HEADER_BYTES: usize = 8;

pub(super) struct Datagrams {
    link: GatewayLink,
    flows: HashMap<FlowKey, DatagramFlow>,
    tokens: HashMap<Token, FlowKey>,
    next_token: usize,
    /// For each port, the first token after room was last made there. Flows before it were refused before that.
    room_made: HashMap<u32, usize>,
    /// Sockets of the host that may have more datagrams.
    ready: BTreeSet<Token>,
    /// No flow ends before this.
    next_end: Option<Duration>,
    buffer: Vec<u8>,
}

struct DatagramFlow {
    hop: GuestRoute,
    /// No other flow has had it, so an answer that comes late does not reach a newer flow.
    token: Token,
    end: DatagramEnd,
    /// The first packet's beginning, which an error message quotes.
    quote: Vec<u8>,
    /// When the last datagram passed.
    used: Duration,
    until: Duration,
    /// The error that a send has returned. The socket reports each error once, to a send or to a receive.
    failure: Option<io::Error>,
    /// Dropped when the flow ends.
    guard: Option<oneshot::Sender<()>>,
}

enum DatagramEnd {
    Awaited(Vec<Vec<u8>>),
    Open(UdpSocket),
    /// It belongs to a caller on this host.
    OfHost(UdpSocket),
    /// The guest may not send there, or cannot.
    Refused,
}

impl DatagramFlow {
    fn socket(&self) -> Option<&UdpSocket> {
        match &self.end {
            DatagramEnd::Open(socket) | DatagramEnd::OfHost(socket) => Some(socket),
            DatagramEnd::Awaited(_) | DatagramEnd::Refused => None,
        }
    }

    /// Whether the flow goes on at this time, and until when.
    fn stays(&mut self, now: Duration) -> bool {
        // A port that is bound still belongs to the caller.
        if self.until <= now
            && let DatagramEnd::OfHost(socket) = &self.end
            && let Ok(caller) = socket.peer_addr()
            && std::net::UdpSocket::bind(caller).is_err()
        {
            self.until = now + DATAGRAMS_OF_HOST;
        }
        self.until > now
    }
}

impl Datagrams {
    pub(super) fn new(link: GatewayLink, first_token: usize) -> Self {
        Self {
            link,
            flows: HashMap::new(),
            tokens: HashMap::new(),
            next_token: first_token,
            room_made: HashMap::new(),
            ready: BTreeSet::new(),
            next_end: None,
            buffer: vec![0; DATAGRAM_BYTES_MAX],
        }
    }

    /// Takes in a guest's UDP packet.
    pub(super) fn take(
        &mut self,
        now: Duration,
        hop: GuestRoute,
        carried: &IpPayload<'_>,
        is_checked: bool,
        out: &mut Outbox,
    ) -> Option<(ReplyAddress, GatewayRequestKind)> {
        let (from, to) = (carried.from, carried.to);
        let packet = UdpPacket::new_checked(carried.payload).ok()?;
        let is_right = is_checked || packet.verify_checksum(&from.into(), &to.into());
        if !is_right || packet.dst_port() == 0 {
            return None;
        }
        let guest = SocketAddr::new(from, packet.src_port());
        let flow = FlowKey { port: hop.port, guest, other: SocketAddr::new(to, packet.dst_port()) };
        let payload = packet.payload();
        if is_name_server(flow.other) {
            // Each query is a question of its own.
            return Some((
                ReplyAddress { hop, flow, id: 0 },
                GatewayRequestKind::Dns(payload.to_vec()),
            ));
        }
        self.pass(now, hop, flow, carried, payload, out)
    }

    /// Passes a datagram or an echo request on, or keeps it until there is a socket for it.
    pub(super) fn pass(
        &mut self,
        now: Duration,
        hop: GuestRoute,
        key: FlowKey,
        carried: &IpPayload<'_>,
        payload: &[u8],
        out: &mut Outbox,
    ) -> Option<(ReplyAddress, GatewayRequestKind)> {
        if let Some(flow) = self.flows.get_mut(&key).filter(|flow| flow.until > now) {
            match &mut flow.end {
                DatagramEnd::Awaited(waiting) if waiting.len() < WAITING_MAX => {
                    waiting.push(payload.to_vec());
                }
                DatagramEnd::Open(socket) | DatagramEnd::OfHost(socket) => {
                    flow.until = flow.until.max(now + DATAGRAMS_SILENT);
                    flow.used = now;
                    // What cannot be sent now is lost, as on any network.
                    if let Err(e) = socket.send(payload) {
                        flow.failure = Some(e);
                        self.ready.insert(flow.token);
                    }
                }
                DatagramEnd::Awaited(_) => out.count_drop(key.port),
                DatagramEnd::Refused => {}
            }
            return None;
        }
        self.remove(&key);
        let of_port = || self.flows.keys().filter(|other| other.port == key.port).count();
        if self.flows.len() >= FLOWS_MAX
            || (self.flows.len() >= FLOWS_EACH_MAX && of_port() >= FLOWS_EACH_MAX)
        {
            self.make_room(key.port);
        }
        if self.flows.len() >= FLOWS_MAX {
            out.count_drop(key.port);
            return None;
        }
        let end = DatagramEnd::Awaited(vec![payload.to_vec()]);
        let id = self.insert(key, hop, end, (now, DATAGRAMS_SILENT), carried.quote());
        let wanted =
            if key.is_echo() { GatewayRequestKind::Echo } else { GatewayRequestKind::Datagrams };
        Some((ReplyAddress { hop, flow: key, id }, wanted))
    }

    /// Ends the quarter of a guest's flows that it has not used for the longest time. Nothing tells when a flow is over, and
    /// most flows are a single question and its answer.
    fn make_room(&mut self, port: u32) {
        self.room_made.insert(port, self.next_token);
        let own = self
            .flows
            .iter()
            .filter(|(key, flow)| key.port == port && !matches!(flow.end, DatagramEnd::OfHost(_)));
        let mut own: Vec<_> = own.map(|(key, flow)| (flow.used, *key)).collect();
        own.sort_unstable();
        for (_, key) in &own[..own.len().div_ceil(4)] {
            self.remove(key);
        }
    }

    /// The socket for a pair of ends is there, or cannot be.
    pub(super) fn opened(
        &mut self,
        registry: &Registry,
        now: Duration,
        ReplyAddress { flow: key, id, .. }: &ReplyAddress,
        socket: io::Result<(std::net::UdpSocket, oneshot::Sender<()>)>,
        out: &mut Outbox,
    ) {
        let Some(flow) = self.flows.get_mut(key).filter(|flow| flow.token.0 == *id) else { return };
        let socket = socket.and_then(|(socket, guard)| {
            flow.guard = Some(guard);
            registered(registry, flow.token, socket)
        });
        match socket {
            Ok(socket) => {
                if let DatagramEnd::Awaited(waiting) = &flow.end {
                    let failures =
                        waiting.iter().filter_map(|datagram| socket.send(datagram).err());
                    flow.failure = failures.reduce(|first, _| first);
                }
                flow.end = DatagramEnd::Open(socket);
                self.ready.insert(flow.token);
            }
            Err(e) if e.kind() == io::ErrorKind::QuotaExceeded => {
                if let DatagramEnd::Awaited(waiting) = &flow.end {
                    for _ in waiting {
                        out.count_drop(key.port);
                    }
                }
                self.remove(key);
                if self.room_made.get(&key.port).is_none_or(|first| id >= first) {
                    self.make_room(key.port);
                }
            }
            Err(e) => {
                let why = match Refusal::of(&e) {
                    Refusal::Unreachable(why) => Some(why),
                    // Echo requests go to no port that could be closed. A host that sends none says nothing.
                    Refusal::Reset if !key.is_echo() => Some(Unreachable::Port),
                    Refusal::Silence | Refusal::Reset => None,
                };
                if let Some(why) = why {
                    refuse(self.link, key, flow, why, out);
                }
                flow.end = DatagramEnd::Refused;
                flow.until = now + DATAGRAMS_REFUSED;
                self.next_end = self.next_end.into_iter().chain([flow.until]).min();
            }
        }
    }

    /// Carries datagrams between a guest and a socket of the host, until the socket's peer is gone.
    pub(super) fn connect(
        &mut self,
        registry: &Registry,
        now: Duration,
        hop: GuestRoute,
        (from, guest): (SocketAddr, SocketAddr),
        socket: std::net::UdpSocket,
    ) -> io::Result<FlowKey> {
        let key = FlowKey { port: hop.port, guest, other: from };
        let end = DatagramEnd::OfHost(registered(registry, Token(self.next_token), socket)?);
        self.insert(key, hop, end, (now, DATAGRAMS_OF_HOST), Vec::new());
        Ok(key)
    }

    /// Ends a flow that the guest may not have any more.
    pub(super) fn close(&mut self, ReplyAddress { flow: key, id, .. }: &ReplyAddress) {
        if self.flows.get(key).is_some_and(|flow| flow.token.0 == *id) {
            self.remove(key);
        }
    }

    /// Notes that a socket of the host has news.
    pub(super) fn host_is_ready(&mut self, token: Token) {
        self.ready.insert(token);
    }

    /// Passes on what has arrived at sockets of the host, as far as there is room, and forgets what is over.
    pub(super) fn serve(&mut self, now: Duration, out: &mut Outbox) {
        for token in std::mem::take(&mut self.ready) {
            let Some(key) = self.tokens.get(&token) else { continue };
            if out.is_full(key.port) || self.receive(now, *key, out) {
                self.ready.insert(token);
            }
        }
        if self.next_end.is_none_or(|at| at > now) {
            return;
        }
        let over: Vec<FlowKey> = self
            .flows
            .iter_mut()
            .filter_map(|(key, flow)| (!flow.stays(now)).then_some(*key))
            .collect();
        for key in &over {
            self.remove(key);
        }
        self.next_end = self.flows.values().map(|flow| flow.until).min();
    }

    /// Passes on some datagrams. Returns whether there may be more.
    fn receive(&mut self, now: Duration, key: FlowKey, out: &mut Outbox) -> bool {
        let Some(flow) = self.flows.get_mut(&key) else { return false };
        for _ in 0..BURST {
            let failure = flow.failure.take();
            let Some(socket) = flow.socket() else { return false };
            let is_receiving = failure.is_none();
            match failure.map_or_else(|| socket.recv(&mut self.buffer), Err) {
                Ok(length) => {
                    flow.used = now;
                    flow.until = flow.until.max(now + DATAGRAMS_ANSWERED);
                    deliver(self.link, flow.hop, &key, &self.buffer[..length], out);
                }
                Err(e) if e.kind() == io::ErrorKind::WouldBlock && is_receiving => return false,
                // An error is reported once, and what comes after it can be read.
                Err(e) => {
                    forget_errors(socket.as_fd());
                    let why = match Refusal::of(&e) {
                        Refusal::Unreachable(why) => why,
                        _ if e.kind() == io::ErrorKind::ConnectionRefused => Unreachable::Port,
                        _ => continue,
                    };
                    refuse(self.link, &key, flow, why, out);
                }
            }
        }
        true
    }

    /// How long nothing has to be served.
    pub(super) fn patience(&self, now: Duration, out: &Outbox) -> Option<Duration> {
        let ports = self.ready.iter().filter_map(|token| Some(self.tokens.get(token)?.port));
        if ports.into_iter().any(|port| !out.is_full(port)) {
            return Some(Duration::ZERO);
        }
        self.next_end.map(|at| at.saturating_sub(now))
    }

    pub(super) fn forget(&mut self, port: u32) {
        self.room_made.remove(&port);
        let gone: Vec<FlowKey> =
            self.flows.keys().filter(|key| key.port == port).copied().collect();
        for key in &gone {
            self.remove(key);
        }
    }

    #[cfg(feature = "unstable-fuzz")]
    pub(super) fn is_empty(&self) -> bool {
        self.flows.is_empty() && self.tokens.is_empty()
    }

    /// Returns the number that no other flow has had.
    fn insert(
        &mut self,
        key: FlowKey,
        hop: GuestRoute,
        end: DatagramEnd,
        (used, lifetime): (Duration, Duration),
        quote: Vec<u8>,
    ) -> usize {
        let until = used + lifetime;
        let token = Token(self.next_token);
        self.next_token += 1;
        self.tokens.insert(token, key);
        self.next_end = self.next_end.into_iter().chain([until]).min();
        self.flows.insert(
            key,
            DatagramFlow { hop, token, end, quote, used, until, failure: None, guard: None },
        );
        token.0
    }

    fn remove(&mut self, key: &FlowKey) {
        if let Some(flow) = self.flows.remove(key) {
            self.tokens.remove(&flow.token);
            self.ready.remove(&flow.token);
        }
    }
}

fn registered(
    registry: &Registry,
    token: Token,
    socket: std::net::UdpSocket,
) -> io::Result<UdpSocket> {
    socket.set_nonblocking(true)?;
    let mut socket = UdpSocket::from_std(socket);
    registry.register(&mut socket, token, Interest::READABLE)?;
    Ok(socket)
}

fn refuse(
    link: GatewayLink,
    key: &FlowKey,
    flow: &DatagramFlow,
    why: Unreachable,
    out: &mut Outbox,
) {
    let ends = (key.guest.ip(), key.other.ip());
    local::unreachable(link, flow.hop, ends, &flow.quote, why, out);
}

/// Sends a datagram or the answer to an echo request from the other end to the guest.
pub(super) fn deliver(
    link: GatewayLink,
    hop: GuestRoute,
    key: &FlowKey,
    payload: &[u8],
    out: &mut Outbox,
) {
    let (from, to) = (key.other, key.guest);
    if key.is_echo() {
        if let Some(reply) = local::echo_reply(payload, to) {
            local::echo(link, hop, (from.ip(), to), reply, out);
        }
        return;
    }
    let mut datagram = vec![0; UDP_HEADER_BYTES + payload.len()];
    let udp = UdpRepr { src_port: from.port(), dst_port: to.port() };
    udp.emit(
        &mut UdpPacket::new_unchecked(&mut datagram[..]),
        &from.ip().into(),
        &to.ip().into(),
        payload.len(),
        |room| room.copy_from_slice(payload),
        &ChecksumCapabilities::default(),
    );
    out.send(hop, link.mtu, (from.ip(), to.ip()), IpProtocol::Udp, &datagram);
}
