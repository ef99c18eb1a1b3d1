//! Tests how a connection stalls and closes. The guest is a second smoltcp stack, and time is simulated.

use std::net::{Ipv4Addr, TcpListener};

use smoltcp::iface::Config;
use smoltcp::wire::{HardwareAddress, IpCidr};

use super::super::wire::{ETHERNET_BYTES, FlowDevice, Outbox};
use super::super::{GatewayLink, GuestRoute};
use super::*;

const LINK: GatewayLink = GatewayLink { mtu: 1500, is_bridge: false };
const PATIENCE: Duration = Duration::from_secs(30);

fn wire<'a>(packet: Option<&'a [u8]>, out: &'a mut Outbox) -> FlowDevice<'a> {
    FlowDevice { packet, route: GuestRoute::default(), link: LINK, out }
}

fn stack(address: Ipv4Addr) -> Interface {
    let mut out = Outbox::default();
    let config = Config::new(HardwareAddress::Ip);
    let mut stack = Interface::new(config, &mut wire(None, &mut out), Instant::ZERO);
    stack.update_ip_addrs(|all| all.push(IpCidr::new(address.into(), 24)).unwrap());
    stack
}

/// An open connection between a guest and a peer on this host.
struct OpenConnection {
    now: Instant,
    flow: Flow,
    gateway: Interface,
    /// A flow without a host socket acts as a plain smoltcp socket.
    guest: Flow,
    guest_stack: Interface,
    peer: std::net::TcpStream,
}

impl OpenConnection {
    fn new() -> Self {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        sockopt::set_socket_recv_buffer_size(&listener, 4096).unwrap();
        let ours = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        sockopt::set_socket_send_buffer_size(&ours, 4096).unwrap();
        ours.set_nonblocking(true).unwrap();
        let (peer, _) = listener.accept().unwrap();
        peer.set_nonblocking(true).unwrap();

        let to = Ipv4Addr::new(192, 0, 2, 1);
        let from = Ipv4Addr::new(192, 0, 2, 2);
        let mut flow = Flow::from_guest((to, 80).into(), LARGE_BUFFER_BYTES).unwrap();
        flow.accept(TcpStream::from_std(ours));
        let mut guest_stack = stack(from);
        let connect =
            |socket: &mut Socket<'_>| socket.connect(guest_stack.context(), (to, 80), 9).is_ok();
        let guest = Flow::new(LARGE_BUFFER_BYTES, true, connect).unwrap();
        let mut new =
            Self { now: Instant::ZERO, flow, gateway: stack(to), guest, guest_stack, peer };
        new.until(|new| new.flow.state() == FlowState::Open);
        new
    }

    /// Delivers the guest's pending packets, and then the gateway's.
    fn turn(&mut self) {
        self.now += StackDuration::from_millis(1);
        let mut there = Outbox::default();
        let mut back = Outbox::default();
        self.guest.serve(&mut self.guest_stack, self.now, &mut wire(None, &mut there));
        for frame in there.frames {
            let packet = Some(&frame.bytes[ETHERNET_BYTES..]);
            self.flow.handle_packet(&mut self.gateway, self.now, &mut wire(packet, &mut back));
        }
        self.flow.host_is_ready(true, true);
        self.flow.serve(&mut self.gateway, self.now, &mut wire(None, &mut back));
        for frame in back.frames {
            let packet = Some(&frame.bytes[ETHERNET_BYTES..]);
            let mut lost = Outbox::default();
            self.guest.handle_packet(&mut self.guest_stack, self.now, &mut wire(packet, &mut lost));
        }
    }

    fn until(&mut self, mut done: impl FnMut(&mut Self) -> bool) {
        let began = std::time::Instant::now();
        while !done(self) {
            assert!(began.elapsed() < PATIENCE, "{:?}", self.flow.socket().state());
            self.turn();
        }
    }

    /// How many bytes the peer reads until the connection ends, and how it ends.
    fn read_to_end(&mut self) -> (usize, Result<(), ErrorKind>) {
        let mut heard = Vec::new();
        let mut end = Ok(());
        self.until(|this| {
            end = this.peer.read_to_end(&mut heard).map(drop).map_err(|e| e.kind());
            end != Err(ErrorKind::WouldBlock)
        });
        (heard.len(), end)
    }
}

#[test]
fn a_peer_that_reads_late_gets_all_that_the_guest_has_sent() {
    const BYTES: usize = 300_000;
    let mut open = OpenConnection::new();
    open.peer.shutdown(Shutdown::Write).unwrap();
    open.until(|open| open.guest.socket().state() == State::CloseWait);
    assert_eq!(open.guest.socket().send_slice(&vec![7; BYTES]), Ok(BYTES));
    open.guest.socket().close();
    open.until(|open| open.flow.socket().state() == State::TimeWait);
    open.now += StackDuration::from_secs(3600);
    open.turn();
    assert_eq!(open.flow.state(), FlowState::Open);
    assert_eq!(open.read_to_end(), (BYTES, Ok(())));
    assert_eq!(open.flow.state(), FlowState::Closed);
}

#[test]
fn a_reset_of_the_guest_is_no_orderly_end_for_the_peer() {
    let mut open = OpenConnection::new();
    open.guest.socket().send_slice(&vec![7; 300_000]).unwrap();
    open.until(|open| open.guest.socket().send_queue() == 0);
    open.guest.socket().abort();
    assert_eq!(open.read_to_end().1, Err(ErrorKind::ConnectionReset));
}

#[test]
fn a_guest_that_has_closed_and_forgotten_the_connection_has_sent_all_the_same() {
    let mut open = OpenConnection::new();
    open.guest.socket().send_slice(&vec![7; 300_000]).unwrap();
    open.guest.socket().close();
    open.until(|open| open.flow.socket().state() == State::CloseWait);
    open.guest.socket().abort();
    // The gateway drops a closed flow while its last bytes are still in the kernel's send buffer.
    let mut heard = Vec::new();
    open.until(|open| {
        let is_over = open.flow.state() == FlowState::Closed;
        if !is_over {
            drop((&open.peer).take(512).read_to_end(&mut heard));
        }
        is_over
    });
    let OpenConnection { flow, mut peer, .. } = open;
    drop(flow);
    peer.set_nonblocking(false).unwrap();
    peer.read_to_end(&mut heard).unwrap();
    assert_eq!(heard.len(), 300_000);
}

#[test]
fn only_a_connection_that_has_stalled_holds_bytes_back() {
    const BYTES: usize = 60_000;
    let mut open = OpenConnection::new();
    // These frames are never delivered. The idle time before them must not count as a stall.
    let mut sent_after = |seconds, bytes| {
        let mut lost = Outbox::default();
        open.now += StackDuration::from_secs(seconds);
        open.flow.serve(&mut open.gateway, open.now, &mut wire(None, &mut lost));
        assert_eq!(open.flow.socket().send_slice(&vec![7; bytes]), Ok(bytes));
        open.flow.serve(&mut open.gateway, open.now, &mut wire(None, &mut lost));
        lost.frames.iter().map(|frame| frame.bytes.len()).sum::<usize>()
    };
    assert!(sent_after(2, BYTES) > BYTES);
    assert!((1..=LINK.mtu + ETHERNET_BYTES).contains(&sent_after(2, 0)));
    open.until(|open| open.guest.socket().recv_queue() == BYTES);
}

#[test]
fn neither_a_long_download_nor_a_slow_reader_is_a_stall() {
    let mut open = OpenConnection::new();
    for _ in 0..100 {
        open.flow.socket().send_slice(&[7; 3000]).unwrap();
        open.now += StackDuration::from_millis(20);
        open.turn();
    }
    open.flow.socket().send_slice(&[7; 3000]).unwrap();
    open.flow.note_window(open.now, false);
    for window_open in [false, true] {
        open.now += StackDuration::from_secs(2);
        open.flow.note_window(open.now, window_open);
        open.flow.detect_stall(open.now);
    }
    assert_eq!(open.flow.socket().congestion_control(), CongestionControl::None);
}
