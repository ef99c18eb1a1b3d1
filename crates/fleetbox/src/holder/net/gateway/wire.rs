//! The queue of frames from the gateway to guests, and the smoltcp device that writes into it.
//!
//! smoltcp only sees IP packets. The Ethernet header is added here, from the route that the caller supplies.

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

/// With this many frames queued, flows pause until the switch has flushed the outbox.
const BURST: usize = 256;
/// The largest packet that the stack sends, for a kernel bridge or the switch to split.
const SEGMENT_BYTES_MAX: usize = 65_000;
const HOP_LIMIT: u8 = 64;
pub(super) const ETHERNET_BYTES: usize = 14;
const TYPE_IPV4: [u8; 2] = [0x08, 0x00];
pub(super) const TYPE_ARP: [u8; 2] = [0x08, 0x06];
const TYPE_IPV6: [u8; 2] = [0x86, 0xdd];

/// A frame from the gateway to a guest.
#[derive(Debug)]
pub(crate) struct OutgoingFrame {
    /// The guest's switch port.
    pub port: u32,
    /// The segmentation and checksum work that is left to the kernel bridge or the switch.
    pub header: VnetHeader,
    pub bytes: Vec<u8>,
}

/// The frames that the switch has yet to send, and the backpressure that it reports to the gateway.
#[derive(Debug, Default)]
pub(crate) struct Outbox {
    pub frames: Vec<OutgoingFrame>,
    /// How many more frames there will be once the switch has split the large ones. They count towards [`BURST`].
    pub extra_frames: usize,
    /// The ports that have a backlog. If [`BRIDGE`] is among them, all guests are blocked.
    pub full: BTreeSet<u32>,
    /// The buffers of sent frames, for reuse.
    pub spare: Vec<Vec<u8>>,
    /// For each port, how many of its packets the gateway dropped because of a limit.
    pub dropped: BTreeMap<u32, u64>,
}

/// The number of the port to the kernel bridge. If there is such a bridge, the frames for all guests leave through this
/// port. No guest's port has this number.
pub(crate) const BRIDGE: u32 = 0;

impl Outbox {
    /// Counts a packet from `port` that was dropped because of a limit.
    pub(super) fn count_drop(&mut self, port: u32) {
        *self.dropped.entry(port).or_default() += 1;
    }

    /// Whether flows should stop producing frames for `port`. This is advisory: [`Outbox::push`] always succeeds.
    pub(super) fn is_full(&self, port: u32) -> bool {
        self.frames.len() + self.extra_frames >= BURST
            || self.full.contains(&port)
            || self.full.contains(&BRIDGE)
    }

    /// Queues a frame with a payload of length `bytes`. `fill` must write all of it, since buffers are reused.
    pub(super) fn push<T>(
        &mut self,
        route: GuestRoute,
        bytes: usize,
        fill: impl FnOnce(&mut [u8]) -> T,
    ) -> T {
        let mut frame = self.spare.pop().unwrap_or_default();
        // Allocate rather than `resize`, which appends byte by byte in an unoptimized build.
        if frame.len() < ETHERNET_BYTES + bytes {
            frame = vec![0; ETHERNET_BYTES + bytes];
        }
        frame.truncate(ETHERNET_BYTES + bytes);
        frame[..6].copy_from_slice(&route.guest);
        frame[6..12].copy_from_slice(&route.gateway);
        let filled = fill(&mut frame[ETHERNET_BYTES..]);
        // Infer the frame type from the IP version. The only other payload is ARP, whose first byte is 0.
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

    /// Queues an IP packet, in fragments if it exceeds `mtu`.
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

/// A short-lived smoltcp device for one connection. It receives at most one packet, and transmits into the outbox.
pub(super) struct FlowDevice<'a> {
    /// The packet for smoltcp to receive.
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
        // Without a token, smoltcp keeps the data in its send buffer, so a full port causes no packet loss.
        (!self.out.is_full(self.route.port)).then(|| self.transmit_token())
    }

    fn capabilities(&self) -> DeviceCapabilities {
        let mut capabilities = DeviceCapabilities::default();
        capabilities.medium = Medium::Ip;
        capabilities.max_transmission_unit = self.link.mtu;
        // Incoming checksums were verified during parsing. `TransmitToken::consume` deals with outgoing TCP checksums.
        capabilities.checksum.ipv4 = Checksum::Tx;
        capabilities.checksum.tcp = Checksum::None;
        // Only IPv4 uses segmentation offload: smoltcp 0.14 drops IPv6 packets above the MTU even when it is enabled.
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
            // A kernel bridge does the work that the header describes. Without one, the switch splits and checksums
            // large segments, and a segment that fits gets its checksum here.
            if !self.is_bridge {
                match frame.header.segment_bytes() {
                    Some(segment_bytes) => self.out.extra_frames += len / segment_bytes,
                    // `take` leaves an empty header, which tells the switch that no work is left.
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
