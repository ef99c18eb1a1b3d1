//! Owns how a member's tap is connected, directly to the cluster's bridge or through the two taps of a relay, and which
//! ports of the bridge may send to which. It must not relay.
//!
//! ```text
//! guest ─ fbtapN ─ br0                                    (no link fault)
//! guest ─ fbtapN ─ fbmidN ─ fbinN ═ relay ═ fboutN ─ br0  (impaired link)
//! ```
//!
//! A guest sends segments far larger than a frame and without checksums, and this cannot be changed while it runs.
//! `fbinN` is a tap without offloads: the kernel splits the segments on their way into it.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use netlink_socket2::NetlinkSocket;

use super::{Cut, GATEWAY_TAP, KernelNetwork, cut, link, source_filter};
use crate::holder::net::capture::FrameSource;
use crate::holder::net::identity_channel::{ETHERTYPE, IdentitySocket};
use crate::holder::net::linux::relay::Taps;
use crate::holder::net::port::{CapturePoint, Port, PortChange, PortCounts};
use crate::model::address::{self, GATEWAY_MAC};
use crate::sys::fd::ReceivedFrame;
use crate::sys::linux::{packet, tun};

/// The bridge of the tap's network. A further network gets its bridge with its first tap; the host takes no part in it.
pub(super) fn bridge(netlink: &mut NetlinkSocket, number: u32) -> io::Result<u32> {
    let name = address::bridge_name(address::network_of(number));
    match link::index(netlink, &name) {
        Err(e) if e.raw_os_error() == Some(libc::ENODEV) => link::add_silent_bridge(netlink, &name),
        found => found,
    }
}

/// A packet socket, whose frames have time stamps of the kernel.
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
        // The kernel has written the sender there for the gateway.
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
    /// Makes the taps for a relay of the tap with this number. No frames pass them yet.
    pub(crate) async fn relay_taps(&self, number: u32) -> io::Result<Taps> {
        self.run(move |netlink| {
            let [middle, inner, outer] = address::relay_names(number);
            let guest = tun::plain_tap(&inner)?;
            let bridge_side = tun::plain_tap(&outer)?;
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

    /// Connects a namespace in place of a guest, by an interface with that name.
    #[cfg(feature = "unstable-bench")]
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
            let (outer, bridge) = (link::index(netlink, &name)?, bridge(netlink, number)?);
            link::enslave_up(netlink, outer, bridge)
        })
        .await
    }

    /// Connects a tap that was made apart to the bridge. If [`KernelNetwork::filters`] is false, its relay does this instead.
    pub(crate) async fn join(&self, number: u32) -> io::Result<()> {
        if self.filters() { self.leave_relay(number).await } else { Ok(()) }
    }

    /// Whether the kernel itself checks the senders at each port. If not, each port needs a relay that does.
    pub(crate) fn filters(&self) -> bool {
        self.filters
    }

    /// Lets frames of its member in at the port, before the tap exists, or undoes this, once the tap is gone.
    pub(crate) async fn change_port(&self, change: PortChange, port: Port) -> io::Result<()> {
        if !self.filters() {
            return Ok(());
        }
        self.run(move |netlink| {
            source_filter::change(netlink, change, port)?;
            // There is no gateway on further networks.
            if change == PortChange::Add && address::network_of(port.tap) == 0 {
                // A later boot of the member uses the same door, so it is never removed.
                let gateway = link::index(netlink, GATEWAY_TAP)?;
                link::add_fdb_entry(netlink, gateway, address::door(port.address))?;
            }
            Ok(())
        })
        .await
    }

    /// A line into the tap with this number. It also receives such frames from the bridge that the tap is connected to.
    pub(crate) async fn line(&self, number: u32) -> io::Result<IdentitySocket> {
        self.run(move |netlink| {
            Ok(IdentitySocket {
                guard: None,
                socket: packet::of_type(ETHERTYPE)?,
                send: |socket, tap, payload| packet::send_to_all(socket, tap, ETHERTYPE, payload),
                port: link::index(netlink, &address::tap_name(number))?,
            })
        })
        .await
    }

    pub(crate) async fn send_arp(&self, number: u32, message: Vec<u8>) -> io::Result<()> {
        let arp = smoltcp::wire::EthernetProtocol::Arp.into();
        self.run(move |netlink| {
            let tap = link::index(netlink, &address::tap_name(number))?;
            packet::send_to_all(packet::of_type(arp)?.as_fd(), tap, arp, &message)
        })
        .await
    }

    /// Connects the tap to the bridge with that name, or to that of its network.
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

    /// A socket that gets every frame of that tap, or of that network's bridge.
    pub(crate) async fn packets(&self, point: CapturePoint) -> io::Result<Box<dyn FrameSource>> {
        let interface = match point {
            CapturePoint::Port(tap) => address::tap_name(tap),
            CapturePoint::Network(network) => address::bridge_name(network),
        };
        let listen = move |netlink: &mut _| packet::listen(link::index(netlink, &interface)?);
        Ok(Box::new(PacketSocket(self.run(listen).await?)))
    }

    /// How many frames passed the tap with that number.
    pub(crate) async fn counts(&self, number: u32) -> io::Result<PortCounts> {
        self.run(move |netlink| link::counts(netlink, &address::tap_name(number))).await
    }

    /// Makes the table that [`KernelNetwork::change_cuts`] changes; to be called once. Fails if the kernel has no nftables
    /// for bridges.
    pub(crate) async fn create_cut_table(&self) -> io::Result<()> {
        self.run(cut::create).await
    }

    pub(crate) async fn change_cuts(&self, change: PortChange, cuts: Vec<Cut>) -> io::Result<()> {
        self.run(move |netlink| cut::change(netlink, change, &cuts)).await
    }
}
