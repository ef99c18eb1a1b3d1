//! Relays one TCP connection between a guest and a host socket.
//!
//! ```text
//! guest ◄─ packets ─► smoltcp socket ◄─ bytes ─► host socket ◄─► peer
//! ```
//!
//! Bytes are only read from one side when the other has room for them, so backpressure works end to end. The way a
//! connection ends is relayed too: a FIN as a FIN after all data, and a reset as a reset. The caller supplies the
//! device that carries the packets.

use std::collections::VecDeque;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr};
use std::time::Duration;

use mio::net::TcpStream;
use rustix::net::sockopt;
use smoltcp::iface::{Interface, PollIngressSingleResult, PollResult, SocketHandle, SocketSet};
use smoltcp::phy::Device;
use smoltcp::socket::tcp::{CongestionControl, RecvError, Socket, SocketBuffer, State};
use smoltcp::time::{Duration as StackDuration, Instant};
use smoltcp::wire::IpEndpoint;

/// How long a connection may be idle before the guest gets a keepalive probe.
const KEEPALIVE_INTERVAL: Duration = Duration::from_mins(1);
/// How long data may go unacknowledged before congestion control is enabled. It is shorter than smoltcp's
/// retransmission timeout of one second.
const STALL_THRESHOLD: Duration = Duration::from_millis(500);
/// How long the guest may be unresponsive before the connection is aborted. A guest can be paused for minutes, for
/// example while its VMM is stopped.
const SILENCE_TIMEOUT: Duration = Duration::from_mins(5);
/// The buffer size for each direction. It limits the data in flight, and its pages are only touched as data passes.
/// With one byte more, smoltcp would scale its window by 16, and a guest could fill 65,535 × 16 bytes before it knows
/// the scale.
pub(super) const LARGE_BUFFER_BYTES: usize = 512 * 1024 - 1;
/// The send buffer size of an IPv4 connection with large buffers, because an emulated guest receives megabytes at a
/// time. IPv6 needs a frame for each segment, and that many frames would overflow a tap's queue of 1,000.
const LONG_SEND_BYTES: usize = 2 * 1024 * 1024;
/// The buffer size for each direction once a guest has many connections. A hostile guest can keep all of them full.
pub(super) const SMALL_BUFFER_BYTES: usize = 32 * 1024;

/// One connection. It has a socket set of its own, because smoltcp compares each packet with every socket in a set.
pub(super) struct Flow {
    sockets: SocketSet<'static>,
    handle: SocketHandle,
    host: HostEnd,
    /// When the guest last acknowledged bytes, or had none to acknowledge.
    last_progress: Instant,
    guest_window_open: bool,
}

/// The host's side of a connection.
enum HostEnd {
    /// The connection from the host to the destination is still being opened.
    Pending,
    Open(HostStream),
    Gone,
}

#[expect(clippy::struct_excessive_bools, reason = "each is a fact of its own about one direction")]
struct HostStream {
    stream: TcpStream,
    /// Whether a read or a write may succeed. The poller is edge-triggered, so these stay set until `WouldBlock`.
    readable: bool,
    writable: bool,
    /// Whether each side's end of stream has been passed on to the other.
    eof_sent_to_guest: bool,
    eof_sent_to_host: bool,
    /// Whether the host socket has failed. The guest still receives the data that was read before.
    failed: bool,
    /// Whether the guest closed its direction with a FIN rather than a reset. smoltcp forgets this after TIME-WAIT.
    guest_finished: bool,
    /// Data from the guest that was still unwritten when the connection entered TIME-WAIT.
    final_bytes: VecDeque<u8>,
}

/// The state of a connection, taking both sides into account.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FlowState {
    /// The handshake with the guest is not complete.
    Opening,
    Open,
    /// Both sides have closed, and all data is delivered. Only retransmissions from the guest may still arrive.
    TimeWait,
    /// The flow can be dropped.
    Closed,
}

impl Flow {
    /// A connection that the guest opens to `to`. The SYN-ACK is withheld until [`Flow::accept`], so the guest's
    /// `connect` only succeeds if the destination accepts.
    pub(super) fn from_guest(to: SocketAddr, buffer_bytes: usize) -> Option<Self> {
        Self::new(buffer_bytes, to.is_ipv4(), |socket| {
            socket.pause_synack(true);
            socket.listen(IpEndpoint::from(to)).is_ok()
        })
    }

    /// A connection that the host opens to the guest.
    pub(super) fn to_guest(
        stack: &mut Interface,
        from: SocketAddr,
        guest: SocketAddr,
        stream: TcpStream,
        buffer_bytes: usize,
    ) -> Option<Self> {
        let context = stack.context();
        let connect = |socket: &mut Socket<'_>| {
            socket.connect(context, guest, IpEndpoint::from(from)).is_ok()
        };
        let mut flow = Self::new(buffer_bytes, guest.is_ipv4(), connect)?;
        flow.host = HostEnd::Open(HostStream::new(stream));
        Some(flow)
    }

    fn new(
        buffer_bytes: usize,
        is_ipv4: bool,
        begin: impl FnOnce(&mut Socket<'_>) -> bool,
    ) -> Option<Self> {
        let is_long = is_ipv4 && buffer_bytes == LARGE_BUFFER_BYTES;
        let send_bytes = if is_long { LONG_SEND_BYTES } else { buffer_bytes };
        let buffer = |bytes| SocketBuffer::new(vec![0; bytes]);
        let mut socket = Socket::new(buffer(buffer_bytes), buffer(send_bytes));
        socket.set_nagle_enabled(false);
        // Until `Flow::enable_congestion_control`, only the guest's window limits the data in flight.
        socket.set_congestion_control(CongestionControl::None);
        // Without probes a connection whose guest has vanished would stay for ever.
        let stack = |duration: Duration| StackDuration::from_millis(duration.as_millis() as u64);
        socket.set_keep_alive(Some(stack(KEEPALIVE_INTERVAL)));
        socket.set_timeout(Some(stack(SILENCE_TIMEOUT)));
        if !begin(&mut socket) {
            return None;
        }
        let mut sockets = SocketSet::new(Vec::with_capacity(1));
        let handle = sockets.add(socket);
        Some(Self {
            sockets,
            handle,
            host: HostEnd::Pending,
            last_progress: Instant::ZERO,
            guest_window_open: true,
        })
    }

    pub(super) fn is_large(&self) -> bool {
        self.sockets.get::<Socket<'_>>(self.handle).recv_capacity() > SMALL_BUFFER_BYTES
    }

    /// Attaches the connected host socket, and releases the SYN-ACK.
    pub(super) fn accept(&mut self, stream: TcpStream) {
        self.host = HostEnd::Open(HostStream::new(stream));
        self.socket().pause_synack(false);
    }

    /// Resets the guest's connection.
    pub(super) fn reset(&mut self) {
        self.host = HostEnd::Gone;
        self.socket().pause_synack(false);
        self.socket().abort();
    }

    /// Records a readiness event for the host socket.
    pub(super) fn host_is_ready(&mut self, readable: bool, writable: bool) {
        if let HostEnd::Open(host) = &mut self.host {
            host.readable |= readable;
            host.writable |= writable;
        }
    }

    /// Feeds the device's packet to smoltcp, which may send an immediate reply.
    pub(super) fn handle_packet(
        &mut self,
        stack: &mut Interface,
        now: Instant,
        device: &mut impl Device,
    ) {
        let unacknowledged = self.socket().send_queue();
        while stack.poll_ingress_single(now, device, &mut self.sockets)
            != PollIngressSingleResult::None
        {}
        // Bytes leave the send queue when the guest acknowledges them.
        if self.socket().send_queue() < unacknowledged {
            self.last_progress = now;
        }
    }

    /// Relays bytes in both directions and sends packets, until no more progress is possible.
    pub(super) fn serve(&mut self, stack: &mut Interface, now: Instant, device: &mut impl Device) {
        self.detect_stall(now);
        loop {
            let progressed = self.relay();
            let mut sent = false;
            while stack.poll_egress(now, device, &mut self.sockets) != PollResult::None {
                sent = true;
            }
            if !progressed && !sent {
                return;
            }
        }
    }

    /// Enables congestion control permanently. A healthy link needs none, and smoltcp's is slow there: its window grows
    /// by one segment per ACK, and Linux sends only one ACK for hundreds of segments that arrive together.
    pub(super) fn enable_congestion_control(&mut self) {
        if self.socket().congestion_control() == CongestionControl::None {
            self.socket().set_congestion_control(CongestionControl::Cubic);
        }
    }

    /// Records whether the guest's latest segment advertised an open window. Time with a closed window does not count
    /// as a stall, because it indicates a slow reader rather than a bad link.
    pub(super) fn note_window(&mut self, now: Instant, window_open: bool) {
        if !self.guest_window_open {
            self.last_progress = now;
        }
        self.guest_window_open = window_open;
    }

    /// Enables congestion control if ACKs have stopped. That reveals a bad link that the gateway was not told about,
    /// such as one that the guest shapes itself.
    fn detect_stall(&mut self, now: Instant) {
        if self.socket().send_queue() == 0 {
            self.last_progress = now;
        } else if self.guest_window_open && now > self.last_progress + STALL_THRESHOLD.into() {
            self.enable_congestion_control();
        }
    }

    /// When [`Flow::serve`] must next be called if no event arrives.
    pub(super) fn next_deadline(&mut self, stack: &mut Interface, now: Instant) -> Option<Instant> {
        // While the SYN-ACK is withheld, smoltcp always has something to send, which would make the event loop spin.
        if matches!(self.host, HostEnd::Pending) { None } else { stack.poll_at(now, &self.sockets) }
    }

    pub(super) fn state(&self) -> FlowState {
        let socket: &Socket<'_> = self.sockets.get(self.handle);
        let is_drained = match &self.host {
            HostEnd::Open(host) => host.eof_sent_to_host && !socket.can_recv(),
            HostEnd::Pending | HostEnd::Gone => true,
        };
        match socket.state() {
            // The guest reset the connection during the handshake, or smoltcp rejected its SYN.
            State::Listen => FlowState::Closed,
            State::SynSent | State::SynReceived => FlowState::Opening,
            State::TimeWait if is_drained => FlowState::TimeWait,
            // An aborted socket is `Closed` at once, but keeps its remote endpoint until it has sent the reset.
            State::Closed if is_drained && socket.remote_endpoint().is_none() => FlowState::Closed,
            _ => FlowState::Open,
        }
    }

    fn socket(&mut self) -> &mut Socket<'static> {
        self.sockets.get_mut(self.handle)
    }

    /// Copies bytes between the smoltcp socket and the host socket. Returns whether anything changed.
    fn relay(&mut self) -> bool {
        let HostEnd::Open(host) = &mut self.host else { return false };
        let socket: &mut Socket<'static> = self.sockets.get_mut(self.handle);
        match socket.state() {
            // The handshake is not complete. Until it is, the host's data waits in its socket.
            State::Listen | State::SynSent | State::SynReceived => return false,
            State::Closed
                if !host.guest_finished
                    && receive_error(socket) == Some(RecvError::InvalidState) =>
            {
                // Closed without a FIN: the guest sent a reset or timed out. smoltcp gives the same error after
                // TIME-WAIT, so `guest_finished` rules out an orderly close. Dropping the stream resets the peer.
                self.host = HostEnd::Gone;
                return true;
            }
            _ => {}
        }
        if !host.failed {
            if let Ok(read) = host.read_into(socket)
                && let Ok(written) = host.write_from(socket)
            {
                return read || written;
            }
            host.failed = true;
        }
        // The host socket has failed. Delay the reset until the guest has acknowledged the data that was read before.
        if socket.send_queue() > 0 && socket.may_send() {
            return false;
        }
        socket.abort();
        self.host = HostEnd::Gone;
        true
    }
}

/// How the guest closed its direction: `Finished` after a FIN, and `InvalidState` otherwise. Returns `None` while it is
/// open or data remains. Nothing is consumed.
fn receive_error(socket: &mut Socket<'_>) -> Option<RecvError> {
    socket.recv(|_| (0, ())).err()
}

impl HostStream {
    fn new(stream: TcpStream) -> Self {
        Self {
            stream,
            readable: true,
            writable: true,
            eof_sent_to_guest: false,
            eof_sent_to_host: false,
            failed: false,
            guest_finished: false,
            final_bytes: VecDeque::new(),
        }
    }

    /// Reads from the host socket into smoltcp's send buffer. Returns whether it made progress.
    fn read_into(&mut self, socket: &mut Socket<'_>) -> io::Result<bool> {
        let mut progressed = false;
        while self.readable && !self.eof_sent_to_guest && socket.can_send() {
            let stream = &mut self.stream;
            let read = socket.send(|buffer| match stream.read(buffer) {
                Ok(count) => (count, Ok(count)),
                Err(e) => (0, Err(e)),
            });
            match read.unwrap_or(Ok(0)) {
                Ok(0) => {
                    self.eof_sent_to_guest = true;
                    socket.close();
                    progressed = true;
                }
                Ok(_) => progressed = true,
                Err(e) if e.kind() == ErrorKind::WouldBlock => self.readable = false,
                Err(e) if e.kind() == ErrorKind::Interrupted => {}
                Err(e) => return Err(e),
            }
        }
        Ok(progressed)
    }

    /// Writes the guest's data to the host socket, followed by its end of stream. Returns whether it made progress.
    fn write_from(&mut self, socket: &mut Socket<'_>) -> io::Result<bool> {
        let mut progressed = false;
        // smoltcp clears its buffer after ten seconds in TIME-WAIT, even if a slow peer has not read the data yet. Move
        // the data out before that.
        while socket.state() == State::TimeWait && socket.can_recv() {
            self.final_bytes.reserve_exact(socket.recv_queue());
            let _ = socket.recv(|bytes| (bytes.len(), self.final_bytes.extend(&*bytes)));
        }
        while self.writable && (socket.can_recv() || !self.final_bytes.is_empty()) {
            let stream = &mut self.stream;
            let written = if self.final_bytes.is_empty() {
                socket.recv(|bytes| match stream.write(bytes) {
                    Ok(count) => (count, Ok(())),
                    Err(e) => (0, Err(e)),
                })
            } else {
                let written = stream.write(self.final_bytes.as_slices().0);
                Ok(written.map(|count| drop(self.final_bytes.drain(..count))))
            };
            match written.unwrap_or(Ok(())) {
                Ok(()) => progressed = true,
                Err(e) if e.kind() == ErrorKind::WouldBlock => self.writable = false,
                Err(e) if e.kind() == ErrorKind::Interrupted => {}
                Err(e) => return Err(e),
            }
        }
        self.guest_finished |= receive_error(socket) == Some(RecvError::Finished);
        if !self.eof_sent_to_host && self.guest_finished && self.final_bytes.is_empty() {
            self.eof_sent_to_host = true;
            // The peer may have closed its end already.
            drop(self.stream.shutdown(Shutdown::Write));
            progressed = true;
        }
        Ok(progressed)
    }
}

/// Resets the peer's connection unless the guest's stream was complete, so that the peer can detect the truncation.
impl Drop for HostStream {
    fn drop(&mut self) {
        if !self.eof_sent_to_host {
            // With a linger time of zero, closing sends a reset instead of a FIN.
            let _ = sockopt::set_socket_linger(&self.stream, Some(Duration::ZERO));
        }
    }
}

#[cfg(test)]
mod tests;
