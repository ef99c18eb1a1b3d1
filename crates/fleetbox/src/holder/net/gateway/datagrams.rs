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
const UNANSWERED_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a destination that refuses a guest's datagrams is remembered: after that, the next one is tried again.
const REFUSED_TIMEOUT: Duration = Duration::from_secs(1);
/// How often the gateway looks whether a caller's socket for a guest still exists.
const CALLER_CHECK_INTERVAL: Duration = Duration::from_mins(1);
/// How long a guest's datagrams to one place are remembered after an answer (RFC 4787, REQ-5).
const ANSWERED_TIMEOUT: Duration = Duration::from_mins(2);
/// The most flows of all guests together, and of one of them.
const FLOWS_MAX: usize = 4096;
const FLOWS_PER_GUEST_MAX: usize = 1024;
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
    first_token_after_eviction: HashMap<u32, usize>,
    /// Sockets of the host that may have more datagrams.
    ready: BTreeSet<Token>,
    /// No flow ends before this.
    next_expiry: Option<Duration>,
    buffer: Vec<u8>,
}

struct DatagramFlow {
    route: GuestRoute,
    /// No other flow has had it, so an answer that comes late does not reach a newer flow.
    token: Token,
    end: DatagramEnd,
    /// The first packet's beginning, which an error message quotes.
    quote: Vec<u8>,
    /// When the last datagram passed.
    last_used: Duration,
    expires_at: Duration,
    /// The error that a send has returned. The socket reports each error once, to a send or to a receive.
    send_error: Option<io::Error>,
    /// Dropped when the flow ends.
    guard: Option<oneshot::Sender<()>>,
}

enum DatagramEnd {
    Pending(Vec<Vec<u8>>),
    Open(UdpSocket),
    /// It belongs to a caller on this host.
    Caller(UdpSocket),
    /// The guest may not send there, or cannot.
    Refused,
}

impl DatagramFlow {
    fn socket(&self) -> Option<&UdpSocket> {
        match &self.end {
            DatagramEnd::Open(socket) | DatagramEnd::Caller(socket) => Some(socket),
            DatagramEnd::Pending(_) | DatagramEnd::Refused => None,
        }
    }

    /// Whether the flow goes on at this time, and until when.
    fn check_alive(&mut self, now: Duration) -> bool {
        // A port that is bound still belongs to the caller.
        if self.expires_at <= now
            && let DatagramEnd::Caller(socket) = &self.end
            && let Ok(caller) = socket.peer_addr()
            && std::net::UdpSocket::bind(caller).is_err()
        {
            self.expires_at = now + CALLER_CHECK_INTERVAL;
        }
        self.expires_at > now
    }
}

impl Datagrams {
    pub(super) fn new(link: GatewayLink, first_token: usize) -> Self {
        Self {
            link,
            flows: HashMap::new(),
            tokens: HashMap::new(),
            next_token: first_token,
            first_token_after_eviction: HashMap::new(),
            ready: BTreeSet::new(),
            next_expiry: None,
            buffer: vec![0; DATAGRAM_BYTES_MAX],
        }
    }

    /// Takes in a guest's UDP packet.
    pub(super) fn handle_udp(
        &mut self,
        now: Duration,
        route: GuestRoute,
        ip_payload: &IpPayload<'_>,
        is_checked: bool,
        out: &mut Outbox,
    ) -> Option<(ReplyAddress, GatewayRequestKind)> {
        let (from, to) = (ip_payload.from, ip_payload.to);
        let packet = UdpPacket::new_checked(ip_payload.payload).ok()?;
        let checksum_ok = is_checked || packet.verify_checksum(&from.into(), &to.into());
        if !checksum_ok || packet.dst_port() == 0 {
            return None;
        }
        let guest = SocketAddr::new(from, packet.src_port());
        let flow =
            FlowKey { port: route.port, guest, other: SocketAddr::new(to, packet.dst_port()) };
        let payload = packet.payload();
        if is_name_server(flow.other) {
            // Each query is a question of its own.
            return Some((
                ReplyAddress { route, flow, id: 0 },
                GatewayRequestKind::Dns(payload.to_vec()),
            ));
        }
        self.forward(now, route, flow, ip_payload, payload, out)
    }

    /// Passes a datagram or an echo request on, or keeps it until there is a socket for it.
    pub(super) fn forward(
        &mut self,
        now: Duration,
        route: GuestRoute,
        key: FlowKey,
        ip_payload: &IpPayload<'_>,
        payload: &[u8],
        out: &mut Outbox,
    ) -> Option<(ReplyAddress, GatewayRequestKind)> {
        if let Some(flow) = self.flows.get_mut(&key).filter(|flow| flow.expires_at > now) {
            match &mut flow.end {
                DatagramEnd::Pending(waiting) if waiting.len() < WAITING_MAX => {
                    waiting.push(payload.to_vec());
                }
                DatagramEnd::Open(socket) | DatagramEnd::Caller(socket) => {
                    flow.expires_at = flow.expires_at.max(now + UNANSWERED_TIMEOUT);
                    flow.last_used = now;
                    // What cannot be sent now is lost, as on any network.
                    if let Err(e) = socket.send(payload) {
                        flow.send_error = Some(e);
                        self.ready.insert(flow.token);
                    }
                }
                DatagramEnd::Pending(_) => out.count_drop(key.port),
                DatagramEnd::Refused => {}
            }
            return None;
        }
        self.remove(&key);
        let port_flows = || self.flows.keys().filter(|other| other.port == key.port).count();
        if self.flows.len() >= FLOWS_MAX
            || (self.flows.len() >= FLOWS_PER_GUEST_MAX && port_flows() >= FLOWS_PER_GUEST_MAX)
        {
            self.evict_oldest(key.port);
        }
        if self.flows.len() >= FLOWS_MAX {
            out.count_drop(key.port);
            return None;
        }
        let end = DatagramEnd::Pending(vec![payload.to_vec()]);
        let id = self.insert(key, route, end, (now, UNANSWERED_TIMEOUT), ip_payload.quote());
        let kind =
            if key.is_echo() { GatewayRequestKind::Echo } else { GatewayRequestKind::Datagrams };
        Some((ReplyAddress { route, flow: key, id }, kind))
    }

    /// Ends the quarter of a guest's flows that it has not used for the longest time. Nothing tells when a flow is over, and
    /// most flows are a single question and its answer.
    fn evict_oldest(&mut self, port: u32) {
        self.first_token_after_eviction.insert(port, self.next_token);
        let candidates = self
            .flows
            .iter()
            .filter(|(key, flow)| key.port == port && !matches!(flow.end, DatagramEnd::Caller(_)));
        let mut candidates: Vec<_> = candidates.map(|(key, flow)| (flow.last_used, *key)).collect();
        candidates.sort_unstable();
        for (_, key) in &candidates[..candidates.len().div_ceil(4)] {
            self.remove(key);
        }
    }

    /// The socket for a pair of ends is there, or cannot be.
    pub(super) fn complete_open(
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
            register(registry, flow.token, socket)
        });
        match socket {
            Ok(socket) => {
                if let DatagramEnd::Pending(waiting) = &flow.end {
                    let failures =
                        waiting.iter().filter_map(|datagram| socket.send(datagram).err());
                    flow.send_error = failures.reduce(|first, _| first);
                }
                flow.end = DatagramEnd::Open(socket);
                self.ready.insert(flow.token);
            }
            Err(e) if e.kind() == io::ErrorKind::QuotaExceeded => {
                if let DatagramEnd::Pending(waiting) = &flow.end {
                    for _ in waiting {
                        out.count_drop(key.port);
                    }
                }
                self.remove(key);
                if self.first_token_after_eviction.get(&key.port).is_none_or(|first| id >= first) {
                    self.evict_oldest(key.port);
                }
            }
            Err(e) => {
                let reason = match Refusal::of(&e) {
                    Refusal::Unreachable(reason) => Some(reason),
                    // Echo requests go to no port that could be closed. A host that sends none says nothing.
                    Refusal::Reset if !key.is_echo() => Some(Unreachable::Port),
                    Refusal::Silence | Refusal::Reset => None,
                };
                if let Some(reason) = reason {
                    send_unreachable(self.link, key, flow, reason, out);
                }
                flow.end = DatagramEnd::Refused;
                flow.expires_at = now + REFUSED_TIMEOUT;
                self.next_expiry = self.next_expiry.into_iter().chain([flow.expires_at]).min();
            }
        }
    }

    /// Carries datagrams between a guest and a socket of the host, until the socket's peer is gone.
    pub(super) fn connect(
        &mut self,
        registry: &Registry,
        now: Duration,
        route: GuestRoute,
        (from, guest): (SocketAddr, SocketAddr),
        socket: std::net::UdpSocket,
    ) -> io::Result<FlowKey> {
        let key = FlowKey { port: route.port, guest, other: from };
        let end = DatagramEnd::Caller(register(registry, Token(self.next_token), socket)?);
        self.insert(key, route, end, (now, CALLER_CHECK_INTERVAL), Vec::new());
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
        if self.next_expiry.is_none_or(|at| at > now) {
            return;
        }
        let expired: Vec<FlowKey> = self
            .flows
            .iter_mut()
            .filter_map(|(key, flow)| (!flow.check_alive(now)).then_some(*key))
            .collect();
        for key in &expired {
            self.remove(key);
        }
        self.next_expiry = self.flows.values().map(|flow| flow.expires_at).min();
    }

    /// Passes on some datagrams. Returns whether there may be more.
    fn receive(&mut self, now: Duration, key: FlowKey, out: &mut Outbox) -> bool {
        let Some(flow) = self.flows.get_mut(&key) else { return false };
        for _ in 0..BURST {
            let send_error = flow.send_error.take();
            let Some(socket) = flow.socket() else { return false };
            let is_receiving = send_error.is_none();
            match send_error.map_or_else(|| socket.recv(&mut self.buffer), Err) {
                Ok(length) => {
                    flow.last_used = now;
                    flow.expires_at = flow.expires_at.max(now + ANSWERED_TIMEOUT);
                    deliver(self.link, flow.route, &key, &self.buffer[..length], out);
                }
                Err(e) if e.kind() == io::ErrorKind::WouldBlock && is_receiving => return false,
                // An error is reported once, and what comes after it can be read.
                Err(e) => {
                    forget_errors(socket.as_fd());
                    let reason = match Refusal::of(&e) {
                        Refusal::Unreachable(reason) => reason,
                        _ if e.kind() == io::ErrorKind::ConnectionRefused => Unreachable::Port,
                        _ => continue,
                    };
                    send_unreachable(self.link, &key, flow, reason, out);
                }
            }
        }
        true
    }

    /// How long nothing has to be served.
    pub(super) fn poll_timeout(&self, now: Duration, out: &Outbox) -> Option<Duration> {
        let ports = self.ready.iter().filter_map(|token| Some(self.tokens.get(token)?.port));
        if ports.into_iter().any(|port| !out.is_full(port)) {
            return Some(Duration::ZERO);
        }
        self.next_expiry.map(|at| at.saturating_sub(now))
    }

    pub(super) fn forget(&mut self, port: u32) {
        self.first_token_after_eviction.remove(&port);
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
        route: GuestRoute,
        end: DatagramEnd,
        (last_used, lifetime): (Duration, Duration),
        quote: Vec<u8>,
    ) -> usize {
        let expires_at = last_used + lifetime;
        let token = Token(self.next_token);
        self.next_token += 1;
        self.tokens.insert(token, key);
        self.next_expiry = self.next_expiry.into_iter().chain([expires_at]).min();
        self.flows.insert(
            key,
            DatagramFlow {
                route,
                token,
                end,
                quote,
                last_used,
                expires_at,
                send_error: None,
                guard: None,
            },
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

fn register(
    registry: &Registry,
    token: Token,
    socket: std::net::UdpSocket,
) -> io::Result<UdpSocket> {
    socket.set_nonblocking(true)?;
    let mut socket = UdpSocket::from_std(socket);
    registry.register(&mut socket, token, Interest::READABLE)?;
    Ok(socket)
}

fn send_unreachable(
    link: GatewayLink,
    key: &FlowKey,
    flow: &DatagramFlow,
    reason: Unreachable,
    out: &mut Outbox,
) {
    let ends = (key.guest.ip(), key.other.ip());
    local::send_unreachable(link, flow.route, ends, &flow.quote, reason, out);
}

/// Sends a datagram or the answer to an echo request from the other end to the guest.
pub(super) fn deliver(
    link: GatewayLink,
    route: GuestRoute,
    key: &FlowKey,
    payload: &[u8],
    out: &mut Outbox,
) {
    let (from, to) = (key.other, key.guest);
    if key.is_echo() {
        if let Some(reply) = local::echo_reply(payload, to) {
            local::send_echo_reply(link, route, (from.ip(), to), reply, out);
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
        |buffer| buffer.copy_from_slice(payload),
        &ChecksumCapabilities::default(),
    );
    out.send(route, link.mtu, (from.ip(), to.ip()), IpProtocol::Udp, &datagram);
}
