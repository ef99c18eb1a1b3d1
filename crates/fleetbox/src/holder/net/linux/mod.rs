//! Owns the one thread that is in the cluster's network namespace, and the jobs it can do. It must not carry traffic:
//! it makes sockets and taps, and the other threads use them.
//!
//! A socket keeps the namespace it was made in, so the rest of the process stays in the host's network and still
//! listens and connects inside the cluster's.

mod cut;
mod forward;
mod host;
mod link;
mod abstract_socket;
mod nft;
mod faults;
mod port;
mod relay;
mod rule;
mod source_filter;
#[cfg(test)]
mod tests;
mod translate;

use std::net::{SocketAddr, UdpSocket};
use std::os::fd::OwnedFd;
use std::sync::mpsc;
use std::time::{Duration, Instant};
use std::{io, thread};

use netlink_socket2::NetlinkSocket;
use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::oneshot;

use self::cut::Cut;
use crate::base::absent::absent_is_none;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::timeouts;
use crate::model::address;
use crate::sys::linux::{namespace, tun};

#[cfg(feature = "unstable-fake")]
use std::net::{SocketAddrV4, TcpListener};

pub(super) use self::faults::KernelFaults;
pub(crate) use self::host::{check_host_routable, remove_host_links};

/// How long a connection to a guest may be silent before the guest is probed.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(10);
/// The pause between these probes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// How long a guest may leave probes and data unanswered before the connection is considered lost.
const USER_TIMEOUT_MS: u32 = 30_000;
const BRIDGE: &str = "br0";
const LOOPBACK: &str = "lo";
/// The gateway's port of the bridge.
const GATEWAY_TAP: &str = "fbgateway";

/// Whether this host allows the network: it needs taps and namespaces.
pub(crate) fn is_usable() -> bool {
    tun::is_usable() && namespace::is_usable()
}

type Job = Box<dyn FnOnce(&mut NetlinkSocket) + Send>;

/// A network namespace. It exists until the last clone of this, and the last tap and socket made in it, are gone.
#[derive(Debug, Clone)]
pub(crate) struct KernelNetwork {
    jobs: mpsc::Sender<Job>,
    /// Whether the kernel drops frames that a port's member may not send.
    filters: bool,
}

impl KernelNetwork {
    /// Makes the namespace with its bridge. Takes a few milliseconds. Also returns the gateway's port, a tap that passes
    /// large segments unsplit.
    pub(crate) fn start() -> Result<(Self, OwnedFd)> {
        let (jobs, inbox) = mpsc::channel::<Job>();
        let (ready, setup_result) = mpsc::channel();
        thread::Builder::new()
            .name("network".into())
            .spawn(move || {
                let mut netlink = NetlinkSocket::new();
                let result = namespace::enter_network()
                    .map_err(|e| failed("create a network namespace", e))
                    .and_then(|()| set_up(&mut netlink));
                let failed = result.is_err();
                if ready.send(result).is_err() || failed {
                    return;
                }
                while let Ok(job) = inbox.recv() {
                    job(&mut netlink);
                }
            })
            .map_err(|e| failed("start the network thread", e))?;
        let (gateway, filters) = setup_result
            .recv()
            .map_err(|_| Error::new(ErrorKind::Internal, "the network thread died"))??;
        Ok((Self { jobs, filters }, gateway))
    }

    async fn run<T: Send + 'static>(
        &self,
        job: impl FnOnce(&mut NetlinkSocket) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let (sender, receiver) = oneshot::channel();
        let gone = || io::Error::other("the network thread has exited");
        self.jobs
            .send(Box::new(move |netlink| drop(sender.send(job(netlink)))))
            .map_err(|_| gone())?;
        receiver.await.map_err(|_| gone())?
    }

    /// Makes the tap with that number on the bridge of its network, and sets it up. The tap exists until the fd and its copies are closed. None of its
    /// frames pass before it is [admitted](KernelNetwork::admit); if the kernel cannot filter, the tap is not connected until
    /// it has a relay.
    pub(crate) async fn tap(&self, number: u32) -> Result<OwnedFd> {
        if !self.filters {
            return self.tap_apart(number).await;
        }
        self.run(move |netlink| {
            let (name, began) = (address::tap_name(number), Instant::now());
            let tap = tun::tap(&name)?;
            let bridge = port::bridge(netlink, number)?;
            let tap_index = link::index(netlink, &name)?;
            link::enslave_up(netlink, tap_index, bridge)?;
            log::info!("the tap {name} is there after {} us", began.elapsed().as_micros());
            Ok(tap)
        })
        .await
        .map_err(tap_failed)
    }

    /// Makes a tap that is not connected, and sets it up: until [`KernelNetwork::join`] its guest gets only the frames of an
    /// [`IdentityChannel`](crate::holder::net::IdentityLine). The host itself sends nothing on it.
    pub(crate) async fn tap_apart(&self, number: u32) -> Result<OwnedFd> {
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

    /// Connects to a guest, from the host's address. The owner of the socket notices a dead guest by probes,
    /// because a socket that was passed on keeps the namespace alive.
    pub(crate) async fn connect(&self, to: SocketAddr) -> io::Result<TcpStream> {
        let socket = self
            .run(move |_| {
                let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
                let family = if to.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
                let socket = rustix::net::socket_with(family, SocketType::STREAM, flags, None)?;
                sockopt::set_socket_keepalive(&socket, true)?;
                sockopt::set_tcp_keepidle(&socket, KEEPALIVE_IDLE)?;
                sockopt::set_tcp_keepintvl(&socket, KEEPALIVE_INTERVAL)?;
                sockopt::set_tcp_keepcnt(&socket, 4)?;
                sockopt::set_tcp_user_timeout(&socket, USER_TIMEOUT_MS)?;
                Ok(socket)
            })
            .await?;
        let socket = TcpSocket::from_std_stream(std::net::TcpStream::from(socket));
        tokio::time::timeout(timeouts::GUEST_CONNECT, socket.connect(to))
            .await
            .map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?
    }

    /// Makes a datagram socket that is connected to a guest, from the host's address.
    pub(crate) async fn connect_udp(&self, to: SocketAddr) -> io::Result<OwnedFd> {
        self.run(move |_| {
            let socket = UdpSocket::bind((address::host_for(to.ip()), 0))?;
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

    /// Adds an address to the host's side and listens at it, for a guest that is a process of the holder.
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

/// Returns the gateway's port, and whether the kernel filters senders.
fn set_up(netlink: &mut NetlinkSocket) -> Result<(OwnedFd, bool)> {
    forward::restrict(netlink, host::INNER)
        .map_err(|e| failed("disable packet routing between guests", e))?;
    let bridge_up = |netlink: &mut NetlinkSocket| -> io::Result<()> {
        let loopback = link::index(netlink, LOOPBACK)?;
        link::up(netlink, loopback)?;
        disable_bridge_netfilter();
        // Without a MAC of its own a bridge takes the lowest one of its ports, which change.
        link::add_bridge(netlink, BRIDGE, address::HOST_MAC)?;
        let bridge = link::index(netlink, BRIDGE)?;
        // Otherwise the kernel looks for routers there, and wakes everybody.
        link::silence_ipv6(netlink, bridge);
        link::add_address(netlink, bridge, address::HOST.into(), address::PREFIX_LENGTH)?;
        // A kernel without IPv6 has no such addresses.
        if let Err(e) =
            link::add_address(netlink, bridge, address::HOST6.into(), address::PREFIX_LENGTH6)
        {
            log::debug!("the host's side has no IPv6 address: {e}");
        }
        link::shorten_arp_interval(netlink, bridge)?;
        link::up(netlink, bridge)
    };
    bridge_up(netlink).map_err(|e| failed("create a bridge", e))?;
    if let Err(e) = nft::restrict_input(netlink, &[LOOPBACK, BRIDGE, host::INNER]) {
        log::debug!("no nftables for what guests send to the host's side: {e}");
    }
    let gateway = gateway_port(netlink).map_err(tap_failed)?;
    // A bridge takes the MTU of its ports until it is set. Guests may not take such large packets from the host.
    let set_bridge_mtu = |netlink: &mut NetlinkSocket| {
        let bridge = link::index(netlink, BRIDGE)?;
        link::set_mtu(netlink, bridge, address::MTU)
    };
    set_bridge_mtu(netlink).map_err(|e| failed("set the MTU of a bridge", e))?;
    let filters = source_filter::create(netlink);
    if let Err(e) = &filters {
        log::warn!("no nftables for bridges, so a relay checks who sends: {e}");
    }
    Ok((gateway, filters.is_ok()))
}

/// Makes the port of the bridge at which the gateway is.
fn gateway_port(netlink: &mut NetlinkSocket) -> io::Result<OwnedFd> {
    let tap = tun::tap(GATEWAY_TAP)?;
    tun::take_segments(&tap)?;
    let (index, bridge) = (link::index(netlink, GATEWAY_TAP)?, link::index(netlink, BRIDGE)?);
    // The kernel itself sends nothing there.
    link::silence_ipv6(netlink, index);
    link::enslave_up(netlink, index, bridge)?;
    link::add_fdb_entry(netlink, index, address::GATEWAY_MAC)?;
    Ok(tap)
}

/// Turns off packet rules for bridged frames. If the host has loaded `br_netfilter`, for example for Kubernetes, every
/// new network namespace applies its packet rules to frames that only pass its bridges, too; fleetbox's packet rules
/// are only for what is sent to the host's side.
fn disable_bridge_netfilter() {
    for kind in ["iptables", "ip6tables", "arptables"] {
        let path = format!("/proc/sys/net/bridge/bridge-nf-call-{kind}");
        if let Err(e) = absent_is_none(std::fs::write(&path, "0")) {
            log::warn!("write {path}: {e}");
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
