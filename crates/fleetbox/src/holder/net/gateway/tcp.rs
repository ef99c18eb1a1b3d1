//! Owns all TCP connections of the guests with the gateway and through it: which packet belongs to which, and when each
//! must be served. It must not decide where a guest may connect.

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

/// An ended connection is dropped if its next timer is further away than this: that timer only waits for late packets.
const FLOW_LAST_ANSWER: Duration = Duration::from_secs(1);

/// A connection, as the guest at that port sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct FlowKey {
    pub port: u32,
    pub guest: SocketAddr,
    pub other: SocketAddr,
}

impl FlowKey {
    /// Whether it is about echo requests, which have no destination port.
    pub(super) fn is_echo(&self) -> bool {
        self.other.port() == 0
    }
}

/// The most connections that all guests together may open, and one of them. A further one gets no answer, as from a router
/// whose table is full.
const FLOWS_MAX: usize = 16_384;
const FLOWS_EACH_MAX: usize = 4096;
/// How many connections of one guest have large buffers.
const LARGE_FLOWS_EACH_MAX: usize = 32;

/// How many connections one guest has.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct FlowCount {
    all: usize,
    large: usize,
}

pub(super) struct Connections {
    stack: Interface,
    link: GatewayLink,
    flows: HashMap<FlowKey, Served>,
    counts: HashMap<u32, FlowCount>,
    tokens: HashMap<Token, FlowKey>,
    next_token: usize,
    /// When each connection must be served without any news.
    due: BTreeSet<(Instant, FlowKey)>,
    /// For each port, the connections that have news, or more to send than there was room for.
    ready: BTreeMap<u32, VecDeque<FlowKey>>,
    /// The port that is served first next time, so that a busy guest does not keep others waiting.
    next_port: u32,
    /// The ports whose links are impaired. Their connections have congestion control from the start.
    impaired: BTreeSet<u32>,
}

struct Served {
    flow: Flow,
    hop: GuestRoute,
    /// No other connection has had it, so an answer that comes late does not reach a newer connection.
    token: Token,
    /// The number in the packet by which the guest opened it.
    number: Option<u32>,
    is_ready: bool,
    due: Option<Instant>,
    /// Tells whoever opened the connection to the guest how it went.
    opened: Option<oneshot::Sender<io::Result<()>>>,
    /// Dropped when the connection ends.
    guard: Option<oneshot::Sender<()>>,
    /// The beginning of the packet that opened it, which an error message quotes.
    quote: Vec<u8>,
}

impl Connections {
    pub(super) fn new(link: GatewayLink, first_token: usize) -> Self {
        // The stack answers for every address: a guest's packet is for the gateway, whichever destination it has.
        let mut out = Outbox::default();
        let mut device =
            FlowDevice { packet: None, hop: GuestRoute::default(), link, out: &mut out };
        let mut config = Config::new(HardwareAddress::Ip);
        config.random_seed = crate::sys::random::bytes::<8>().map_or(0, u64::from_le_bytes);
        let mut stack = Interface::new(config, &mut device, Instant::ZERO);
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

    /// Takes in a segment of a guest. A new connection makes a question, and gets its answer by
    /// [`Connections::dialled`].
    pub(super) fn take(
        &mut self,
        now: Instant,
        hop: GuestRoute,
        segment: &Segment<'_>,
        out: &mut Outbox,
    ) -> Option<(ReplyAddress, GatewayRequestKind)> {
        let key = FlowKey { port: hop.port, guest: segment.from, other: segment.to };
        if segment.opens
            && let Some(served) = self.flows.get(&key)
            && served.number.is_some_and(|number| number != segment.number)
        {
            // The guest has forgotten the old connection, for example because it was reset.
            self.remove(&key);
        }
        let mut question = None;
        if !self.flows.contains_key(&key) {
            let is_full =
                self.flows.len() >= FLOWS_MAX || self.count(key.port).all >= FLOWS_EACH_MAX;
            if segment.opens && is_full {
                out.count_drop(key.port);
                return None;
            }
            let flow = || Flow::from_guest(key.other, self.buffer_bytes(key.port));
            let Some(flow) = segment.opens.then(flow).flatten() else {
                if !segment.resets {
                    segment.refuse(hop, self.link, out);
                }
                return None;
            };
            let id = self.insert(key, flow, hop, Some(segment.number), segment.carried.quote());
            question = Some((ReplyAddress { hop, flow: key, id }, GatewayRequestKind::Stream));
        }
        let served = self.flows.get_mut(&key)?;
        let mut wire = FlowDevice { packet: Some(segment.packet), hop, link: self.link, out };
        served.flow.take(&mut self.stack, now, &mut wire);
        served.flow.note_window(now, segment.has_room);
        if question.is_some() && served.flow.standing() == FlowState::Over {
            self.remove(&key);
            return None;
        }
        self.wake(&key);
        question
    }

    /// The host's side of a connection that a guest opens is there, or cannot be.
    pub(super) fn dialled(
        &mut self,
        registry: &Registry,
        ReplyAddress { flow: key, id, .. }: &ReplyAddress,
        stream: io::Result<(std::net::TcpStream, oneshot::Sender<()>)>,
        out: &mut Outbox,
    ) {
        // The guest may have given up.
        let Some(served) = self.flows.get_mut(key).filter(|served| served.token.0 == *id) else {
            return;
        };
        let stream = stream.and_then(|(stream, guard)| {
            served.guard = Some(guard);
            registered(registry, served.token, stream)
        });
        match stream {
            Ok(stream) => served.flow.accept(stream),
            Err(e) => match Refusal::of(&e) {
                Refusal::Silence => {
                    if e.kind() == io::ErrorKind::QuotaExceeded {
                        out.count_drop(key.port);
                    }
                    return self.remove(key);
                }
                Refusal::Unreachable(why) => {
                    let ends = (key.guest.ip(), key.other.ip());
                    local::unreachable(self.link, served.hop, ends, &served.quote, why, out);
                    return self.remove(key);
                }
                Refusal::Reset => served.flow.reset(),
            },
        }
        self.wake(key);
    }

    /// Ends a connection that the guest may not have any more.
    pub(super) fn reset(&mut self, ReplyAddress { flow: key, id, .. }: &ReplyAddress) {
        if let Some(served) = self.flows.get_mut(key).filter(|served| served.token.0 == *id) {
            served.flow.reset();
            self.wake(key);
        }
    }

    /// Opens a connection to a guest.
    pub(super) fn connect(
        &mut self,
        registry: &Registry,
        hop: GuestRoute,
        (from, guest): (SocketAddr, SocketAddr),
        stream: std::net::TcpStream,
    ) -> io::Result<FlowKey> {
        let key = FlowKey { port: hop.port, guest, other: from };
        if self.flows.contains_key(&key) {
            return Err(io::ErrorKind::AddrInUse.into());
        }
        let stream = registered(registry, Token(self.next_token), stream)?;
        let buffer_bytes = self.buffer_bytes(key.port);
        let flow = Flow::to_guest(&mut self.stack, from, guest, stream, buffer_bytes);
        self.insert(key, flow.ok_or(io::ErrorKind::InvalidInput)?, hop, None, Vec::new());
        self.wake(&key);
        Ok(key)
    }

    /// Tells `opened` once the guest has answered. Returns it if there is no such connection.
    pub(super) fn opening(
        &mut self,
        key: FlowKey,
        opened: oneshot::Sender<io::Result<()>>,
    ) -> Option<oneshot::Sender<io::Result<()>>> {
        let Some(served) = self.flows.get_mut(&key) else { return Some(opened) };
        served.opened = Some(opened);
        None
    }

    /// Notes that the host's side of a connection has news.
    pub(super) fn host_is_ready(&mut self, token: Token, readable: bool, writable: bool) {
        if let Some(key) = self.tokens.get(&token).copied()
            && let Some(served) = self.flows.get_mut(&key)
        {
            served.flow.host_is_ready(readable, writable);
            self.wake(&key);
        }
    }

    fn count(&self, port: u32) -> FlowCount {
        self.counts.get(&port).copied().unwrap_or_default()
    }

    /// The memory for each direction of the guest's next connection.
    fn buffer_bytes(&self, port: u32) -> usize {
        if self.count(port).large < LARGE_FLOWS_EACH_MAX {
            LARGE_BUFFER_BYTES
        } else {
            SMALL_BUFFER_BYTES
        }
    }

    fn wake(&mut self, key: &FlowKey) {
        if let Some(served) = self.flows.get_mut(key)
            && !served.is_ready
        {
            served.is_ready = true;
            self.ready.entry(key.port).or_default().push_back(*key);
        }
    }

    /// Serves the connections that have news or are due, each port in turn, as far as there is room.
    pub(super) fn serve(&mut self, now: Instant, out: &mut Outbox) {
        while let Some((at, key)) = self.due.first().copied()
            && at <= now
        {
            self.due.pop_first();
            if let Some(served) = self.flows.get_mut(&key) {
                served.due = None;
            }
            self.wake(&key);
        }
        let after = self.ready.range(self.next_port..).map(|(port, _)| *port);
        let before = self.ready.range(..self.next_port).map(|(port, _)| *port);
        let ports: Vec<u32> = after.chain(before).collect();
        for port in ports {
            self.next_port = port;
            // Connections that wake up again meanwhile are served next time.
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

    fn serve_one(&mut self, now: Instant, key: &FlowKey, out: &mut Outbox) {
        let Some(served) = self.flows.get_mut(key) else { return };
        served.is_ready = false;
        let mut wire = FlowDevice { packet: None, hop: served.hop, link: self.link, out };
        served.flow.serve(&mut self.stack, now, &mut wire);
        let standing = served.flow.standing();
        if standing == FlowState::Opening
            && served.opened.as_ref().is_some_and(oneshot::Sender::is_closed)
        {
            // The side that opened the connection has given up.
            return self.remove(key);
        }
        if standing != FlowState::Opening
            && let Some(opened) = served.opened.take()
        {
            let outcome = if standing == FlowState::Over {
                Err(io::ErrorKind::ConnectionRefused.into())
            } else {
                Ok(())
            };
            drop(opened.send(outcome));
        }
        // Without room, whatever it has to send waits for the port and not for a time.
        let is_full = out.is_full(key.port);
        let due = if is_full { None } else { served.flow.due(&mut self.stack, now) };
        let last_answer = StackDuration::from_millis(FLOW_LAST_ANSWER.as_millis() as u64);
        // A late copy of the guest's last packet is answered by a reset, which harms nobody.
        let has_answered = !is_full && due.is_none_or(|due| due > now + last_answer);
        if standing == FlowState::Over || (standing == FlowState::Ended && has_answered) {
            return self.remove(key);
        }
        if due != served.due {
            if let Some(old) = served.due.take() {
                self.due.remove(&(old, *key));
            }
            self.due.extend(due.map(|at| (at, *key)));
            served.due = due;
        }
        if is_full {
            self.wake(key);
        }
    }

    /// How long the connections can be left alone.
    pub(super) fn patience(&self, now: Instant, out: &Outbox) -> Option<Duration> {
        if self.ready.keys().any(|port| !out.is_full(*port)) {
            return Some(Duration::ZERO);
        }
        let (at, _) = self.due.first()?;
        Some(Duration::from_micros((*at - now.min(*at)).total_micros()))
    }

    pub(super) fn set_impaired(&mut self, ports: BTreeSet<u32>) {
        for (_, served) in self.flows.iter_mut().filter(|(key, _)| ports.contains(&key.port)) {
            served.flow.control_congestion();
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

    /// Returns the number that no other connection has had.
    fn insert(
        &mut self,
        key: FlowKey,
        mut flow: Flow,
        hop: GuestRoute,
        number: Option<u32>,
        quote: Vec<u8>,
    ) -> usize {
        if self.impaired.contains(&key.port) {
            flow.control_congestion();
        }
        let token = Token(self.next_token);
        self.next_token += 1;
        self.tokens.insert(token, key);
        let count = self.counts.entry(key.port).or_default();
        count.all += 1;
        count.large += usize::from(flow.is_large());
        let served = Served {
            flow,
            hop,
            token,
            number,
            is_ready: false,
            due: None,
            opened: None,
            guard: None,
            quote,
        };
        self.flows.insert(key, served);
        token.0
    }

    fn remove(&mut self, key: &FlowKey) {
        let Some(served) = self.flows.remove(key) else { return };
        self.tokens.remove(&served.token);
        let count = self.counts.entry(key.port).or_default();
        count.all -= 1;
        count.large -= usize::from(served.flow.is_large());
        if let Some(due) = served.due {
            self.due.remove(&(due, *key));
        }
        if served.is_ready
            && let Some(ready) = self.ready.get_mut(&key.port)
        {
            ready.retain(|other| other != key);
        }
    }
}

fn registered(
    registry: &Registry,
    token: Token,
    stream: std::net::TcpStream,
) -> io::Result<TcpStream> {
    stream.set_nonblocking(true)?;
    let mut stream = TcpStream::from_std(stream);
    registry.register(&mut stream, token, Interest::READABLE | Interest::WRITABLE)?;
    Ok(stream)
}
