//! The switch's thread. This file polls for events and runs commands, and `forwarding` moves the frames.
//!
//! Each iteration records readiness, runs commands, reads a burst from each port, releases delayed frames that are due,
//! serves the gateway, and sends the gateway's frames. Only the poll blocks, so a slow guest cannot stall the others.
//!
//! Poll tokens are assigned in ranges: the waker, ports (their number plus one), identity channels, and the gateway. An
//! *identity channel* gives a restored guest its own addresses while its port is still *detached* from the network.

mod forwarding;

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::mpsc::{Receiver, TryRecvError};
use std::time::{Duration, Instant};

use mio::unix::SourceFd;
use mio::{Events, Interest, Poll, Token, Waker};
use tokio::sync::mpsc::Sender;

use super::mirror::Mirrors;
use super::port::{GuestPort, uses_datagram_sockets};
use super::table::ForwardingTable;
use super::{HostSocket, SwitchCommand};
use crate::holder::net::gateway::{
    BRIDGE, FIRST_TOKEN, FlowKey, Gateway, GatewayLink, GatewayRequest, GuestRoute, Outbox,
};
use crate::holder::net::impairment::FrameDirection;
use crate::holder::net::offload::SegmentMerger;
use crate::holder::net::port::{PortChange, PortCounts};
use crate::holder::net::vnet::VnetHeader;
use crate::model::address::{self, GATEWAY_MAC, HOST_MAC};
use crate::sys::system::process::give_up_privileges;

/// How often to retry a full port if its socket produces no writable events.
const FULL_PORT_RETRY: Duration = Duration::from_millis(5);
const WAKE: Token = Token(0);
/// The first poll token of identity channels. Lower tokens belong to ports.
const FIRST_CHANNEL_TOKEN: usize = 1 << 31;
const EVENTS_PER_POLL: usize = 1024;
const ETHERNET_BYTES: usize = 14;
/// A tap delivers unsplit segments of up to 64 KiB.
const FRAME_BYTES_MAX: usize = 65_536 + ETHERNET_BYTES;
/// The first source port for connections from the host to guests (the start of IANA's dynamic range).
const FIRST_LOCAL_PORT: u16 = 49_152;

pub(super) struct SwitchLoop {
    poll: Poll,
    commands: Receiver<SwitchCommand>,
    started: Instant,
    ports: BTreeMap<u32, GuestPort>,
    table: ForwardingTable,
    mirrors: Mirrors,
    gateway: Gateway,
    /// The gateway's frames that have yet to be sent, and the *full* ports, whose backlog makes the gateway wait.
    out: Outbox,
    merger: SegmentMerger,
    next_local_port: u16,
    /// Whether the poller reports when a full port has room again.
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

    /// Runs until the last handle is dropped, or polling fails.
    pub(super) fn run(mut self) {
        // The thread is handed every socket that it needs. On failure it keeps the privileges of the holder's other
        // threads.
        if let Err(e) = give_up_privileges() {
            log::warn!("cannot drop the switch's privileges: {e}");
        }
        let mut events = Events::with_capacity(EVENTS_PER_POLL);
        let mut buffer = vec![0; FRAME_BYTES_MAX];
        loop {
            match self.poll.poll(&mut events, self.poll_timeout()) {
                Err(e) if e.kind() != io::ErrorKind::Interrupted => {
                    log::error!("the switch failed: {e}");
                    return;
                }
                _ => {}
            }
            let now = self.started.elapsed();
            for event in &events {
                self.handle_event(event, &mut buffer);
            }
            if !self.has_writable_events {
                // Datagram sockets do not report when they have room again, so retry every full port.
                for number in self.out.full.clone() {
                    self.drain(number);
                }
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
        // The poller is edge-triggered, so frames left over from a burst will not cause another event.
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
        // Errors and hangups count as readiness, so that the next read or write discovers them.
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
                // Write directly, because `deliver` skips detached ports, and these frames must reach them.
                self.write(port, VnetHeader::default(), &buffer[..length]);
            }
            return;
        }
        // The waker's token wraps around to a number that no port has.
        let number = token.0.wrapping_sub(1) as u32;
        let Some(port) = self.ports.get_mut(&number) else { return };
        port.readable |= readable;
        port.hung_up |= event.is_read_closed();
        if writable && self.has_writable_events {
            self.drain(number);
        }
    }

    /// Sends a port's backlog. Once it is empty, the gateway may send to that port again.
    fn drain(&mut self, number: u32) {
        if let Some(port) = self.ports.get_mut(&number) {
            port.drain();
            if port.is_full() {
                return;
            }
        }
        self.out.full.remove(&number);
    }

    /// Runs all queued commands. Returns false if the thread should stop.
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

    /// Runs one command, and returns false for `Stop`. A reply may fail, because its receiver may have stopped waiting.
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
                // The gateway uses TCP congestion control only on impaired links, because it would slow down healthy
                // ones.
                self.gateway.set_impaired(faults.links.keys().copied().collect());
                self.table.set(faults);
                let _ = done.send(());
            }
            SwitchCommand::Answer(answer) => self.gateway.handle_answer(now, answer, &mut self.out),
            SwitchCommand::Connect { guest, host, opened } => {
                let outcome = self.connect(now, guest, host);
                match outcome {
                    // The gateway reports the outcome once the guest has answered.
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
            // Unlike `Remove`, this is for a port that never had a member, and thus has no flows.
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

    /// Registers a descriptor with the poller. Returns whether that succeeded.
    fn register(&self, raw: i32, token: Token) -> bool {
        let interest = Interest::READABLE | Interest::WRITABLE;
        let registered = self.poll.registry().register(&mut SourceFd(&raw), token, interest);
        if let Err(e) = &registered {
            log::error!("the switch cannot poll {token:?}: {e}");
        }
        registered.is_ok()
    }

    /// Opens a flow from the host's address to a guest, and relays it to `host`.
    fn connect(
        &mut self,
        now: Duration,
        guest: SocketAddr,
        host: HostSocket,
    ) -> io::Result<FlowKey> {
        let member = self.table.member_at(guest.ip()).ok_or(io::ErrorKind::HostUnreachable)?;
        let route = GuestRoute { port: member.tap, guest: member.mac, gateway: HOST_MAC };
        let from = SocketAddr::new(address::host_address_for(guest.ip()), self.next_local_port);
        self.next_local_port = self.next_local_port.checked_add(1).unwrap_or(FIRST_LOCAL_PORT);
        match host {
            HostSocket::Stream(stream) => self.gateway.connect(route, from, guest, stream),
            HostSocket::Datagrams(socket) => {
                self.gateway.connect_datagrams(now, route, from, guest, socket)
            }
        }
    }
}
