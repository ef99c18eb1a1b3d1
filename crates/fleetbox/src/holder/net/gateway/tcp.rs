//! The gateway's TCP connection table. It matches segments to connections, and schedules their I/O and timers.
//!
//! A guest's SYN creates a [`Flow`] and a request to the *service* (`gateway_service`, on another thread), which
//! applies the egress policy and connects to the destination. Segments, socket events and timers put a connection in
//! its port's ready queue, and [`Connections::serve`] works through those queues, so idle connections are never
//! visited.
//!
//! A `port: u32` is not a TCP port, but the switch port that identifies a guest.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use mio::net::TcpStream;
use mio::{Interest, Registry, Token};
use smoltcp::iface::{Config, Interface};
use smoltcp::time::{Duration as StackDuration, Instant};
use smoltcp::wire::HardwareAddress;
use tokio::sync::oneshot;

use super::flow::{Flow, FlowState, LARGE_BUFFER_BYTES, SMALL_BUFFER_BYTES};
use super::segment::Segment;
use super::wire::{FlowDevice, Outbox};
use super::{GatewayLink, GatewayRequestKind, GuestRoute, Refusal, ReplyAddress, local};

/// A connection in TIME-WAIT is dropped if its next timer is further away than this. Such a timer only waits for late
/// packets, whereas a nearer one may still send the final ACK.
const FINAL_ACK_WAIT: Duration = Duration::from_secs(1);

/// Identifies a TCP, UDP or ping flow by the guest's switch port and the two endpoints as the guest sees them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct FlowKey {
    pub port: u32,
    pub guest: SocketAddr,
    /// The far end: the destination of a flow that the guest opened, or the host's source address for one to the guest.
    pub other: SocketAddr,
}

impl FlowKey {
    /// Whether this is a ping flow, which has no destination port.
    pub(super) fn is_echo(&self) -> bool {
        self.other.port() == 0
    }
}

/// The connection limits, in total and per guest. Further SYNs are dropped, as by a router whose table is full.
const FLOWS_MAX: usize = 16_384;
const FLOWS_PER_GUEST_MAX: usize = 4096;
/// How many connections of one guest have large buffers. Further ones get small buffers, which bounds the memory that a
/// guest can occupy.
const LARGE_FLOWS_PER_GUEST_MAX: usize = 32;

/// How many connections one guest has.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct FlowCount {
    all: usize,
    large: usize,
}

pub(super) struct Connections {
    stack: Interface,
    link: GatewayLink,
    flows: HashMap<FlowKey, TcpEntry>,
    counts: HashMap<u32, FlowCount>,
    tokens: HashMap<Token, FlowKey>,
    next_token: usize,
    /// The next deadline of each connection, earliest first.
    due: BTreeSet<(Instant, FlowKey)>,
    /// For each port, the connections that have had an event, or have more to send than the outbox could take.
    ready: BTreeMap<u32, VecDeque<FlowKey>>,
    /// The port that the next round starts with. It rotates, so that a busy guest cannot starve the others.
    next_port: u32,
    /// The ports whose links are impaired. Their connections have congestion control from the start.
    impaired: BTreeSet<u32>,
}

/// A connection and its scheduling state.
struct TcpEntry {
    flow: Flow,
    route: GuestRoute,
    /// The poll token, which is also the request id. It is never reused, so a late answer cannot reach a newer
    /// connection.
    token: Token,
    /// The sequence number of the guest's SYN, or `None` if the host opened the connection.
    initial_sequence: Option<u32>,
    /// Whether the connection is in its port's ready queue.
    is_ready: bool,
    due: Option<Instant>,
    /// Reports the outcome of the handshake, if the host opened the connection.
    opened: Option<oneshot::Sender<io::Result<()>>>,
    /// Dropping this tells the service that the connection has ended.
    guard: Option<oneshot::Sender<()>>,
    /// The start of the guest's SYN, to quote in an ICMP error.
    quote: Vec<u8>,
}

impl Connections {
    pub(super) fn new(link: GatewayLink, first_token: usize) -> Self {
        let mut out = Outbox::default();
        let mut device =
            FlowDevice { packet: None, route: GuestRoute::default(), link, out: &mut out };
        let mut config = Config::new(HardwareAddress::Ip);
        config.random_seed = crate::sys::random::bytes::<8>().map_or(0, u64::from_le_bytes);
        let mut stack = Interface::new(config, &mut device, Instant::ZERO);
        // The gateway terminates every connection, whatever its destination address.
        stack.set_any_ip(true);
        Self {
            stack,
            link,
            flows: HashMap::new(),
            counts: HashMap::new(),
            tokens: HashMap::new(),
            next_token: first_token,
            due: BTreeSet::new(),
            ready: BTreeMap::new(),
            next_port: 0,
            impaired: BTreeSet::new(),
        }
    }

    /// Handles a segment from a guest. For a new connection it returns a request for the service, whose answer goes to
    /// [`Connections::complete_connect`].
    pub(super) fn handle_segment(
        &mut self,
        now: Instant,
        route: GuestRoute,
        segment: &Segment<'_>,
        out: &mut Outbox,
    ) -> Option<(ReplyAddress, GatewayRequestKind)> {
        let key = FlowKey { port: route.port, guest: segment.from, other: segment.to };
        if segment.is_syn
            && let Some(connection) = self.flows.get(&key)
            && connection
                .initial_sequence
                .is_some_and(|initial_sequence| initial_sequence != segment.sequence)
        {
            // A retransmitted SYN would have the same sequence number. The guest has forgotten the old connection, for
            // example because it was reset, and is reusing the endpoints.
            self.remove(&key);
        }
        let mut request = None;
        if !self.flows.contains_key(&key) {
            let is_full =
                self.flows.len() >= FLOWS_MAX || self.count(key.port).all >= FLOWS_PER_GUEST_MAX;
            if segment.is_syn && is_full {
                out.count_drop(key.port);
                return None;
            }
            let flow = || Flow::from_guest(key.other, self.buffer_bytes(key.port));
            let Some(flow) = segment.is_syn.then(flow).flatten() else {
                // A reset is never answered with a reset (RFC 9293, 3.10.7.1).
                if !segment.is_reset {
                    segment.refuse(route, self.link, out);
                }
                return None;
            };
            let id =
                self.insert(key, flow, route, Some(segment.sequence), segment.ip_payload.quote());
            request = Some((ReplyAddress { route, flow: key, id }, GatewayRequestKind::Stream));
        }
        let connection = self.flows.get_mut(&key)?;
        let mut device = FlowDevice { packet: Some(segment.packet), route, link: self.link, out };
        connection.flow.handle_packet(&mut self.stack, now, &mut device);
        // This lets the flow tell a slow reader from a stalled link, which needs congestion control.
        connection.flow.note_window(now, segment.window_open);
        // If smoltcp rejected the SYN, there is no reason to connect to the destination.
        if request.is_some() && connection.flow.state() == FlowState::Closed {
            self.remove(&key);
            return None;
        }
        self.mark_ready(&key);
        request
    }

    /// Accepts or refuses a guest's pending connection, according to the outcome of the service's connection attempt.
    pub(super) fn complete_connect(
        &mut self,
        registry: &Registry,
        ReplyAddress { flow: key, id, .. }: &ReplyAddress,
        stream: io::Result<(std::net::TcpStream, oneshot::Sender<()>)>,
        out: &mut Outbox,
    ) {
        // The guest may have given up.
        let Some(connection) =
            self.flows.get_mut(key).filter(|connection| connection.token.0 == *id)
        else {
            return;
        };
        let stream = stream.and_then(|(stream, guard)| {
            connection.guard = Some(guard);
            register(registry, connection.token, stream)
        });
        match stream {
            Ok(stream) => connection.flow.accept(stream),
            Err(e) => match Refusal::of(&e) {
                // Send nothing, so that the guest retries or times out.
                Refusal::Silence => {
                    if e.kind() == io::ErrorKind::QuotaExceeded {
                        out.count_drop(key.port);
                    }
                    return self.remove(key);
                }
                Refusal::Unreachable(reason) => {
                    let ends = (key.guest.ip(), key.other.ip());
                    local::send_unreachable(
                        self.link,
                        connection.route,
                        ends,
                        &connection.quote,
                        reason,
                        out,
                    );
                    return self.remove(key);
                }
                Refusal::Reset => connection.flow.reset(),
            },
        }
        self.mark_ready(key);
    }

    /// Resets a connection that the policy no longer allows.
    pub(super) fn reset(&mut self, ReplyAddress { flow: key, id, .. }: &ReplyAddress) {
        if let Some(connection) =
            self.flows.get_mut(key).filter(|connection| connection.token.0 == *id)
        {
            connection.flow.reset();
            self.mark_ready(key);
        }
    }

    /// Opens a connection to a guest.
    pub(super) fn connect(
        &mut self,
        registry: &Registry,
        route: GuestRoute,
        (from, guest): (SocketAddr, SocketAddr),
        stream: std::net::TcpStream,
    ) -> io::Result<FlowKey> {
        let key = FlowKey { port: route.port, guest, other: from };
        if self.flows.contains_key(&key) {
            return Err(io::ErrorKind::AddrInUse.into());
        }
        // `insert` assigns this same token below.
        let stream = register(registry, Token(self.next_token), stream)?;
        let buffer_bytes = self.buffer_bytes(key.port);
        let flow = Flow::to_guest(&mut self.stack, from, guest, stream, buffer_bytes);
        self.insert(key, flow.ok_or(io::ErrorKind::InvalidInput)?, route, None, Vec::new());
        self.mark_ready(&key);
        Ok(key)
    }

    /// Stores `opened`, to notify it when the handshake ends. Returns it if there is no such connection.
    pub(super) fn notify_when_open(
        &mut self,
        key: FlowKey,
        opened: oneshot::Sender<io::Result<()>>,
    ) -> Option<oneshot::Sender<io::Result<()>>> {
        let Some(connection) = self.flows.get_mut(&key) else { return Some(opened) };
        connection.opened = Some(opened);
        None
    }

    /// Records a readiness event for a host socket.
    pub(super) fn host_is_ready(&mut self, token: Token, readable: bool, writable: bool) {
        if let Some(key) = self.tokens.get(&token).copied()
            && let Some(connection) = self.flows.get_mut(&key)
        {
            connection.flow.host_is_ready(readable, writable);
            self.mark_ready(&key);
        }
    }

    fn count(&self, port: u32) -> FlowCount {
        self.counts.get(&port).copied().unwrap_or_default()
    }

    /// The buffer size for the guest's next connection.
    fn buffer_bytes(&self, port: u32) -> usize {
        if self.count(port).large < LARGE_FLOWS_PER_GUEST_MAX {
            LARGE_BUFFER_BYTES
        } else {
            SMALL_BUFFER_BYTES
        }
    }

    fn mark_ready(&mut self, key: &FlowKey) {
        if let Some(connection) = self.flows.get_mut(key)
            && !connection.is_ready
        {
            connection.is_ready = true;
            self.ready.entry(key.port).or_default().push_back(*key);
        }
    }

    /// Serves the connections that are ready or due, port by port, while the outbox has room.
    pub(super) fn serve(&mut self, now: Instant, out: &mut Outbox) {
        while let Some((at, key)) = self.due.first().copied()
            && at <= now
        {
            self.due.pop_first();
            if let Some(connection) = self.flows.get_mut(&key) {
                connection.due = None;
            }
            self.mark_ready(&key);
        }
        let after = self.ready.range(self.next_port..).map(|(port, _)| *port);
        let before = self.ready.range(..self.next_port).map(|(port, _)| *port);
        let ports: Vec<u32> = after.chain(before).collect();
        for port in ports {
            // The port that comes last in this round comes first in the next.
            self.next_port = port;
            // A connection that is queued again during this loop waits for the next round.
            let count = self.ready.get(&port).map_or(0, VecDeque::len);
            for _ in 0..count {
                if out.is_full(port) {
                    break;
                }
                let Some(key) = self.ready.get_mut(&port).and_then(VecDeque::pop_front) else {
                    break;
                };
                self.serve_one(now, &key, out);
            }
            if self.ready.get(&port).is_some_and(VecDeque::is_empty) {
                self.ready.remove(&port);
            }
        }
    }

    /// Runs one connection's I/O, and then removes or reschedules it.
    fn serve_one(&mut self, now: Instant, key: &FlowKey, out: &mut Outbox) {
        let Some(connection) = self.flows.get_mut(key) else { return };
        connection.is_ready = false;
        let mut device = FlowDevice { packet: None, route: connection.route, link: self.link, out };
        connection.flow.serve(&mut self.stack, now, &mut device);
        let state = connection.flow.state();
        if state == FlowState::Opening
            && connection.opened.as_ref().is_some_and(oneshot::Sender::is_closed)
        {
            // The side that opened the connection has given up.
            return self.remove(key);
        }
        // Tell a host that opened the connection how the handshake ended. `Closed` means that it failed.
        if state != FlowState::Opening
            && let Some(opened) = connection.opened.take()
        {
            let outcome = if state == FlowState::Closed {
                Err(io::ErrorKind::ConnectionRefused.into())
            } else {
                Ok(())
            };
            drop(opened.send(outcome));
        }
        // With unsent data, smoltcp's deadline would be immediate and the event loop would spin. So while the port is
        // full, the connection waits in the ready queue instead of on a timer.
        let is_full = out.is_full(key.port);
        let due = if is_full { None } else { connection.flow.next_deadline(&mut self.stack, now) };
        let final_ack_wait = StackDuration::from_millis(FINAL_ACK_WAIT.as_millis() as u64);
        // Skip the rest of TIME-WAIT once the final ACK is out. If the guest retransmits its FIN, it gets a harmless
        // reset.
        let has_acknowledged = !is_full && due.is_none_or(|due| due > now + final_ack_wait);
        if state == FlowState::Closed || (state == FlowState::TimeWait && has_acknowledged) {
            return self.remove(key);
        }
        if due != connection.due {
            if let Some(old) = connection.due.take() {
                self.due.remove(&(old, *key));
            }
            self.due.extend(due.map(|at| (at, *key)));
            connection.due = due;
        }
        if is_full {
            self.mark_ready(key);
        }
    }

    /// How long until [`Connections::serve`] has work. Connections on a full port do not count as ready.
    pub(super) fn poll_timeout(&self, now: Instant, out: &Outbox) -> Option<Duration> {
        if self.ready.keys().any(|port| !out.is_full(*port)) {
            return Some(Duration::ZERO);
        }
        let (at, _) = self.due.first()?;
        Some(Duration::from_micros((*at - now.min(*at)).total_micros()))
    }

    pub(super) fn set_impaired(&mut self, ports: BTreeSet<u32>) {
        for (_, connection) in self.flows.iter_mut().filter(|(key, _)| ports.contains(&key.port)) {
            connection.flow.enable_congestion_control();
        }
        self.impaired = ports;
    }

    /// Ends all connections of a port whose guest is gone.
    pub(super) fn forget(&mut self, port: u32) {
        let gone: Vec<FlowKey> =
            self.flows.keys().filter(|key| key.port == port).copied().collect();
        for key in &gone {
            self.remove(key);
        }
        self.ready.remove(&port);
        let count = self.counts.remove(&port);
        debug_assert_eq!(count.unwrap_or_default(), FlowCount::default());
    }

    #[cfg(feature = "unstable-fuzz")]
    pub(super) fn is_empty(&self) -> bool {
        self.flows.is_empty() && self.tokens.is_empty() && self.due.is_empty()
    }

    /// Adds a connection, and returns its unique id.
    fn insert(
        &mut self,
        key: FlowKey,
        mut flow: Flow,
        route: GuestRoute,
        initial_sequence: Option<u32>,
        quote: Vec<u8>,
    ) -> usize {
        if self.impaired.contains(&key.port) {
            flow.enable_congestion_control();
        }
        let token = Token(self.next_token);
        self.next_token += 1;
        self.tokens.insert(token, key);
        let count = self.counts.entry(key.port).or_default();
        count.all += 1;
        count.large += usize::from(flow.is_large());
        let connection = TcpEntry {
            flow,
            route,
            token,
            initial_sequence,
            is_ready: false,
            due: None,
            opened: None,
            guard: None,
            quote,
        };
        self.flows.insert(key, connection);
        token.0
    }

    fn remove(&mut self, key: &FlowKey) {
        let Some(connection) = self.flows.remove(key) else { return };
        self.tokens.remove(&connection.token);
        let count = self.counts.entry(key.port).or_default();
        count.all -= 1;
        count.large -= usize::from(connection.flow.is_large());
        if let Some(due) = connection.due {
            self.due.remove(&(due, *key));
        }
        if connection.is_ready
            && let Some(ready) = self.ready.get_mut(&key.port)
        {
            ready.retain(|other| other != key);
        }
    }
}

fn register(
    registry: &Registry,
    token: Token,
    stream: std::net::TcpStream,
) -> io::Result<TcpStream> {
    stream.set_nonblocking(true)?;
    let mut stream = TcpStream::from_std(stream);
    registry.register(&mut stream, token, Interest::READABLE | Interest::WRITABLE)?;
    Ok(stream)
}
