//! Owns the switch's thread: what it waits for, and in which order it does what has come. It must not look into frames.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::sync::mpsc::{Receiver, TryRecvError};
use std::time::{Duration, Instant};

use mio::unix::SourceFd;
use mio::{Events, Interest, Poll, Token, Waker};
use tokio::sync::mpsc::Sender;

use super::mirror::Mirrors;
use super::port::{GuestPort, uses_datagram_sockets};
use super::table::{ForwardingTable, FrameTarget};
use super::{HostSocket, SwitchCommand};
use crate::holder::net::gateway::{
    BRIDGE, FIRST_TOKEN, FlowKey, Gateway, GatewayLink, GatewayRequest, GuestRoute, Outbox,
    OutgoingFrame,
};
use crate::holder::net::impairment::FrameDirection;
use crate::holder::net::offload::{SegmentMerger, split_segment};
use crate::holder::net::port::{PortChange, PortCounts};
use crate::holder::net::vnet::VnetHeader;
use crate::model::address::{self, GATEWAY_MAC, HOST_MAC};
use crate::sys::system::process::give_up_privileges;

/// How soon the switch tries again to send to a VMM that has not read its frames, where no event tells that.
const FULL_PORT_RETRY: Duration = Duration::from_millis(5);
const WAKE: Token = Token(0);
/// The first token of lines. Those below it belong to ports.
const FIRST_CHANNEL_TOKEN: usize = 1 << 31;
/// How many frames of one port are carried before those of others.
const BURST: usize = 64;
const FRAME_BYTES_MAX: usize = 65_536 + 14;
/// The ports of the gateway's own connections (IANA's dynamic ports).
const FIRST_LOCAL_PORT: u16 = 49_152;

pub(super) struct SwitchLoop {
    poll: Poll,
    commands: Receiver<SwitchCommand>,
    started: Instant,
    ports: BTreeMap<u32, GuestPort>,
    table: ForwardingTable,
    mirrors: Mirrors,
    gateway: Gateway,
    out: Outbox,
    merger: SegmentMerger,
    next_local_port: u16,
    /// Whether an event tells that a full port has room again.
    has_writable_events: bool,
}

impl SwitchLoop {
    pub(super) fn new(
        link: GatewayLink,
        bridge: Option<OwnedFd>,
        commands: Receiver<SwitchCommand>,
        requests: Sender<GatewayRequest>,
    ) -> io::Result<(Self, Waker)> {
        let poll = Poll::new()?;
        let waker = Waker::new(poll.registry(), WAKE)?;
        let gateway = Gateway::new(link, poll.registry().try_clone()?, requests);
        let mut switch_loop = Self {
            poll,
            commands,
            started: Instant::now(),
            ports: BTreeMap::new(),
            table: ForwardingTable::default(),
            mirrors: Mirrors::default(),
            gateway,
            out: Outbox::default(),
            merger: SegmentMerger::default(),
            next_local_port: FIRST_LOCAL_PORT,
            has_writable_events: !uses_datagram_sockets(),
        };
        if let Some(tap) = bridge {
            switch_loop.add_port(BRIDGE, GuestPort::of_bridge(tap));
        }
        Ok((switch_loop, waker))
    }

    /// Runs until nobody can give orders any more.
    pub(super) fn run(mut self) {
        // It has all sockets that it needs. A failure leaves it with the rights of the holder's other threads.
        if let Err(e) = give_up_privileges() {
            log::warn!("the switch keeps its privileges: {e}");
        }
        let mut events = Events::with_capacity(1024);
        let mut buffer = vec![0; FRAME_BYTES_MAX];
        loop {
            match self.poll.poll(&mut events, self.poll_timeout()) {
                Err(e) if e.kind() != io::ErrorKind::Interrupted => {
                    log::error!("the switch ends: {e}");
                    return;
                }
                _ => {}
            }
            let now = self.started.elapsed();
            for event in &events {
                self.handle_event(event, &mut buffer);
            }
            if !self.has_writable_events {
                self.out.full.clone().into_iter().for_each(|number| self.drain(number));
            }
            if !self.run_commands(now) {
                return;
            }
            self.read_ports(now, &mut buffer);
            while let Some((port, direction, frame)) = self.table.pop_due(now) {
                match direction {
                    FrameDirection::FromGuest => self.forward(now, port, &frame),
                    FrameDirection::ToGuest => self.deliver(port, &frame),
                }
            }
            self.gateway.serve(now, &mut self.out);
            self.flush_outbox(now);
        }
    }

    fn poll_timeout(&self) -> Option<Duration> {
        if self.ports.values().any(|port| port.readable) {
            return Some(Duration::ZERO);
        }
        let now = self.started.elapsed();
        let due = self.table.next_due().map(|at| at.saturating_sub(now));
        let retry =
            (!self.has_writable_events && !self.out.full.is_empty()).then_some(FULL_PORT_RETRY);
        due.into_iter().chain(retry).chain(self.gateway.poll_timeout(now, &self.out)).min()
    }

    fn handle_event(&mut self, event: &mio::event::Event, buffer: &mut [u8]) {
        let token = event.token();
        let readable = event.is_readable() || event.is_read_closed() || event.is_error();
        let writable = event.is_writable() || event.is_write_closed();
        if token.0 >= FIRST_TOKEN {
            self.gateway.host_is_ready(token, (readable, writable));
            return;
        }
        if let Some(channel) = token.0.checked_sub(FIRST_CHANNEL_TOKEN) {
            while let Some((port, length)) =
                self.mirrors.read_identity_frame(channel, GATEWAY_MAC, buffer)
            {
                self.write(port, VnetHeader::default(), &buffer[..length]);
            }
            return;
        }
        let number = token.0.wrapping_sub(1) as u32;
        let Some(port) = self.ports.get_mut(&number) else { return };
        port.readable |= readable;
        port.hung_up |= event.is_read_closed();
        if writable && self.has_writable_events {
            self.drain(number);
        }
    }

    /// Sends the frames that wait at a port.
    fn drain(&mut self, number: u32) {
        if let Some(port) = self.ports.get_mut(&number) {
            port.drain();
            if port.is_full() {
                return;
            }
        }
        self.out.full.remove(&number);
    }

    /// Carries out all orders. Returns false if there can be no more.
    fn run_commands(&mut self, now: Duration) -> bool {
        loop {
            match self.commands.try_recv() {
                Ok(command) => {
                    if !self.run_command(now, command) {
                        return false;
                    }
                }
                Err(TryRecvError::Empty) => return true,
                Err(TryRecvError::Disconnected) => return false,
            }
        }
    }

    /// Carries out an order. Whoever gave it may not wait any more. Returns false if it is the last one.
    fn run_command(&mut self, now: Duration, command: SwitchCommand) -> bool {
        match command {
            SwitchCommand::Port(number, socket, detached) => {
                self.add_port(number, GuestPort::new(socket, detached));
            }
            SwitchCommand::Join(number, done) => {
                if let Some(port) = self.ports.get_mut(&number) {
                    port.detached = false;
                }
                let _ = done.send(());
            }
            SwitchCommand::Change(PortChange::Add, port, done) => {
                self.table.add(port);
                let _ = done.send(());
            }
            SwitchCommand::Change(PortChange::Remove, port, done) => {
                self.close_port(port.tap);
                self.table.remove(port.tap);
                self.gateway.forget(port.tap);
                self.out.dropped.remove(&port.tap);
                self.mirrors.forget(port.tap);
                let _ = done.send(());
            }
            SwitchCommand::SetFaults(faults, done) => {
                self.gateway.set_impaired(faults.links.keys().copied().collect());
                self.table.set(faults);
                let _ = done.send(());
            }
            SwitchCommand::Answer(answer) => self.gateway.handle_answer(now, answer, &mut self.out),
            SwitchCommand::Connect { guest, host, opened } => {
                let outcome = self.connect(now, guest, host);
                match outcome {
                    // The gateway tells the outcome when the guest has answered.
                    Ok(flow) => self.gateway.notify_when_open(flow, opened),
                    Err(e) => drop(opened.send(Err(e))),
                }
            }
            SwitchCommand::Mirror(point, socket, lost) => self.mirrors.capture(point, socket, lost),
            SwitchCommand::Count(number, reply) => {
                let counts = self.ports.get(&number).map(|port| port.counts);
                let dropped = self.out.dropped.get(&number).copied().unwrap_or_default();
                let _ = reply.send(PortCounts { dropped, ..counts.unwrap_or_default() });
            }
            SwitchCommand::Stop => return false,
            SwitchCommand::ClosePort(number) => self.close_port(number),
            SwitchCommand::Send(port, frame) => self.write(port, VnetHeader::default(), &frame),
            SwitchCommand::CloseIdentityChannel(number) => self.mirrors.close_channel(number),
            SwitchCommand::OpenIdentityChannel(number, port, socket) => {
                let raw = self.mirrors.add_channel(number, port, socket);
                self.register(raw, Token(FIRST_CHANNEL_TOKEN + number));
            }
        }
        true
    }

    fn add_port(&mut self, number: u32, port: GuestPort) {
        if self.register(port.raw(), Token(number as usize + 1)) {
            self.ports.insert(number, port);
        }
    }

    fn close_port(&mut self, number: u32) {
        self.ports.remove(&number);
        self.out.full.remove(&number);
    }

    /// Asks the poller for news of a descriptor.
    fn register(&self, raw: i32, token: Token) -> bool {
        let interest = Interest::READABLE | Interest::WRITABLE;
        let registered = self.poll.registry().register(&mut SourceFd(&raw), token, interest);
        if let Err(e) = &registered {
            log::error!("wait for {token:?} of the switch: {e}");
        }
        registered.is_ok()
    }

    fn connect(
        &mut self,
        now: Duration,
        guest: SocketAddr,
        host: HostSocket,
    ) -> io::Result<FlowKey> {
        let member = self.table.member_at(guest.ip()).ok_or(io::ErrorKind::HostUnreachable)?;
        let route = GuestRoute { port: member.tap, guest: member.mac, gateway: HOST_MAC };
        let from = SocketAddr::new(address::host_for(guest.ip()), self.next_local_port);
        self.next_local_port = self.next_local_port.checked_add(1).unwrap_or(FIRST_LOCAL_PORT);
        match host {
            HostSocket::Stream(stream) => self.gateway.connect(route, from, guest, stream),
            HostSocket::Datagrams(socket) => {
                self.gateway.connect_datagrams(now, route, from, guest, socket)
            }
        }
    }

    /// Reads frames of all guests, and carries them on.
    fn read_ports(&mut self, now: Duration, buffer: &mut [u8]) {
        let readable: Vec<u32> = self
            .ports
            .iter()
            .filter(|(_, port)| port.readable)
            .map(|(number, _)| *number)
            .collect();
        for number in readable {
            self.read_burst(now, number, buffer);
            self.flush_merged(now, number);
        }
    }

    fn read_burst(&mut self, now: Duration, number: u32, buffer: &mut [u8]) {
        let mut frames = 0;
        while frames < BURST {
            let Some(port) = self.ports.get_mut(&number) else { return };
            // This inner loop carries nearly all frames of a bulk transfer, so it looks nothing up.
            let read = loop {
                frames += 1;
                match port.read(buffer) {
                    Ok(Some((length, _)))
                        if frames < BURST && self.merger.append(&buffer[..length]) => {}
                    read => break read,
                }
            };
            match read {
                Ok(Some((length, is_checked))) if number == BRIDGE => {
                    self.handle_bridge_frame(now, &buffer[..length], is_checked);
                }
                Ok(Some((length, _))) => {
                    self.flush_merged(now, number);
                    self.handle_guest_frame(now, number, &mut buffer[..length]);
                }
                Ok(None) => return,
                Err(_) => {
                    // The holder tells the VM's end first, and then removes the member. Its connections end with that.
                    self.ports.remove(&number);
                    return;
                }
            }
        }
    }

    /// Whether no capture or link fault needs to see each frame of that port.
    fn is_direct(&self, number: u32) -> bool {
        !self.mirrors.is_capturing() && !self.table.is_impaired(number)
    }

    /// Gives the gateway the segments that were merged from that port.
    fn flush_merged(&mut self, now: Duration, number: u32) {
        self.merger.flush(|frame| {
            if let Some(member) = self.table.member(number) {
                self.gateway.handle_frame(
                    now,
                    (number, member.address),
                    (frame, true),
                    &mut self.out,
                );
            }
        });
    }

    /// Takes in a frame of a guest.
    fn handle_guest_frame(&mut self, now: Duration, number: u32, frame: &mut [u8]) {
        let detached = self.ports.get(&number).is_none_or(|port| port.detached);
        if self.mirrors.divert_identity_frame(number, frame)
            || detached
            || !self.table.admit(number, frame)
        {
            return;
        }
        let may_merge = ForwardingTable::is_for_gateway(number, frame) && self.is_direct(number);
        if may_merge && self.merger.begin(frame) {
            return;
        }
        self.mirrors.copy_for_port(number, frame);
        if !self.table.try_delay(now, number, FrameDirection::FromGuest, frame) {
            self.forward(now, number, frame);
        }
    }

    /// Takes in a frame that a bridge of the kernel passes to the gateway. Its destination tells which member it comes
    /// from. If the kernel cannot write that there, it is known by its sender, which was checked.
    fn handle_bridge_frame(&mut self, now: Duration, frame: &[u8], is_checked: bool) {
        let to = frame.first_chunk().copied().unwrap_or_default();
        let door = address::behind_door(to);
        // The bridge floods frames for whom it does not know yet.
        if door.is_none() && to != GATEWAY_MAC && to[0] & 1 == 0 {
            return;
        }
        let from = door.map(IpAddr::V4).or_else(|| source_address(frame));
        let member = from.and_then(|from| self.table.member_at(from));
        let member = member.map_or((BRIDGE, Ipv4Addr::UNSPECIFIED), |m| (m.tap, m.address));
        self.gateway.handle_frame(now, member, (frame, is_checked), &mut self.out);
    }

    /// Sends a guest's frame to whom it is for.
    fn forward(&mut self, now: Duration, from: u32, frame: &[u8]) {
        let network = address::network_of(from);
        self.mirrors.copy_for_network(network, frame);
        let member = self.table.member(from).filter(|_| network == 0);
        let member = member.map(|member| (from, member.address));
        match self.table.target(from, frame) {
            FrameTarget::Gateway => {
                if let Some(member) = member {
                    self.gateway.handle_frame(now, member, (frame, false), &mut self.out);
                }
            }
            FrameTarget::Port(to) => self.forward_to(now, from, to, frame),
            FrameTarget::All => {
                let others: Vec<u32> = self.ports.keys().copied().collect();
                for to in others {
                    self.forward_to(now, from, to, frame);
                }
                if let Some(member) = member {
                    self.gateway.handle_frame(now, member, (frame, false), &mut self.out);
                }
            }
            FrameTarget::Open => {
                for to in self.table.open_ports() {
                    self.forward_to(now, from, to, frame);
                }
            }
        }
    }

    fn forward_to(&mut self, now: Duration, from: u32, to: u32, frame: &[u8]) {
        if self.table.can_reach(from, to)
            && !self.table.try_delay(now, to, FrameDirection::ToGuest, frame)
        {
            self.deliver(to, frame);
        }
    }

    /// Gives a guest a frame of the network, unless the guest is apart.
    fn deliver(&mut self, number: u32, frame: &[u8]) {
        if self.ports.get(&number).is_some_and(|port| !port.detached) {
            self.mirrors.copy_for_port(number, frame);
            self.write(number, VnetHeader::default(), frame);
        }
    }

    fn write(&mut self, number: u32, header: VnetHeader, frame: &[u8]) {
        if let Some(port) = self.ports.get_mut(&number) {
            port.write(header, frame);
            if port.is_full() {
                self.out.full.insert(number);
            }
        }
    }

    /// Sends the gateway's frames.
    fn flush_outbox(&mut self, now: Duration) {
        let mut frames = std::mem::take(&mut self.out.frames);
        let is_bridge = self.ports.contains_key(&BRIDGE);
        for OutgoingFrame { port, header, mut bytes } in frames.drain(..) {
            if is_bridge {
                self.write(BRIDGE, header, &bytes);
            } else if let Some(segment_bytes) = header.segment_bytes() {
                self.send_split(now, port, &mut bytes, segment_bytes);
            } else {
                self.send(now, port, &bytes);
            }
            self.out.spare.push(bytes);
        }
        self.out.frames = frames;
        self.out.extra_frames = 0;
        self.out.spare.truncate(SPARE_MAX);
    }

    /// Sends a frame of the gateway to a guest.
    fn send(&mut self, now: Duration, number: u32, frame: &[u8]) {
        self.mirrors.copy_for_network(0, frame);
        if !self.table.try_delay(now, number, FrameDirection::ToGuest, frame) {
            self.deliver(number, frame);
        }
    }

    /// The same for a segment that does not fit the link.
    fn send_split(&mut self, now: Duration, number: u32, frame: &mut [u8], segment_bytes: usize) {
        if !self.is_direct(number) {
            return split_segment(frame, segment_bytes, |part| self.send(now, number, part));
        }
        let Some(port) = self.ports.get_mut(&number).filter(|port| !port.detached) else { return };
        let header = VnetHeader::default();
        split_segment(frame, segment_bytes, |part| port.write(header, part));
        if port.is_full() {
            self.out.full.insert(number);
        }
    }
}

/// How many buffers are kept for later frames.
const SPARE_MAX: usize = 512;

/// The address that an IP packet in a frame comes from.
fn source_address(frame: &[u8]) -> Option<IpAddr> {
    let packet = frame.get(14..)?;
    match packet.first()? >> 4 {
        4 => packet.get(12..)?.first_chunk::<4>().map(|from| Ipv4Addr::from(*from).into()),
        _ => packet.get(8..)?.first_chunk::<16>().map(|from| Ipv6Addr::from(*from).into()),
    }
}
