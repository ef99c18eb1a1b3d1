//! Owns one TCP connection of a guest: smoltcp's state machine on the guest's side, a socket of the host on the other
//! side, and the bytes between them. It must not know where its packets go.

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

/// How long a guest's connection through the gateway may be silent before the guest is probed.
const KEEPALIVE_INTERVAL: Duration = Duration::from_mins(1);
/// How long a guest may acknowledge nothing before its connection gets congestion control. It is shorter than the second
/// after which smoltcp sends again.
const STALL_THRESHOLD: Duration = Duration::from_millis(500);
/// How long the guest may be silent then. It may stand still for minutes, for example while its VMM is stopped.
const SILENCE_TIMEOUT: Duration = Duration::from_mins(5);
/// The memory for each direction of a connection. It bounds how much is under way, and is only used as data passes. With
/// one byte more, smoltcp would scale its window by 16, and a guest could fill 65,535 × 16 bytes before it knows the
/// scale.
pub(super) const LARGE_BUFFER_BYTES: usize = 512 * 1024 - 1;
/// An IPv4 connection with large buffers has this much memory towards the guest, because an emulated guest takes megabytes
/// in one turn. IPv6 sends each segment as a frame, and so many frames would not fit into a tap's queue of 1,000.
const LONG_SEND_BYTES: usize = 2 * 1024 * 1024;
/// The memory for each direction if the guest has many connections. A hostile guest fills each of them, and leaves it full.
pub(super) const SMALL_BUFFER_BYTES: usize = 32 * 1024;

/// One connection. It has its own set of sockets, so that a packet is compared with this connection only.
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
    /// It is not connected yet.
    Pending,
    Open(HostStream),
    Gone,
}

#[expect(clippy::struct_excessive_bools, reason = "each is a fact of its own about one direction")]
struct HostStream {
    stream: TcpStream,
    /// Whether a read or a write may succeed: the poller reports only changes.
    readable: bool,
    writable: bool,
    /// Whether the guest was told that nothing more comes, and the host's peer likewise.
    eof_sent_to_guest: bool,
    eof_sent_to_host: bool,
    /// Whether the host's side has failed. The guest still gets what came before.
    failed: bool,
    /// Whether the guest has ended its direction in an orderly way, and not by a reset.
    guest_finished: bool,
    /// The guest's last bytes. smoltcp empties its buffer ten seconds after both sides have ended (TIME-WAIT), whether the
    /// host's peer has taken them or not.
    final_bytes: VecDeque<u8>,
}

/// How a connection stands.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FlowState {
    /// The guest has not answered yet, or waits for an answer.
    Opening,
    Open,
    /// Both sides have ended it. Only late copies of the guest's packets may still come.
    TimeWait,
    /// There is nothing left of it.
    Closed,
}

impl Flow {
    /// A connection that the guest opens to `to`. It gets no answer before [`Flow::accept`].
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
        // Until `Flow::control_congestion`, only the guest's window limits what is under way.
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

    /// Answers the guest that the connection is open.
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

    /// Notes that the host's side can be read from or written to again.
    pub(super) fn host_is_ready(&mut self, readable: bool, writable: bool) {
        if let HostEnd::Open(host) = &mut self.host {
            host.readable |= readable;
            host.writable |= writable;
        }
    }

    /// Takes in the packet that the device has, and sends the answer if there is one.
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
        if self.socket().send_queue() < unacknowledged {
            self.last_progress = now;
        }
    }

    /// Carries bytes both ways and sends packets, until either side has to wait.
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

    /// Turns congestion control on for good. A healthy link needs none, and smoltcp's is slow there: its window grows by one
    /// segment for each acknowledgement, and Linux sends only one for hundreds of segments that arrive together.
    pub(super) fn enable_congestion_control(&mut self) {
        if self.socket().congestion_control() == CongestionControl::None {
            self.socket().set_congestion_control(CongestionControl::Cubic);
        }
    }

    /// Notes the window in the guest's latest packet. A program that reads slowly is no sign of a bad link.
    pub(super) fn note_window(&mut self, now: Instant, window_open: bool) {
        if !self.guest_window_open {
            self.last_progress = now;
        }
        self.guest_window_open = window_open;
    }

    /// A stall shows a bad link that the gateway knows nothing of, such as one that the guest shapes itself.
    fn detect_stall(&mut self, now: Instant) {
        if self.socket().send_queue() == 0 {
            self.last_progress = now;
        } else if self.guest_window_open && now > self.last_progress + STALL_THRESHOLD.into() {
            self.enable_congestion_control();
        }
    }

    /// When [`Flow::serve`] must be called again without any news.
    pub(super) fn next_deadline(&mut self, stack: &mut Interface, now: Instant) -> Option<Instant> {
        // While its answer is held back, smoltcp always has something to send.
        if matches!(self.host, HostEnd::Pending) { None } else { stack.poll_at(now, &self.sockets) }
    }

    pub(super) fn state(&self) -> FlowState {
        let socket: &Socket<'_> = self.sockets.get(self.handle);
        let is_drained = match &self.host {
            HostEnd::Open(host) => host.eof_sent_to_host && !socket.can_recv(),
            HostEnd::Pending | HostEnd::Gone => true,
        };
        match socket.state() {
            // The guest gave up before the connection was open, or its first packet was none.
            State::Listen => FlowState::Closed,
            State::SynSent | State::SynReceived => FlowState::Opening,
            State::TimeWait if is_drained => FlowState::TimeWait,
            State::Closed if is_drained && socket.remote_endpoint().is_none() => FlowState::Closed,
            _ => FlowState::Open,
        }
    }

    fn socket(&mut self) -> &mut Socket<'static> {
        self.sockets.get_mut(self.handle)
    }

    /// Carries bytes between both sides. Returns whether anything changed.
    fn relay(&mut self) -> bool {
        let HostEnd::Open(host) = &mut self.host else { return false };
        let socket: &mut Socket<'static> = self.sockets.get_mut(self.handle);
        match socket.state() {
            State::Listen | State::SynSent | State::SynReceived => return false,
            State::Closed
                if !host.guest_finished
                    && receive_error(socket) == Some(RecvError::InvalidState) =>
            {
                // The guest has reset the connection, or is gone.
                self.host = HostEnd::Gone;
                return true;
            }
            _ => {}
        }
        if !host.failed {
            let progressed =
                host.read_into(socket).and_then(|read| Ok(host.write_from(socket)? || read));
            if let Ok(progressed) = progressed {
                return progressed;
            }
            host.failed = true;
        }
        if socket.send_queue() > 0 && socket.may_send() {
            return false;
        }
        socket.abort();
        self.host = HostEnd::Gone;
        true
    }
}

/// How the guest has ended its direction, once all of its bytes are taken.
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

    fn write_from(&mut self, socket: &mut Socket<'_>) -> io::Result<bool> {
        let mut progressed = false;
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

/// An end before the guest has finished is a reset for the host's peer, which must not take a part for the whole.
impl Drop for HostStream {
    fn drop(&mut self) {
        if !self.eof_sent_to_host {
            // Without it the peer sees an orderly end instead.
            let _ = sockopt::set_socket_linger(&self.stream, Some(Duration::ZERO));
        }
    }
}

#[cfg(test)]
mod tests;
