//! The switch's data path: reads frames from ports, and forwards them to other ports or the gateway.
//!
//! Captures and link faults must see each frame as it is on the wire. When neither applies, TCP between a guest and the
//! gateway takes a fast path, which merges incoming segments and splits outgoing ones straight into the port.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use super::SwitchLoop;
use crate::holder::net::gateway::{BRIDGE, OutgoingFrame};
use crate::holder::net::impairment::FrameDirection;
use crate::holder::net::offload::split_segment;
use crate::holder::net::switch::table::{ForwardingTable, FrameTarget};
use crate::holder::net::vnet::VnetHeader;
use crate::model::address::{self, GATEWAY_MAC};

/// How many frames of one port are carried before those of others.
const BURST: usize = 64;
/// How many buffers are kept for later frames.
const SPARE_MAX: usize = 512;

impl SwitchLoop {
    /// Reads frames of all guests, and carries them on.
    pub(super) fn read_ports(&mut self, now: Duration, buffer: &mut [u8]) {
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
    pub(super) fn forward(&mut self, now: Duration, from: u32, frame: &[u8]) {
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
    pub(super) fn deliver(&mut self, number: u32, frame: &[u8]) {
        if self.ports.get(&number).is_some_and(|port| !port.detached) {
            self.mirrors.copy_for_port(number, frame);
            self.write(number, VnetHeader::default(), frame);
        }
    }

    pub(super) fn write(&mut self, number: u32, header: VnetHeader, frame: &[u8]) {
        if let Some(port) = self.ports.get_mut(&number) {
            port.write(header, frame);
            if port.is_full() {
                self.out.full.insert(number);
            }
        }
    }

    /// Sends the gateway's frames.
    pub(super) fn flush_outbox(&mut self, now: Duration) {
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

/// The address that an IP packet in a frame comes from.
fn source_address(frame: &[u8]) -> Option<IpAddr> {
    let packet = frame.get(14..)?;
    match packet.first()? >> 4 {
        4 => packet.get(12..)?.first_chunk::<4>().map(|from| Ipv4Addr::from(*from).into()),
        _ => packet.get(8..)?.first_chunk::<16>().map(|from| Ipv6Addr::from(*from).into()),
    }
}
