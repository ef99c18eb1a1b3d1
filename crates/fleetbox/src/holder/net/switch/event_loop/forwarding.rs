//! The switch's data path: reads frames from ports, and forwards them to other ports or the gateway.
//!
//! Captures and link faults must see each frame as it is on the wire. When neither applies, TCP between a guest and the
//! gateway takes a fast path, which merges incoming segments and splits outgoing ones straight into the port.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use super::{ETHERNET_BYTES, SwitchLoop};
use crate::holder::net::gateway::{BRIDGE, OutgoingFrame};
use crate::holder::net::impairment::FrameDirection;
use crate::holder::net::offload::split_segment;
use crate::holder::net::switch::table::{ForwardingTable, FrameTarget};
use crate::holder::net::vnet::VnetHeader;
use crate::model::address::{self, GATEWAY_MAC};

/// How many frames are read from one port before the others get a turn.
const BURST: usize = 64;
/// How many buffers are kept for later frames.
const SPARE_MAX: usize = 512;

impl SwitchLoop {
    /// Reads and forwards a burst of frames from each readable port.
    pub(super) fn read_ports(&mut self, now: Duration, buffer: &mut [u8]) {
        let readable: Vec<u32> = self
            .ports
            .iter()
            .filter(|(_, port)| port.readable)
            .map(|(number, _)| *number)
            .collect();
        for number in readable {
            self.read_burst(now, number, buffer);
            // All ports share the merger, so it must be empty before the next port is read.
            self.flush_merged(now, number);
        }
    }

    fn read_burst(&mut self, now: Duration, number: u32, buffer: &mut [u8]) {
        let mut frames = 0;
        while frames < BURST {
            let Some(port) = self.ports.get_mut(&number) else { return };
            // Nearly all frames of a bulk transfer stay in this inner loop, so it does no lookups. It can skip the
            // source check, because the merger only appends frames with the same addresses as the first, which passed.
            // The burst's last frame is never appended, so that the loop ends even if every frame could be merged.
            let read = loop {
                frames += 1;
                match port.read(buffer) {
                    Ok(Some((length, _)))
                        if frames < BURST && self.merger.append(&buffer[..length]) => {}
                    read => break read,
                }
            };
            match read {
                // On a kernel network, the only port is the tap to the bridge, and all guests are behind it.
                // `is_checked` means that the kernel vouches for the frame's checksum.
                Ok(Some((length, is_checked))) if number == BRIDGE => {
                    self.handle_bridge_frame(now, &buffer[..length], is_checked);
                }
                Ok(Some((length, _))) => {
                    // The merged segments arrived first, and this frame must not overtake them.
                    self.flush_merged(now, number);
                    self.handle_guest_frame(now, number, &mut buffer[..length]);
                }
                Ok(None) => return,
                Err(_) => {
                    // The VMM is gone, but its connections stay for now. They close when the member is removed, which
                    // happens after the VM's exit has been reported.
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

    /// Passes the merged segment, if there is one, to the gateway.
    fn flush_merged(&mut self, now: Duration, number: u32) {
        // The frame is marked as checked: its TCP checksum is stale, but the merger verified each part's.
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

    /// Checks a frame from a guest, and then merges, delays or forwards it.
    fn handle_guest_frame(&mut self, now: Duration, number: u32, frame: &mut [u8]) {
        let detached = self.ports.get(&number).is_none_or(|port| port.detached);
        // Identity frames give a restored guest its own addresses. They come first, because they must work while its
        // port is still detached from the network.
        if self.mirrors.divert_identity_frame(number, frame) {
            return;
        }
        if detached || !self.table.admit(number, frame) {
            return;
        }
        let may_merge = ForwardingTable::is_for_gateway(number, frame) && self.is_direct(number);
        if may_merge && self.merger.begin(frame) {
            return;
        }
        self.mirrors.copy_for_port(number, frame);
        // A link fault takes the frame, and passes it to `forward` later or never. The port's capture comes first, so
        // it shows what the guest sent.
        if !self.table.try_delay(now, number, FrameDirection::FromGuest, frame) {
            self.forward(now, number, frame);
        }
    }

    /// Passes a frame from the kernel bridge to the gateway.
    ///
    /// All guests share this tap, so a bridge rule encodes the sending member in the destination MAC address
    /// (`address::door`). If the kernel cannot do that, the source IP address, which was checked, identifies the
    /// member.
    fn handle_bridge_frame(&mut self, now: Duration, frame: &[u8], is_checked: bool) {
        let to = frame.first_chunk().copied().unwrap_or_default();
        let door = address::behind_door(to);
        // The bridge floods unicast frames whose destination it has not learned yet. Those are not for the gateway.
        if door.is_none() && to != GATEWAY_MAC && to[0] & 1 == 0 {
            return;
        }
        let from = door.map(IpAddr::V4).or_else(|| source_address(frame));
        let member = from.and_then(|from| self.table.member_at(from));
        // A frame from an unknown sender still reaches the gateway, but matches no member's egress policy.
        let member = member.map_or((BRIDGE, Ipv4Addr::UNSPECIFIED), |m| (m.tap, m.address));
        self.gateway.handle_frame(now, member, (frame, is_checked), &mut self.out);
    }

    /// Forwards a guest's frame according to its destination MAC address.
    pub(super) fn forward(&mut self, now: Duration, from: u32, frame: &[u8]) {
        let network = address::network_of(from);
        self.mirrors.copy_for_network(network, frame);
        // Only the first network has a gateway.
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
            // The destination is unknown, so it can only be behind a port that may use addresses other than its own.
            FrameTarget::Open => {
                for to in self.table.open_ports() {
                    self.forward_to(now, from, to, frame);
                }
            }
        }
    }

    /// Forwards a frame to one port, subject to cuts (faults that block one direction) and to that port's link faults.
    fn forward_to(&mut self, now: Duration, from: u32, to: u32, frame: &[u8]) {
        if self.table.can_reach(from, to)
            && !self.table.try_delay(now, to, FrameDirection::ToGuest, frame)
        {
            self.deliver(to, frame);
        }
    }

    /// Delivers a frame to a guest and its captures, unless the port is detached.
    pub(super) fn deliver(&mut self, number: u32, frame: &[u8]) {
        if self.ports.get(&number).is_some_and(|port| !port.detached) {
            self.mirrors.copy_for_port(number, frame);
            self.write(number, VnetHeader::default(), frame);
        }
    }

    /// Writes a frame to a port. If that leaves a backlog, the gateway stops producing frames for the port.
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
        // Put the empty vector back to reuse its allocation.
        self.out.frames = frames;
        // This counted the frames that splitting would add to the outbox, which is now empty.
        self.out.extra_frames = 0;
        self.out.spare.truncate(SPARE_MAX);
    }

    /// Sends a frame from the gateway to a guest, through captures and link faults.
    fn send(&mut self, now: Duration, number: u32, frame: &[u8]) {
        self.mirrors.copy_for_network(0, frame);
        if !self.table.try_delay(now, number, FrameDirection::ToGuest, frame) {
            self.deliver(number, frame);
        }
    }

    /// Splits a TCP segment that exceeds the MTU, and sends the parts.
    fn send_split(&mut self, now: Duration, number: u32, frame: &mut [u8], segment_bytes: usize) {
        if !self.is_direct(number) {
            return split_segment(frame, segment_bytes, |part| self.send(now, number, part));
        }
        // Fast path: look up the port once for all parts.
        let Some(port) = self.ports.get_mut(&number).filter(|port| !port.detached) else { return };
        let header = VnetHeader::default();
        split_segment(frame, segment_bytes, |part| port.write(header, part));
        if port.is_full() {
            self.out.full.insert(number);
        }
    }
}

/// The source address of the IP packet in a frame.
fn source_address(frame: &[u8]) -> Option<IpAddr> {
    let packet = frame.get(ETHERNET_BYTES..)?;
    match packet.first()? >> 4 {
        4 => packet.get(12..)?.first_chunk::<4>().map(|from| Ipv4Addr::from(*from).into()),
        _ => packet.get(8..)?.first_chunk::<16>().map(|from| Ipv6Addr::from(*from).into()),
    }
}
