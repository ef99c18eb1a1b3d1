//! The kernel network: a network namespace for each cluster, with a bridge and one tap for each NIC.
//!
//! The holder is the process that runs a cluster's VMs and network. Its `network` thread lives in that namespace, and
//! [`KernelNetwork`] sends it jobs. The thread creates sockets and taps but carries no traffic. A socket stays in the
//! namespace where it was created, so the other threads can listen and connect inside the cluster while remaining on
//! the host network.
//!
//! A guest's frame takes this path:
//!
//! - The VMM writes it to the member's tap (`port`), and `source_filter` drops it if its source is spoofed.
//! - If the member's link is impaired, a `relay` thread may delay, corrupt or drop it.
//! - The bridge forwards it to the gateway's tap or to another member, unless a rule in `cut` drops it. If the
//!   receiver's link is impaired, it passes through that relay too.
//! - A frame for the host goes to the namespace's IP stack, where `forward` keeps it from being routed to a guest.
//!
//! `faults` keeps the cuts and relays in step with the active faults. `host` and `translate` add an optional route from
//! the host network, and `abstract_socket` provides Unix sockets that are private to the cluster. The kernel is
//! configured over netlink: `link` handles interfaces, and `rule` and `nft` handle nftables. Functions that take a
//! netlink socket act only on the calling thread's network namespace. `private_tap` makes a second `namespace_thread`
//! for each VM's control NIC.

mod abstract_socket;
mod cut;
mod faults;
mod forward;
mod host;
mod link;
mod namespace_thread;
mod nft;
mod port;
mod private_tap;
mod relay;
mod rule;
mod source_filter;
#[cfg(test)]
mod tests;
mod translate;

use std::collections::BTreeSet;
use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use netlink_socket2::NetlinkSocket;
use tokio::net::TcpStream;

use self::cut::Cut;
use self::namespace_thread::NamespaceThread;
use self::source_filter::FilterSupport;
use crate::base::absent::absent_is_none;
use crate::base::error::{Error, ErrorKind, Result};
use crate::model::address;
use crate::sys::linux::{namespace, tun};

#[cfg(feature = "unstable-fake")]
use std::net::{SocketAddrV4, TcpListener};

pub(super) use self::faults::KernelFaults;
pub(crate) use self::host::{check_host_routable, remove_host_links};
pub(crate) use self::private_tap::PrivateTap;

const BRIDGE: &str = "br0";
const LOOPBACK: &str = "lo";
/// The tap that connects the gateway to the bridge.
const GATEWAY_TAP: &str = "fbgateway";

/// Whether this process can create the taps and namespaces that a kernel network needs.
pub(crate) fn is_usable() -> bool {
    tun::is_usable() && namespace::is_usable()
}

/// A handle to a cluster's network namespace. The namespace exists until all handles are dropped and all of its taps
/// and sockets are closed.
#[derive(Debug, Clone)]
pub(crate) struct KernelNetwork {
    thread: NamespaceThread,
    filter: FilterSupport,
    /// The taps whose guests may send from any source address (`allow_foreign_senders`).
    open_taps: Arc<Mutex<BTreeSet<u32>>>,
}

impl KernelNetwork {
    /// Creates the namespace and its bridge, blocking for a few milliseconds. Also returns the gateway's tap, which
    /// passes large TCP segments without splitting them.
    pub(crate) fn start() -> Result<(Self, OwnedFd)> {
        let (thread, set_up) =
            NamespaceThread::start(set_up).map_err(|e| failed("create a network namespace", e))?;
        let (gateway, filter) = set_up?;
        Ok((Self { thread, filter, open_taps: Arc::default() }, gateway))
    }

    /// Runs `job` on the network thread, inside the namespace. Jobs run one at a time, in order.
    async fn run<T: Send + 'static>(
        &self,
        job: impl FnOnce(&mut NetlinkSocket) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        self.thread.run(job).await
    }

    /// Creates a tap, attaches it to its network's bridge and brings it up. The tap exists until every copy of the
    /// descriptor is closed. Its frames are dropped unless [`KernelNetwork::change_port`] has added the port.
    pub(crate) async fn tap(&self, number: u32) -> Result<OwnedFd> {
        // If the kernel leaves a part of source filtering to a relay thread, no frame may bypass it. The tap then stays
        // off the bridge until the relay starts.
        if self.needs_relay(number) {
            return self.detached_tap(number).await;
        }
        self.run(move |netlink| {
            let name = address::tap_name(number);
            let began = Instant::now();
            let tap = tun::tap(&name)?;
            let bridge = port::bridge(netlink, number)?;
            let tap_index = link::index(netlink, &name)?;
            link::enslave_up(netlink, tap_index, bridge)?;
            log::info!("the tap {name} is ready after {} us", began.elapsed().as_micros());
            Ok(tap)
        })
        .await
        .map_err(tap_failed)
    }

    /// Creates a tap that is up but detached from the bridge. Until [`KernelNetwork::join`], its guest only receives
    /// the frames of an [`IdentityChannel`](crate::holder::net::IdentityChannel). The host kernel sends nothing on it.
    /// A VM restored from a snapshot starts this way, because it has the saved VM's addresses until that channel gives
    /// it its own.
    pub(crate) async fn detached_tap(&self, number: u32) -> Result<OwnedFd> {
        self.run(move |netlink| {
            let name = address::tap_name(number);
            let tap = tun::tap(&name)?;
            let index = link::index(netlink, &name)?;
            link::silence_ipv6(netlink, index);
            link::up(netlink, index)?;
            Ok(tap)
        })
        .await
        .map_err(tap_failed)
    }

    /// Opens a TCP connection to a guest from the host's address in the cluster.
    pub(crate) async fn connect(&self, to: SocketAddr) -> io::Result<TcpStream> {
        self.thread.connect(to).await
    }

    /// Creates a UDP socket that is connected to a guest from the host's address in the cluster.
    pub(crate) async fn connect_udp(&self, to: SocketAddr) -> io::Result<OwnedFd> {
        self.run(move |_| {
            let socket = UdpSocket::bind((address::host_address_for(to.ip()), 0))?;
            socket.connect(to)?;
            Ok(socket.into())
        })
        .await
    }

    /// Binds a datagram socket to an address that [`KernelNetwork::listen_at`] added.
    #[cfg(feature = "unstable-fake")]
    pub(crate) async fn bind_udp_at(&self, address: SocketAddrV4) -> io::Result<UdpSocket> {
        self.run(move |_| {
            let socket = UdpSocket::bind(address)?;
            socket.set_nonblocking(true)?;
            Ok(socket)
        })
        .await
    }

    /// Adds `address` to the bridge and listens on it, on behalf of a guest of the fake backend.
    #[cfg(feature = "unstable-fake")]
    pub(crate) async fn listen_at(&self, address: SocketAddrV4) -> io::Result<TcpListener> {
        self.run(move |netlink| {
            let bridge = link::index(netlink, BRIDGE)?;
            link::add_address(netlink, bridge, (*address.ip()).into(), address::PREFIX_LENGTH)?;
            let listener = TcpListener::bind(address)?;
            listener.set_nonblocking(true)?;
            Ok(listener)
        })
        .await
    }
}

/// Configures a new namespace. Returns the gateway's tap, and how much of the source filter could be installed.
fn set_up(netlink: &mut NetlinkSocket) -> Result<(OwnedFd, FilterSupport)> {
    // This failure is fatal, because a guest could bypass a partition through a namespace that routes. `restrict` needs
    // no nftables to prevent that. The later nftables steps are optional, so that such kernels still work.
    forward::restrict(netlink, host::INNER)
        .map_err(|e| failed("disable packet routing between guests", e))?;
    let bridge_up = |netlink: &mut NetlinkSocket| -> io::Result<()> {
        let loopback = link::index(netlink, LOOPBACK)?;
        link::up(netlink, loopback)?;
        disable_bridge_netfilter();
        // By default, a bridge uses the lowest MAC address among its ports, which changes as members come and go.
        link::add_bridge(netlink, BRIDGE, address::HOST_MAC)?;
        let bridge = link::index(netlink, BRIDGE)?;
        // Otherwise the kernel sends router solicitations, which wake every guest.
        link::silence_ipv6(netlink, bridge);
        link::add_address(netlink, bridge, address::HOST.into(), address::PREFIX_LENGTH)?;
        // This fails on a kernel without IPv6, where the network still works over IPv4.
        if let Err(e) =
            link::add_address(netlink, bridge, address::HOST6.into(), address::PREFIX_LENGTH6)
        {
            log::debug!("the host's side has no IPv6 address: {e}");
        }
        link::shorten_arp_interval(netlink, bridge)?;
        link::up(netlink, bridge)
    };
    bridge_up(netlink).map_err(|e| failed("create a bridge", e))?;
    // Without this, a frame for a reserved multicast address reaches the IP stack and bypasses the bridge's rules.
    if let Err(e) = nft::restrict_input(netlink, &[LOOPBACK, BRIDGE, host::INNER]) {
        log::debug!("no nftables for what guests send to the host's side: {e}");
    }
    let gateway = gateway_port(netlink).map_err(tap_failed)?;
    // Until its MTU is set, a bridge inherits the MTU of its ports, and ours use the maximum. Guests may not accept
    // such large packets from the host.
    let set_bridge_mtu = |netlink: &mut NetlinkSocket| {
        let bridge = link::index(netlink, BRIDGE)?;
        link::set_mtu(netlink, bridge, address::MTU)
    };
    set_bridge_mtu(netlink).map_err(|e| failed("set the MTU of a bridge", e))?;
    Ok((gateway, source_filter::install(netlink)))
}

/// Creates the gateway's tap and attaches it to the bridge.
fn gateway_port(netlink: &mut NetlinkSocket) -> io::Result<OwnedFd> {
    let tap = tun::tap(GATEWAY_TAP)?;
    tun::enable_segment_offload(&tap)?;
    let index = link::index(netlink, GATEWAY_TAP)?;
    let bridge = link::index(netlink, BRIDGE)?;
    // Keep the kernel from sending its own frames to the gateway.
    link::silence_ipv6(netlink, index);
    link::enslave_up(netlink, index, bridge)?;
    // A bridge floods frames for an address that it has not learned, which would show them to the other members.
    link::add_fdb_entry(netlink, index, address::GATEWAY_MAC)?;
    Ok(tap)
}

/// Keeps bridged frames away from the namespace's IP and ARP rules.
///
/// If the host has loaded `br_netfilter`, for example for Kubernetes, every new namespace also applies these rules to
/// frames that merely cross a bridge. Ours are only meant for packets that are sent to the namespace's own IP stack.
fn disable_bridge_netfilter() {
    for kind in ["iptables", "ip6tables", "arptables"] {
        let path = format!("/proc/sys/net/bridge/bridge-nf-call-{kind}");
        if let Err(e) = absent_is_none(std::fs::write(&path, "0")) {
            log::warn!("cannot write {path}: {e}");
        }
    }
}

fn failed(step: &str, source: io::Error) -> Error {
    Error::new(ErrorKind::HostUnsupported, format!("cannot {step}"))
        .hint("run `fleetbox doctor` to see what this host lacks")
        .source(source)
}

fn tap_failed(source: io::Error) -> Error {
    let error = Error::new(
        ErrorKind::HostUnsupported,
        format!("cannot create a tap device with {}", tun::PATH),
    );
    match source.kind() {
        io::ErrorKind::PermissionDenied => {
            error.hint("run `sudo chmod 666 /dev/net/tun` to restore the mode that distributions use by default")
        }
        io::ErrorKind::NotFound => error
            .hint("run `sudo modprobe tun`; in a container start it with `--device /dev/net/tun`"),
        _ => error.hint("run `fleetbox doctor` to see what this host lacks"),
    }
    .source(source)
}
