//! Owns the frames that the gateway sends, and the device through which the TCP stack takes in and sends packets. It
//! must not know any connection.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::num::NonZeroUsize;

use smoltcp::phy::{
    Checksum, ChecksumCapabilities, Device, DeviceCapabilities, Medium, PacketMeta, RxToken,
    TxToken,
};
use smoltcp::time::Instant;
use smoltcp::wire::{IpProtocol, IpRepr};

use super::{GatewayLink, GuestRoute, fragment};
use crate::holder::net::vnet::VnetHeader;

/// The most frames that are sent before anything else is done.
const BURST: usize = 256;
/// The largest packet that the stack sends, for a kernel bridge or the switch to split.
const SEGMENT_BYTES_MAX: usize = 65_000;
const HOP_LIMIT: u8 = 64;
pub(super) const ETHERNET_BYTES: usize = 14;
const TYPE_IPV4: [u8; 2] = [0x08, 0x00];
pub(super) const TYPE_ARP: [u8; 2] = [0x08, 0x06];
const TYPE_IPV6: [u8; 2] = [0x86, 0xdd];

/// A frame that is to be sent.
#[derive(Debug)]
pub(crate) struct OutgoingFrame {
    /// The port of the guest that it is for.
    pub port: u32,
    /// How it must be split, and what else a kernel bridge is to do with it.
    pub header: VnetHeader,
    pub bytes: Vec<u8>,
}

/// The frames that are to be sent.
#[derive(Debug, Default)]
pub(crate) struct Outbox {
    pub frames: Vec<OutgoingFrame>,
    /// How many more frames there will be once the switch has split the large ones.
    pub extra_frames: usize,
    /// Ports that take no more now. With [`BRIDGE`] no guest does.
    pub full: BTreeSet<u32>,
    /// Buffers of frames that were sent.
    pub spare: Vec<Vec<u8>>,
    /// For each port, how many of its packets the gateway had no room for.
    pub dropped: BTreeMap<u32, u64>,
}

/// The number that no guest's port has: that of the port to a bridge of the kernel.
pub(crate) const BRIDGE: u32 = 0;

impl Outbox {
    /// Counts a packet of that port for which the gateway has no room.
    pub(super) fn count_drop(&mut self, port: u32) {
        *self.dropped.entry(port).or_default() += 1;
    }

    /// Whether the port takes nothing more until these frames are sent.
    pub(super) fn is_full(&self, port: u32) -> bool {
        self.frames.len() + self.extra_frames >= BURST
            || self.full.contains(&port)
            || self.full.contains(&BRIDGE)
    }

    /// Adds a frame with `bytes` after the Ethernet header, which `fill` writes.
    pub(super) fn push<T>(
        &mut self,
        route: GuestRoute,
        bytes: usize,
        fill: impl FnOnce(&mut [u8]) -> T,
    ) -> T {
        let mut frame = self.spare.pop().unwrap_or_default();
        // Without optimisation `resize` adds byte by byte.
        if frame.len() < ETHERNET_BYTES + bytes {
            frame = vec![0; ETHERNET_BYTES + bytes];
        }
        frame.truncate(ETHERNET_BYTES + bytes);
        frame[..6].copy_from_slice(&route.guest);
        frame[6..12].copy_from_slice(&route.gateway);
        let filled = fill(&mut frame[ETHERNET_BYTES..]);
        let version = frame.get(ETHERNET_BYTES).map_or(0, |byte| byte >> 4);
        frame[12..14].copy_from_slice(match version {
            4 => &TYPE_IPV4,
            6 => &TYPE_IPV6,
            _ => &TYPE_ARP,
        });
        self.frames.push(OutgoingFrame {
            port: route.port,
            header: VnetHeader::default(),
            bytes: frame,
        });
        filled
    }

    /// Sends what an IP packet carries, in as many packets as it takes.
    pub(super) fn send(
        &mut self,
        route: GuestRoute,
        mtu: usize,
        (from, to): (IpAddr, IpAddr),
        protocol: IpProtocol,
        payload: &[u8],
    ) {
        let ip = IpRepr::new(from.into(), to.into(), protocol, payload.len(), HOP_LIMIT);
        if ip.buffer_len() > mtu {
            return fragment::split(&ip, payload, mtu, |packet| {
                self.push(route, packet.len(), |buffer| buffer.copy_from_slice(packet));
            });
        }
        self.push(route, ip.buffer_len(), |buffer| {
            ip.emit(&mut *buffer, &ChecksumCapabilities::default());
            buffer[ip.header_len()..].copy_from_slice(payload);
        });
    }
}

/// The way to one guest, for packets of one connection.
pub(super) struct FlowDevice<'a> {
    /// The packet that the stack is to take in.
    pub packet: Option<&'a [u8]>,
    pub route: GuestRoute,
    pub link: GatewayLink,
    pub out: &'a mut Outbox,
}

pub(super) struct ReceiveToken<'a>(&'a [u8]);

pub(super) struct TransmitToken<'a> {
    route: GuestRoute,
    is_bridge: bool,
    segment_bytes: u16,
    out: &'a mut Outbox,
}

impl FlowDevice<'_> {
    fn transmit_token(&mut self) -> TransmitToken<'_> {
        TransmitToken {
            route: self.route,
            is_bridge: self.link.is_bridge,
            segment_bytes: 0,
            out: self.out,
        }
    }
}

impl Device for FlowDevice<'_> {
    type RxToken<'a>
        = ReceiveToken<'a>
    where
        Self: 'a;
    type TxToken<'a>
        = TransmitToken<'a>
    where
        Self: 'a;

    fn receive(&mut self, _: Instant) -> Option<(ReceiveToken<'_>, TransmitToken<'_>)> {
        let packet = self.packet.take()?;
        Some((ReceiveToken(packet), self.transmit_token()))
    }

    fn transmit(&mut self, _: Instant) -> Option<TransmitToken<'_>> {
        (!self.out.is_full(self.route.port)).then(|| self.transmit_token())
    }

    fn capabilities(&self) -> DeviceCapabilities {
        let mut capabilities = DeviceCapabilities::default();
        capabilities.medium = Medium::Ip;
        capabilities.max_transmission_unit = self.link.mtu;
        // What comes in was checked before.
        capabilities.checksum.ipv4 = Checksum::Tx;
        capabilities.checksum.tcp = Checksum::None;
        // smoltcp 0.14 drops IPv6 packets above the MTU, also those that are to be split.
        capabilities.segmentation.tcpv4 = NonZeroUsize::new(SEGMENT_BYTES_MAX);
        capabilities
    }
}

impl RxToken for ReceiveToken<'_> {
    fn consume<R, F: FnOnce(&[u8]) -> R>(self, f: F) -> R {
        f(self.0)
    }
}

impl TxToken for TransmitToken<'_> {
    fn consume<R, F: FnOnce(&mut [u8]) -> R>(self, len: usize, f: F) -> R {
        let filled = self.out.push(self.route, len, f);
        if let Some(frame) = self.out.frames.last_mut() {
            frame.header = VnetHeader::of_tcp(&mut frame.bytes, self.segment_bytes);
            if !self.is_bridge {
                match frame.header.segment_bytes() {
                    Some(segment_bytes) => self.out.extra_frames += len / segment_bytes,
                    None => std::mem::take(&mut frame.header).fill_checksum(&mut frame.bytes),
                }
            }
        }
        filled
    }

    fn set_meta(&mut self, meta: PacketMeta) {
        self.segment_bytes = meta.segmentation_offload_size.map_or(0, u16::from);
    }
}
