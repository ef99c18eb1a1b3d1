//! Tests the switch and its gateway without VMs, using simulated guests, real host sockets and a real clock.

mod congestion;
mod guest;

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream};
use std::time::{Duration, Instant};

use smoltcp::phy::ChecksumCapabilities;
use smoltcp::socket::tcp::{Socket, State};
use smoltcp::wire::{
    Icmpv4Packet, Icmpv6Packet, IpProtocol, IpRepr, Ipv4Packet, UdpPacket, UdpRepr,
};
use tokio::runtime::Runtime;
use tokio::sync::mpsc::Receiver;
use tokio::sync::oneshot;

use self::guest::{FrameDevice, Guest};
use super::super::gateway::{GatewayAnswer, GatewayAnswerKind, GatewayRequest, GatewayRequestKind};
use super::super::network::GatewayRequests;
use super::*;
use crate::holder::net::{
    Budgets, EgressProxy, MemberAddresses, ResolvedNames, Resolver, serve_gateway,
};
use crate::model::address::{self, GATEWAY, GATEWAY6};
use crate::model::policy::{CheckedEgress, EgressRules, MemberEgressRules};

const PATIENCE: Duration = Duration::from_secs(30);
/// How long to wait before concluding that a frame was not delivered.
const SILENCE: Duration = Duration::from_millis(300);

fn guest_ip(number: u32) -> Ipv4Addr {
    Ipv4Addr::new(10, 213, 77, 10 + number as u8)
}

fn member(number: u32) -> Port {
    let mac = [0x52, 0x54, 0, 0, 0, number as u8];
    Port { tap: number, mac, address: guest_ip(number), open: false }
}

/// A switch whose gateway reaches everything that listens on this host's loopback.
struct Lab {
    runtime: Runtime,
    switch: Switch,
}

impl Lab {
    fn new() -> Self {
        let (lab, requests) = Self::start();
        lab.runtime.spawn(answer_all(requests, lab.switch.answers()));
        lab
    }

    /// A switch whose requests go to the holder's real gateway service.
    fn with_policies(members: &[(Ipv4Addr, CheckedEgress)], budgets: &Budgets) -> Self {
        let (lab, asks) = Self::start();
        let reach = |egress: &CheckedEgress| MemberEgressRules {
            egress: egress.clone(),
            host_ports: Vec::new(),
            lent_ports: None,
        };
        let members = members.iter().map(|(member, egress)| (*member, reach(egress))).collect();
        let (_, rules) = tokio::sync::watch::channel(EgressRules { members });
        let names = MemberAddresses::default();
        let known = ResolvedNames::default();
        let budget = budgets.queries.clone();
        let resolver = Resolver { names, rules, known, budget, host_proxy: None };
        let proxy = EgressProxy { resolver, budget: budgets.outgoing.clone() };
        let requests = GatewayRequests { asks, answers: lab.switch.answers() };
        lab.runtime.spawn(serve_gateway(requests, proxy));
        lab
    }

    fn start() -> (Self, Receiver<GatewayRequest>) {
        let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
        let (switch, asks) = Switch::start(None).unwrap();
        (Self { runtime, switch }, asks)
    }

    fn guest(&self, number: u32) -> Guest {
        let frames = FrameDevice(self.switch.port(number, false).unwrap());
        let admitted = self.switch.change_port(PortChange::Add, member(number));
        self.runtime.block_on(admitted).unwrap();
        Guest::new(number, frames)
    }

    fn set_faults(&self, faults: NetworkFaultConfig) {
        self.runtime.block_on(self.switch.apply(faults)).unwrap();
    }
}

async fn answer_all(mut asks: Receiver<GatewayRequest>, answers: AnswerSender) {
    while let Some(GatewayRequest { reply_to, kind, .. }) = asks.recv().await {
        let to = (Ipv4Addr::LOCALHOST, reply_to.flow.other.port());
        let outcome = match kind {
            GatewayRequestKind::Stream => {
                let stream = tokio::net::TcpStream::connect(to).await;
                let stream = stream.and_then(tokio::net::TcpStream::into_std);
                GatewayAnswerKind::Stream(stream.map(|stream| (stream, oneshot::channel().0)))
            }
            GatewayRequestKind::Dns(query) => GatewayAnswerKind::Dns(query),
            // A local echo server stands in for the destination.
            GatewayRequestKind::Datagrams | GatewayRequestKind::Echo => {
                let echo = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
                let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
                socket.connect(echo.local_addr().unwrap()).unwrap();
                thread::spawn(move || {
                    let mut bytes = vec![0; 65_535];
                    let (length, from) = echo.recv_from(&mut bytes).unwrap();
                    if reply_to.flow.other.port() == 0 {
                        bytes[0] = if reply_to.flow.other.is_ipv4() { 0 } else { 129 };
                    }
                    echo.send_to(&bytes[..length], from).unwrap();
                });
                GatewayAnswerKind::Datagrams(Ok((socket, oneshot::channel().0)))
            }
        };
        answers.give(GatewayAnswer { reply_to, outcome });
    }
}

fn outside(port: u16) -> SocketAddr {
    (Ipv4Addr::new(192, 0, 2, 1), port).into()
}

fn outside6(port: u16) -> SocketAddr {
    (Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1), port).into()
}

#[test]
fn a_guest_talks_to_the_outside_and_both_ends_hear_the_end() {
    for place in [outside, outside6] {
        talks_to_the_outside(place);
    }
}

fn talks_to_the_outside(place: fn(u16) -> SocketAddr) {
    let lab = Lab::new();
    let mut guest = lab.guest(1);
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let to = place(listener.local_addr().unwrap().port());
    let served = thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        let mut heard = Vec::new();
        stream.read_to_end(&mut heard).unwrap();
        stream.write_all(&heard).unwrap();
        heard.len()
    });
    let handle = guest.connect(to);
    let question: Vec<u8> = (0..300_000_usize).map(|index| (index % 251) as u8).collect();
    let mut sent = 0;
    let mut heard = Vec::new();
    let ended = guest.until(handle, PATIENCE, |socket| {
        if sent < question.len() && socket.can_send() {
            sent += socket.send_slice(&question[sent..]).unwrap();
            if sent == question.len() {
                socket.close();
            }
        }
        while socket.can_recv() {
            heard.extend(socket.recv(|bytes| (bytes.len(), bytes.to_vec())).unwrap());
        }
        heard.len() == question.len() && !socket.may_recv()
    });
    assert!(ended && heard == question, "sent {sent}, heard {}", heard.len());
    assert_eq!(served.join().unwrap(), question.len());
}

#[test]
fn a_closed_port_is_refused_and_not_opened_first() {
    let lab = Lab::new();
    let mut guest = lab.guest(1);
    let closed = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap().local_addr().unwrap().port();
    let handle = guest.connect(outside(closed));
    let mut was_open = false;
    let refused = guest.until(handle, PATIENCE, |socket| {
        was_open |= socket.state() == State::Established;
        socket.state() == State::Closed
    });
    assert!(refused && !was_open);
}

#[test]
fn the_host_connects_to_a_guest() {
    let lab = Lab::new();
    let mut guest = lab.guest(1);
    let handle = guest.socket();
    guest.sockets.get_mut::<Socket<'_>>(handle).listen(22).unwrap();
    let switch = lab.switch.clone();
    let to = (guest_ip(1), 22).into();
    let connected = lab.runtime.spawn(async move { switch.connect(to).await });
    assert!(guest.until(handle, PATIENCE, |socket| socket.state() == State::Established));
    let stream = lab.runtime.block_on(connected).unwrap().unwrap().into_std().unwrap();
    stream.set_nonblocking(false).unwrap();
    (&stream).write_all(b"hello").unwrap();
    let mut heard = Vec::new();
    let all = guest.until(handle, PATIENCE, |socket| {
        let _ = socket.recv(|bytes| (bytes.len(), heard.extend_from_slice(bytes)));
        heard == b"hello"
    });
    assert!(all, "{heard:?}");

    let closed = lab.switch.clone();
    let refused =
        lab.runtime.spawn(async move { closed.connect((guest_ip(1), 23).into()).await.map(drop) });
    while !refused.is_finished() {
        guest.until(handle, Duration::from_millis(1), |_| false);
    }
    let refused = lab.runtime.block_on(refused).unwrap().unwrap_err();
    assert_eq!(refused.kind(), io::ErrorKind::ConnectionRefused);
}

/// A frame of a type that no stack answers.
fn frame(from: u32, to: [u8; 6], mark: u8) -> Vec<u8> {
    let mut frame = vec![mark; 60];
    frame[..6].copy_from_slice(&to);
    frame[6..12].copy_from_slice(&member(from).mac);
    frame[12..14].copy_from_slice(&[0x12, 0x34]);
    frame
}

fn arrives(at: &Guest, mark: u8, within: Duration) -> bool {
    let began = Instant::now();
    let mut bytes = [0; 2048];
    while began.elapsed() < within {
        match rustix::io::read(&at.frames.0, &mut bytes) {
            Ok(length) if bytes[length - 1] == mark => return true,
            Ok(_) => {}
            Err(_) => thread::sleep(Duration::from_millis(1)),
        }
    }
    false
}

#[test]
fn networks_are_apart() {
    let lab = Lab::new();
    let there = [1, 2].map(|count| lab.guest(address::port_number(count, 3)));
    let elsewhere = lab.guest(4);
    let to_all = [0xff; 6];
    rustix::io::write(&there[0].frames.0, &frame(1, to_all, 7)).unwrap();
    assert!(arrives(&there[1], 7, PATIENCE));
    assert!(!arrives(&elsewhere, 7, SILENCE));
    // Only the first network has a gateway.
    let [mut one, _] = there;
    assert!(!one.reaches((GATEWAY, 53).into(), SILENCE));
}

#[test]
fn frames_go_to_whom_they_are_for_unless_they_are_cut_or_have_another_sender() {
    let lab = Lab::new();
    let guests = [1, 2, 3].map(|number| lab.guest(number));
    let sends = |from: usize, bytes: &[u8]| {
        assert_eq!(rustix::io::write(&guests[from - 1].frames.0, bytes), Ok(bytes.len()));
    };
    // Empty, truncated and oversized frames do not close the port.
    for length in [0, 1, 13, 70_000] {
        sends(1, &vec![0; length]);
    }
    sends(1, &frame(1, member(2).mac, 1));
    assert!(arrives(&guests[1], 1, PATIENCE) && !arrives(&guests[2], 1, SILENCE));
    sends(1, &frame(1, [0xff; 6], 2));
    assert!(arrives(&guests[1], 2, PATIENCE) && arrives(&guests[2], 2, PATIENCE));
    sends(1, &frame(3, member(2).mac, 3));
    assert!(!arrives(&guests[1], 3, SILENCE), "a guest passed for another");

    lab.set_faults(NetworkFaultConfig {
        cuts: BTreeSet::from([(1, 2)]),
        ..NetworkFaultConfig::default()
    });
    sends(1, &frame(1, [0xff; 6], 4));
    assert!(arrives(&guests[2], 4, PATIENCE) && !arrives(&guests[1], 4, SILENCE));
    sends(2, &frame(2, member(1).mac, 5));
    assert!(arrives(&guests[0], 5, PATIENCE));
    lab.set_faults(NetworkFaultConfig {
        isolated: BTreeSet::from([3]),
        ..NetworkFaultConfig::default()
    });
    sends(1, &frame(1, [0xff; 6], 6));
    assert!(arrives(&guests[1], 6, PATIENCE) && !arrives(&guests[2], 6, SILENCE));
}

#[test]
fn a_guest_that_takes_nothing_does_not_hold_up_the_others() {
    let lab = Lab::new();
    let _deaf = lab.guest(1);
    let mut other = lab.guest(2);
    let busy = lab.guest(3);
    for _ in 0..20_000 {
        // Frames that do not fit are dropped.
        let _ = rustix::io::write(&busy.frames.0, &frame(3, member(1).mac, 1));
    }
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    assert!(other.reaches(outside(listener.local_addr().unwrap().port()), PATIENCE));
    drop(TcpStream::connect(listener.local_addr().unwrap()));
}

/// A UDP datagram or an echo request in a frame to the gateway, from guest 1.
fn packet(to: IpAddr, protocol: IpProtocol, payload: &[u8]) -> Vec<u8> {
    let from = match to {
        IpAddr::V4(_) => IpAddr::V4(guest_ip(1)),
        IpAddr::V6(_) => address::in_ipv6(guest_ip(1)).into(),
    };
    let ip = IpRepr::new(from.into(), to.into(), protocol, payload.len(), 64);
    let mut frame = vec![0; 14 + ip.buffer_len()];
    frame[..6].copy_from_slice(&address::GATEWAY_MAC);
    frame[6..12].copy_from_slice(&member(1).mac);
    frame[12..14].copy_from_slice(if to.is_ipv4() { &[8, 0] } else { &[0x86, 0xdd] });
    ip.emit(&mut frame[14..], &ChecksumCapabilities::default());
    frame[14 + ip.header_len()..].copy_from_slice(payload);
    frame
}

/// The payload of the first packet from that address that a guest gets.
fn answer(guest: &Guest, from: IpAddr) -> Vec<u8> {
    let began = Instant::now();
    let mut bytes = [0; 2048];
    while began.elapsed() < PATIENCE {
        match rustix::io::read(&guest.frames.0, &mut bytes) {
            Ok(length) => {
                let four: [u8; 4] = bytes[26..30].try_into().unwrap();
                let six: [u8; 16] = bytes[22..38].try_into().unwrap();
                let (source, payload) = match bytes[12..14] {
                    [8, 0] => (IpAddr::from(four), 34),
                    _ => (IpAddr::from(six), 54),
                };
                if from == source {
                    return bytes[payload..length].to_vec();
                }
            }
            Err(_) => thread::sleep(Duration::from_millis(1)),
        }
    }
    panic!("no answer from {from}");
}

#[test]
fn echo_requests_are_answered_by_whom_they_are_for() {
    let lab = Lab::new();
    let guest = lab.guest(1);
    let guest_address = address::in_ipv6(guest_ip(1));
    for to in [GATEWAY.into(), outside(0).ip(), GATEWAY6.into(), outside6(0).ip()] {
        let mut request = vec![8, 0, 0, 0, 0x12, 0x34, 0, 1, b'h', b'i'];
        let protocol = if let IpAddr::V6(to) = to {
            request[0] = 128;
            Icmpv6Packet::new_unchecked(&mut request[..]).fill_checksum(&guest_address, &to);
            IpProtocol::Icmpv6
        } else {
            Icmpv4Packet::new_unchecked(&mut request[..]).fill_checksum();
            IpProtocol::Icmp
        };
        let frame = packet(to, protocol, &request);
        rustix::io::write(&guest.frames.0, &frame).unwrap();
        let answer = answer(&guest, to);
        assert_eq!(answer[0], if to.is_ipv4() { 0 } else { 129 }, "{to}");
        assert_eq!(answer[4..], request[4..], "{to}");
    }
}

#[test]
fn a_datagram_that_is_larger_than_a_frame_comes_back_whole() {
    let lab = Lab::new();
    let guest = lab.guest(1);
    let to = outside(7);
    let payload: Vec<u8> = (0..4000u32).map(|n| n as u8).collect();
    let mut datagram = vec![0; 8 + payload.len()];
    let udp = UdpRepr { src_port: 9, dst_port: 7 };
    udp.emit(
        &mut UdpPacket::new_unchecked(&mut datagram[..]),
        &guest_ip(1).into(),
        &to.ip().into(),
        payload.len(),
        |room| room.copy_from_slice(&payload),
        &ChecksumCapabilities::default(),
    );
    for (offset, part) in
        [(0, &datagram[..1480]), (1480, &datagram[1480..2960]), (2960, &datagram[2960..])]
    {
        let mut frame = packet(to.ip(), IpProtocol::Udp, part);
        let mut header = Ipv4Packet::new_unchecked(&mut frame[14..]);
        header.set_dont_frag(false);
        header.set_ident(5);
        header.set_frag_offset(offset);
        header.set_more_frags(offset < 2960);
        header.fill_checksum();
        rustix::io::write(&guest.frames.0, &frame).unwrap();
    }
    let mut whole = Vec::new();
    while whole.len() < datagram.len() {
        whole.extend(answer(&guest, to.ip()));
    }
    assert_eq!(whole[8..], payload);
}

#[test]
fn datagrams_that_the_gateway_has_no_room_for_are_counted() {
    // The gateway's request for a socket is never answered, and it queues only 16 datagrams meanwhile.
    let (lab, _asks) = Lab::start();
    let guest = lab.guest(1);
    // The ports, the length, and no checksum.
    let datagram = packet(outside(7).ip(), IpProtocol::Udp, &[0, 9, 0, 7, 0, 8, 0, 0]);
    for _ in 0..20 {
        rustix::io::write(&guest.frames.0, &datagram).unwrap();
    }
    let counts = || lab.runtime.block_on(lab.switch.counts(1)).unwrap();
    let counts = std::iter::repeat_with(counts).take(1_000_000).find(|counts| counts.sent == 20);
    assert_eq!(counts.unwrap().dropped, 4);
}

#[test]
fn a_connection_beyond_the_guests_share_is_counted() {
    let (lab, mut asks) = Lab::start();
    let mut guest = lab.guest(1);
    let handle = guest.connect(outside(80));
    let is_counted = |_: &mut Socket<'_>| {
        if let Ok(GatewayRequest { reply_to, .. }) = asks.try_recv() {
            let outcome = GatewayAnswerKind::Stream(Err(io::ErrorKind::QuotaExceeded.into()));
            lab.switch.answers().give(GatewayAnswer { reply_to, outcome });
        }
        lab.runtime.block_on(lab.switch.counts(1)).unwrap().dropped > 0
    };
    assert!(guest.until(handle, PATIENCE, is_counted));
    assert_eq!(guest.sockets.get::<Socket<'_>>(handle).state(), State::SynSent);
}

#[test]
fn a_guests_idle_connections_are_bounded_and_hinder_no_other() {
    // Of 256 descriptors a guest may have 4 queries and 16 connections.
    let budgets = Budgets::of(256);
    let members = [(guest_ip(1), CheckedEgress::Allow), (guest_ip(2), CheckedEgress::Deny)];
    let lab = Lab::with_policies(&members, &budgets);
    let mut one = lab.guest(1);
    let mut other = lab.guest(2);
    let names = SocketAddr::from((GATEWAY, 53));
    let handles: Vec<_> = (0..40).map(|_| one.connect(names)).collect();
    let is_settled = |state| matches!(state, State::Established | State::Closed);
    for handle in &handles {
        assert!(one.until(*handle, PATIENCE, |socket| is_settled(socket.state())));
    }
    let is_open = |guest: &mut Guest, handle| {
        guest.sockets.get_mut::<Socket<'_>>(handle).state() == State::Established
    };
    let open: Vec<_> = handles.into_iter().filter(|handle| is_open(&mut one, *handle)).collect();
    assert_eq!(open.len(), 4);
    // The other guest is still served.
    assert!(other.reaches(names, PATIENCE));
    // A connection that stays silent for long enough is closed.
    for handle in open {
        assert!(one.until(handle, PATIENCE, |socket| !socket.may_recv()));
    }
    // A connection that the policy refuses is never open.
    let handle = other.connect(outside(80));
    let mut was_open = false;
    assert!(other.until(handle, PATIENCE, |socket| {
        was_open |= socket.state() == State::Established;
        socket.state() == State::Closed
    }));
    assert!(!was_open);
}

#[test]
fn ports_and_lines_are_closed_without_an_event_of_their_peers() {
    let Lab { runtime, switch } = Lab::new();
    let (line, guard) = switch.identity_socket(1).unwrap();
    let ends = [switch.port(1, false).unwrap(), switch.port(2, true).unwrap(), line];
    drop(guard);
    switch.close_port(2);
    runtime.block_on(switch.change_port(PortChange::Remove, member(1))).unwrap();
    assert_eq!(ends.map(|end| rustix::io::write(end, b"x").is_err()), [true; 3]);
}
