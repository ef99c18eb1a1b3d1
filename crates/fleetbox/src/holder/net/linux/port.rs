//! Operations on a member's bridge port: attaching its tap directly or through a relay, registering it with the source
//! filter, cutting it off from other members for a partition, and opening packet sockets on it. A *relay* is a thread
//! that copies a member's frames in order to apply link faults (see `relay`).
//!
//! The *source filter* is a set of nftables rules with two jobs. It drops frames with spoofed source addresses, except
//! from an *open* port, whose guest may use any (`allow_foreign_senders`, for tests of routers and the like). It also
//! tells the gateway who sent a frame. The gateway applies each member's own egress policy, but gets all frames through
//! one tap. So the filter readdresses a frame for the gateway to its sender's *door*, a MAC address that encodes the
//! member.
//!
//! ```text
//! guest ─ fbtapN ─ br0                                    (no link fault)
//! guest ─ fbtapN ─ fbmidN ─ fbinN ═ relay ═ fboutN ─ br0  (impaired link)
//! ```
//!
//! Link faults need individual frames, but a guest sends much larger segments without checksums, and its offloads
//! cannot be disabled while it runs. That is the reason for the private bridge `fbmidN`: `fbinN` is a tap without
//! offloads, so the kernel splits the segments and completes their checksums as it forwards them there.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;

use netlink_socket2::NetlinkSocket;

use super::{Cut, FilterSupport, GATEWAY_TAP, KernelNetwork, cut, link, source_filter};
use crate::base::mutex::unpoisoned;
use crate::holder::net::capture::FrameSource;
use crate::holder::net::identity_channel::{ETHERTYPE, IdentitySocket};
use crate::holder::net::linux::relay::Taps;
use crate::holder::net::port::{CapturePoint, Port, PortChange, PortCounts};
use crate::model::address::{self, GATEWAY_MAC};
use crate::sys::fd::ReceivedFrame;
use crate::sys::linux::{packet, tun};

/// Returns the interface index of the bridge for tap `number`. An extra network's bridge is created on first use, and
/// the host has no address on it.
pub(super) fn bridge(netlink: &mut NetlinkSocket, number: u32) -> io::Result<u32> {
    let name = address::bridge_name(address::network_of(number));
    match link::index(netlink, &name) {
        Err(e) if e.raw_os_error() == Some(libc::ENODEV) => link::add_silent_bridge(netlink, &name),
        found => found,
    }
}

pub(super) fn identity_socket(
    netlink: &mut NetlinkSocket,
    tap: &str,
) -> io::Result<IdentitySocket> {
    Ok(IdentitySocket {
        // Only the userspace switch has an end of its own to close when this socket is dropped.
        guard: None,
        socket: packet::open_for_ethertype(ETHERTYPE)?,
        send: |socket, tap, payload| packet::send_to_all(socket, tap, ETHERTYPE, payload),
        port: link::index(netlink, tap)?,
    })
}

/// Only the main network has a gateway.
fn has_gateway(tap: u32) -> bool {
    address::network_of(tap) == 0
}

/// An `AF_PACKET` socket for a capture. The kernel timestamps its frames.
struct PacketSocket(OwnedFd);

impl FrameSource for PacketSocket {
    fn socket(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }

    fn receive(&self, buffer: &mut [u8]) -> io::Result<ReceivedFrame> {
        let received = packet::receive(self.0.as_fd(), buffer).map_err(|e| {
            // The VM has ended, and its tap is gone.
            let is_gone = e.raw_os_error() == Some(libc::ENODEV);
            if is_gone { io::ErrorKind::NetworkDown.into() } else { e }
        })?;
        // The source filter has readdressed frames for the gateway to a door. Show the address that the guest used.
        if let Some(to) = buffer.first_chunk_mut()
            && address::behind_door(*to).is_some()
        {
            *to = GATEWAY_MAC;
        }
        Ok(received)
    }

    fn lost(&self) -> io::Result<u64> {
        packet::lost(self.0.as_fd())
    }
}

impl KernelNetwork {
    /// Creates the private bridge and the two taps of a relay for tap `number`. The guest's traffic does not use them
    /// until [`KernelNetwork::enter_relay`].
    pub(crate) async fn relay_taps(&self, number: u32) -> io::Result<Taps> {
        self.run(move |netlink| {
            let [middle, inner, outer] = address::relay_names(number);
            let guest = tun::plain_tap(&inner)?;
            let bridge_side = tun::plain_tap(&outer)?;
            // A silent bridge has no addresses and ignores ARP, so the guest does not notice it.
            let middle = link::add_silent_bridge(netlink, &middle)?;
            for (tap, master) in [(inner, middle), (outer, bridge(netlink, number)?)] {
                let tap = link::index(netlink, &tap)?;
                link::enslave_up(netlink, tap, master)?;
            }
            Ok(Taps { guest, bridge: bridge_side })
        })
        .await
    }

    /// Connects the tap through its relay, which must be running.
    pub(crate) async fn enter_relay(&self, number: u32) -> io::Result<()> {
        let [middle, ..] = address::relay_names(number);
        self.move_tap(number, Some(middle)).await
    }

    /// Connects the tap directly to the bridge.
    pub(crate) async fn leave_relay(&self, number: u32) -> io::Result<()> {
        self.move_tap(number, None).await
    }

    /// Removes the relay's bridge, which is not removed when the relay's taps are closed.
    pub(crate) async fn remove_relay(&self, number: u32) -> io::Result<()> {
        self.run(move |netlink| link::remove(netlink, &address::relay_names(number)[0])).await
    }

    /// Attaches a namespace in place of a guest, through a veth pair whose end in that namespace is named `interface`.
    #[cfg(all(test, feature = "unstable-bench"))]
    pub(crate) async fn attach_namespace(
        &self,
        number: u32,
        namespace: std::fs::File,
        interface: &'static str,
    ) -> io::Result<()> {
        self.run(move |netlink| {
            let name = address::tap_name(number);
            let inner = link::add_veth(netlink, &name, "")?;
            link::rename(netlink, inner, interface)?;
            link::move_to(netlink, inner, std::os::fd::AsRawFd::as_raw_fd(&namespace))?;
            let outer = link::index(netlink, &name)?;
            let bridge = bridge(netlink, number)?;
            link::enslave_up(netlink, outer, bridge)
        })
        .await
    }

    /// Attaches a detached tap to its bridge. A tap that needs a relay is only attached when that relay starts.
    pub(crate) async fn join(&self, number: u32) -> io::Result<()> {
        if self.needs_relay(number) { Ok(()) } else { self.leave_relay(number).await }
    }

    /// Whether the kernel filters frames by source address. If not, each port needs a relay that does.
    pub(crate) fn filters(&self) -> bool {
        self.filter != FilterSupport::Missing
    }

    /// Whether tap `number` needs a relay even without a fault, to do a part of the source filter's work.
    pub(super) fn needs_relay(&self, number: u32) -> bool {
        match self.filter {
            FilterSupport::Full => false,
            // The kernel checks source addresses but cannot write doors, so the gateway goes by a frame's source
            // address. That proves nothing for an open port, so a relay must write the door for it.
            FilterSupport::NoRewrite => {
                has_gateway(number) && unpoisoned(&self.open_taps).contains(&number)
            }
            FilterSupport::Missing => true,
        }
    }

    /// Registers a port with the source filter before its tap is created, or unregisters it after the tap is gone.
    pub(crate) async fn change_port(&self, change: PortChange, port: Port) -> io::Result<()> {
        // Without a kernel filter there is nothing to register. The port's relay gets the addresses when it starts.
        if !self.filters() {
            return Ok(());
        }
        let open_taps = Arc::clone(&self.open_taps);
        self.run(move |netlink| {
            source_filter::change(netlink, change, port)?;
            // Remember the open ports for `needs_relay`.
            if change == PortChange::Add && port.open {
                unpoisoned(&open_taps).insert(port.tap);
            } else {
                unpoisoned(&open_taps).remove(&port.tap);
            }
            if change == PortChange::Add && has_gateway(port.tap) {
                // No frame ever comes from a door, so the bridge cannot learn that it leads to the gateway, and would
                // flood this member's frames. The member's next boot uses the same door, so the entry is never removed.
                let gateway = link::index(netlink, GATEWAY_TAP)?;
                link::add_fdb_entry(netlink, gateway, address::door(port.address))?;
            }
            Ok(())
        })
        .await
    }

    /// Opens the socket for an identity channel, which configures a restored guest, to tap `number`. It also receives
    /// frames of that ethertype from the bridge that the tap is attached to.
    pub(crate) async fn identity_socket(&self, number: u32) -> io::Result<IdentitySocket> {
        self.run(move |netlink| identity_socket(netlink, &address::tap_name(number))).await
    }

    /// Sends an ARP message straight to the guest on tap `number`, bypassing the bridge.
    pub(crate) async fn send_arp(&self, number: u32, message: Vec<u8>) -> io::Result<()> {
        let arp = smoltcp::wire::EthernetProtocol::Arp.into();
        self.run(move |netlink| {
            let tap = link::index(netlink, &address::tap_name(number))?;
            packet::send_to_all(packet::open_for_ethertype(arp)?.as_fd(), tap, arp, &message)
        })
        .await
    }

    /// Attaches the tap to the bridge named `master`, or by default to its network's bridge.
    async fn move_tap(&self, number: u32, master: Option<String>) -> io::Result<()> {
        self.run(move |netlink| {
            let tap = link::index(netlink, &address::tap_name(number))?;
            let master = match master {
                Some(name) => link::index(netlink, &name)?,
                None => bridge(netlink, number)?,
            };
            link::enslave_up(netlink, tap, master)
        })
        .await
    }

    /// Opens a socket that captures every frame on a tap or on a network's bridge.
    pub(crate) async fn packets(&self, point: CapturePoint) -> io::Result<Box<dyn FrameSource>> {
        let interface = match point {
            CapturePoint::Port(tap) => address::tap_name(tap),
            CapturePoint::Network(network) => address::bridge_name(network),
        };
        let listen = move |netlink: &mut _| packet::listen(link::index(netlink, &interface)?);
        Ok(Box::new(PacketSocket(self.run(listen).await?)))
    }

    /// Returns the frame counters of tap `number`.
    pub(crate) async fn counts(&self, number: u32) -> io::Result<PortCounts> {
        self.run(move |netlink| link::counts(netlink, &address::tap_name(number))).await
    }

    /// Creates the table for [`KernelNetwork::change_cuts`]. Call this only once. Fails if the kernel has no nftables
    /// for bridges.
    pub(crate) async fn create_cut_table(&self) -> io::Result<()> {
        self.run(cut::create).await
    }

    /// Adds or removes cuts. A cut drops the frames from one port to another, or between one port and all other
    /// members.
    pub(crate) async fn change_cuts(&self, change: PortChange, cuts: Vec<Cut>) -> io::Result<()> {
        self.run(move |netlink| cut::change(netlink, change, &cuts)).await
    }
}
