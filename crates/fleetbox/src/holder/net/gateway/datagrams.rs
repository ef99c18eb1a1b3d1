//! Relays guests' UDP datagrams and pings, through one connected host socket for each pair of endpoints.
//!
//! The first packet creates a flow and a request to the *service* (`gateway_service`, on another thread), which applies
//! the egress policy and opens the socket. Packets are queued until it answers. UDP has no close, so flows expire when
//! idle, and are evicted at the limits.
//!
//! A ping is treated as a datagram whose source port is the echo identifier and whose destination port is 0. A lone
//! `port: u32` is not a UDP port, but the switch port that identifies a guest.
//!
//! A *caller*, which is a fleetbox user on the host, can also open a flow to a guest.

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
use crate::sys::system::sockets::drain_error_queue;

/// How long a flow lives after a datagram from the guest, if there is no reply.
const UNANSWERED_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a failure to open a socket is cached. The next datagram after that tries again.
const REFUSED_TIMEOUT: Duration = Duration::from_secs(1);
/// How often the gateway checks that the caller's socket of an idle flow still exists.
const CALLER_CHECK_INTERVAL: Duration = Duration::from_mins(1);
/// How long a flow lives after a reply (RFC 4787, REQ-5).
const ANSWERED_TIMEOUT: Duration = Duration::from_mins(2);
/// The flow limits, in total and per guest.
const FLOWS_MAX: usize = 4096;
const FLOWS_PER_GUEST_MAX: usize = 1024;
/// How many datagrams a flow queues while it waits for its socket.
const WAITING_MAX: usize = 16;
/// How many datagrams are read from one socket before the others get a turn.
const BURST: usize = 64;
const DATAGRAM_BYTES_MAX: usize = 65_535;
const UDP_HEADER_BYTES: usize = 8;

pub(super) struct Datagrams {
    link: GatewayLink,
    flows: HashMap<FlowKey, DatagramFlow>,
    tokens: HashMap<Token, FlowKey>,
    next_token: usize,
    /// For each port, the value of `next_token` at its last eviction. Flows with lower tokens predate that eviction.
    first_token_after_eviction: HashMap<u32, usize>,
    /// Host sockets that may have a datagram or an error to read.
    ready: BTreeSet<Token>,
    /// No flow expires before this. It may be too early, because extending a flow does not update it.
    next_expiry: Option<Duration>,
    buffer: Vec<u8>,
}

struct DatagramFlow {
    route: GuestRoute,
    /// The poll token, which is also the request id. It is never reused, so a late answer cannot reach a newer flow.
    token: Token,
    end: DatagramEnd,
    /// The start of the first packet, to quote in an ICMP error.
    quote: Vec<u8>,
    /// When the last datagram passed.
    last_used: Duration,
    expires_at: Duration,
    /// An error from `send`, kept for `receive` to handle. The socket reports each error only once, to either call.
    send_error: Option<io::Error>,
    /// Dropping this tells the service that the flow has ended.
    guard: Option<oneshot::Sender<()>>,
}

/// The host side of a flow.
enum DatagramEnd {
    /// The datagrams that are waiting for the service to open a socket.
    Pending(Vec<Vec<u8>>),
    Open(UdpSocket),
    /// The flow was opened from the host, and this socket is connected to the caller's.
    Caller(UdpSocket),
    /// The policy forbids the destination, or the socket could not be opened. The flow is kept for a moment, so that a
    /// stream of datagrams does not cause a request each.
    Refused,
}

impl DatagramFlow {
    fn socket(&self) -> Option<&UdpSocket> {
        match &self.end {
            DatagramEnd::Open(socket) | DatagramEnd::Caller(socket) => Some(socket),
            DatagramEnd::Pending(_) | DatagramEnd::Refused => None,
        }
    }

    /// Returns whether the flow is still alive. A caller's flow is renewed for as long as the caller's socket exists.
    fn check_alive(&mut self, now: Duration) -> bool {
        // Closing a UDP socket does not notify its peer, so try to bind the caller's address. That fails while it is in
        // use.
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

    /// Handles a UDP packet from a guest. Returns a request for the service if it is a DNS query or starts a flow.
    /// `is_checked` means that its checksum has already been verified.
    pub(super) fn handle_udp(
        &mut self,
        now: Duration,
        route: GuestRoute,
        ip_payload: &IpPayload<'_>,
        is_checked: bool,
        out: &mut Outbox,
    ) -> Option<(ReplyAddress, GatewayRequestKind)> {
        let IpPayload { from, to, .. } = *ip_payload;
        let packet = UdpPacket::new_checked(ip_payload.payload).ok()?;
        let checksum_ok = is_checked || packet.verify_checksum(&from.into(), &to.into());
        // Destination port 0 would be mistaken for a ping flow.
        if !checksum_ok || packet.dst_port() == 0 {
            return None;
        }
        let guest = SocketAddr::new(from, packet.src_port());
        let flow =
            FlowKey { port: route.port, guest, other: SocketAddr::new(to, packet.dst_port()) };
        let payload = packet.payload();
        if is_name_server(flow.other) {
            // The service answers each DNS query directly, so it needs no flow and no id.
            return Some((
                ReplyAddress { route, flow, id: 0 },
                GatewayRequestKind::Dns(payload.to_vec()),
            ));
        }
        self.forward(now, route, flow, ip_payload, payload, out)
    }

    /// Sends a datagram or an echo request, or queues it until its socket is open. Returns the request for a new flow.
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
                    // `max` keeps this from shortening the longer lifetime that a reply has given the flow.
                    flow.expires_at = flow.expires_at.max(now + UNANSWERED_TIMEOUT);
                    flow.last_used = now;
                    // A datagram that cannot be sent now is dropped, as on any network.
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
        // An expired flow may not have been swept yet.
        self.remove(&key);
        // Counting scans the table, so it is skipped while even the total is below one guest's limit.
        let port_flows = || self.flows.keys().filter(|other| other.port == key.port).count();
        if self.flows.len() >= FLOWS_MAX
            || (self.flows.len() >= FLOWS_PER_GUEST_MAX && port_flows() >= FLOWS_PER_GUEST_MAX)
        {
            self.evict_oldest(key.port);
        }
        // A guest only evicts its own flows, so the table may still be full.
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

    /// Evicts the least recently used quarter of a guest's flows. Nothing signals the end of a flow, and most are a
    /// single request and reply, so old ones are probably finished. Removing many at once saves a scan for each new
    /// flow. Flows that a caller opened are spared, because the guest's next datagram could not recreate them.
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

    /// Handles the service's answer to a request for a socket: sends the queued datagrams, or reports the error.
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
                    let mut first_error = None;
                    for datagram in waiting {
                        let error = socket.send(datagram).err();
                        first_error = first_error.or(error);
                    }
                    flow.send_error = first_error;
                }
                flow.end = DatagramEnd::Open(socket);
                self.ready.insert(flow.token);
            }
            // The guest has too many sockets. The flow is removed instead of marked as refused, so that its next
            // datagram tries again, after an eviction has made room.
            Err(e) if e.kind() == io::ErrorKind::QuotaExceeded => {
                if let DatagramEnd::Pending(waiting) = &flow.end {
                    for _ in waiting {
                        out.count_drop(key.port);
                    }
                }
                self.remove(key);
                // Evicting returns sockets to the guest's quota. A burst of requests fails together, so evict only for
                // a request made since the last eviction. Otherwise each failure would remove another quarter.
                if self.first_token_after_eviction.get(&key.port).is_none_or(|first| id >= first) {
                    self.evict_oldest(key.port);
                }
            }
            Err(e) => {
                let reason = match Refusal::of(&e) {
                    Refusal::Unreachable(reason) => Some(reason),
                    // A ping has no port that could be closed. If the host cannot send it, it gets no reply.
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

    /// Starts relaying datagrams between a guest and a caller on the host, until the caller closes its socket.
    pub(super) fn connect(
        &mut self,
        registry: &Registry,
        now: Duration,
        route: GuestRoute,
        (from, guest): (SocketAddr, SocketAddr),
        socket: std::net::UdpSocket,
    ) -> io::Result<FlowKey> {
        let key = FlowKey { port: route.port, guest, other: from };
        // `insert` assigns this same token below.
        let end = DatagramEnd::Caller(register(registry, Token(self.next_token), socket)?);
        self.insert(key, route, end, (now, CALLER_CHECK_INTERVAL), Vec::new());
        Ok(key)
    }

    /// Removes a flow, unless a newer one has replaced it.
    pub(super) fn close(&mut self, ReplyAddress { flow: key, id, .. }: &ReplyAddress) {
        if self.flows.get(key).is_some_and(|flow| flow.token.0 == *id) {
            self.remove(key);
        }
    }

    /// Records a readiness event for a host socket.
    pub(super) fn host_is_ready(&mut self, token: Token) {
        self.ready.insert(token);
    }

    /// Forwards datagrams from host sockets while the outbox has room, and removes expired flows.
    pub(super) fn serve(&mut self, now: Duration, out: &mut Outbox) {
        for token in std::mem::take(&mut self.ready) {
            let Some(key) = self.tokens.get(&token) else { continue };
            // The poller is edge-triggered, so a socket stays in the set until it has been drained.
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

    /// Forwards up to [`BURST`] datagrams or errors to the guest. Returns whether there may be more.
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
                // `WouldBlock` from an earlier send does not mean that there is nothing to read.
                Err(e) if e.kind() == io::ErrorKind::WouldBlock && is_receiving => return false,
                // An error is reported once, and datagrams may follow it, so keep reading.
                Err(e) => {
                    // Linux also queues a report for each error, which takes up receive buffer space.
                    drain_error_queue(socket.as_fd());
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

    /// How long until [`Datagrams::serve`] has work. Sockets whose port is full do not count as ready.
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

    /// Adds a flow, and returns its unique id.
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

/// Sends a datagram or an echo reply to the guest, from the flow's remote address.
pub(super) fn deliver(
    link: GatewayLink,
    route: GuestRoute,
    key: &FlowKey,
    payload: &[u8],
    out: &mut Outbox,
) {
    let from = key.other;
    let to = key.guest;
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
