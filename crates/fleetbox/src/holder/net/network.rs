//! Owns the contract between the holder and a cluster's network, whatever carries its frames: ports for guests, sockets
//! to them, and how frames are treated. It must not carry any.

use std::io;
use std::net::{SocketAddr, SocketAddrV4};
use std::os::fd::{BorrowedFd, OwnedFd};
use std::path::PathBuf;
use std::time::Duration;

use tokio::net::{TcpStream, UnixStream};
use tokio::sync::mpsc::Receiver;

use super::capture::{FrameSource, MirrorSocket};
use super::fault_config::NetworkFaultConfig;
use super::gateway::GatewayRequest;
use super::identity_channel::IdentitySocket;
use super::linux::{KernelFaults, KernelNetwork};
use super::port::{CapturePoint, Port, PortChange, PortCounts};
use super::switch::{AnswerSender, Switch};
use crate::base::error::{Error, ErrorKind, Result};
use crate::model::address::{self, HostSubnet, SSH_PORT};
use crate::model::machine::NetworkKind;

/// How long a port that was refused over IPv4 may take to answer over IPv6.
const IPV6_CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// A cluster's network. It exists until the last clone of this, and the last port and socket made in it, are gone.
#[derive(Debug, Clone)]
pub(crate) struct Network {
    /// Has the gateway. Without a network of the kernel it also carries the guests' frames.
    switch: Switch,
    kernel: Option<KernelNetwork>,
}

/// What the gateway asks of the holder, and where the answers go.
#[derive(Debug)]
pub(crate) struct GatewayRequests {
    pub asks: Receiver<GatewayRequest>,
    pub answers: AnswerSender,
}

impl Network {
    /// Takes a few milliseconds.
    pub(crate) fn start(kind: NetworkKind) -> Result<(Self, GatewayRequests)> {
        let (kernel, bridge) = match kind {
            NetworkKind::Kernel => {
                let (kernel, bridge) = KernelNetwork::start()?;
                (Some(kernel), Some(bridge))
            }
            NetworkKind::Switch => (None, None),
        };
        let (switch, asks) = Switch::start(bridge).map_err(|e| {
            Error::new(ErrorKind::HostUnsupported, "cannot start the gateway").source(e)
        })?;
        let answers = switch.answers();
        Ok((Self { switch, kernel }, GatewayRequests { asks, answers }))
    }

    pub(crate) fn kind(&self) -> NetworkKind {
        if self.kernel.is_some() { NetworkKind::Kernel } else { NetworkKind::Switch }
    }

    /// Makes a port. The guest's end is a tap, or a socket whose messages are frames. None of its frames pass before it
    /// is [admitted](Network::change_port).
    pub(crate) async fn port(&self, number: u32) -> Result<OwnedFd> {
        match &self.kernel {
            Some(kernel) => kernel.tap(number).await,
            None => self.switch.port(number, false).map_err(port_error),
        }
    }

    /// Makes a port of a switch, at whose end frames are read and written one at a time.
    #[cfg(feature = "unstable-bench")]
    pub(super) fn attach(&self, number: u32, end: OwnedFd) -> io::Result<()> {
        self.switch.attach(number, end)
    }

    /// Connects a namespace to the network of the kernel, by an interface with that name.
    #[cfg(feature = "unstable-bench")]
    pub(super) async fn attach_namespace(
        &self,
        number: u32,
        namespace: std::fs::File,
        interface: &'static str,
    ) -> io::Result<()> {
        self.require_kernel()?.attach_namespace(number, namespace, interface).await
    }

    /// Makes a port that is not connected: until [`Network::join`] its guest gets only the frames of an
    /// [`IdentityChannel`](super::IdentityLine).
    pub(crate) async fn port_apart(&self, number: u32) -> Result<OwnedFd> {
        match &self.kernel {
            Some(kernel) => kernel.tap_apart(number).await,
            None => self.switch.port(number, true).map_err(port_error),
        }
    }

    /// Connects a port that was made apart.
    pub(crate) async fn join(&self, number: u32) -> io::Result<()> {
        match &self.kernel {
            Some(kernel) => kernel.join(number).await,
            None => self.switch.join(number).await,
        }
    }

    /// Whether ports can be told apart by where frames come in. If not, a guest is known by its addresses.
    pub(crate) fn filters(&self) -> bool {
        self.kernel.as_ref().is_none_or(KernelNetwork::filters)
    }

    /// Lets frames of its member in at the port, before the port exists, or undoes this, once it is gone.
    pub(crate) async fn change_port(&self, change: PortChange, port: Port) -> io::Result<()> {
        if let Some(kernel) = &self.kernel {
            kernel.change_port(change, port).await?;
        }
        self.switch.change_port(change, port).await
    }

    /// Connects to a guest, from the host's address. A service that listens on the member's IPv6 address only is reached
    /// there. Logins use IPv4 only, because a guest that boots is asked again and again.
    pub(crate) async fn connect(&self, to: SocketAddrV4) -> io::Result<TcpStream> {
        match self.connect_at(to.into()).await {
            Err(e) if e.kind() == io::ErrorKind::ConnectionRefused && to.port() != SSH_PORT => {
                let ipv6 = (address::in_ipv6(*to.ip()), to.port()).into();
                // A guest without IPv6 does not answer.
                let connected = tokio::time::timeout(IPV6_CONNECT_TIMEOUT, self.connect_at(ipv6));
                connected.await.map_or(Err(e), |connected| connected)
            }
            connected => connected,
        }
    }

    async fn connect_at(&self, to: SocketAddr) -> io::Result<TcpStream> {
        match &self.kernel {
            Some(kernel) => kernel.connect(to).await,
            None => self.switch.connect(to).await,
        }
    }

    /// Makes a datagram socket that is connected to a guest, from the host's address.
    pub(crate) async fn connect_udp(&self, to: SocketAddr) -> io::Result<OwnedFd> {
        match &self.kernel {
            Some(kernel) => kernel.connect_udp(to).await,
            None => self.switch.connect_udp(to).await,
        }
    }

    /// A socket that gets a copy of every frame there.
    pub(crate) async fn packets(&self, point: CapturePoint) -> io::Result<Box<dyn FrameSource>> {
        if let Some(kernel) = &self.kernel {
            return kernel.packets(point).await;
        }
        let (socket, lost) = self.switch.mirror(point)?;
        Ok(Box::new(MirrorSocket { socket, lost }))
    }

    /// How many frames passed the port with that number.
    pub(crate) async fn counts(&self, port: u32) -> io::Result<PortCounts> {
        let counts = self.switch.counts(port).await?;
        match &self.kernel {
            Some(kernel) => {
                Ok(PortCounts { dropped: counts.dropped, ..kernel.counts(port).await? })
            }
            None => Ok(counts),
        }
    }

    /// Broadcasts an ARP message out of that port alone.
    pub(super) async fn send_arp(&self, port: u32, message: Vec<u8>) -> io::Result<()> {
        match &self.kernel {
            Some(kernel) => kernel.send_arp(port, message).await,
            None => self.switch.send_arp(port, &message),
        }
    }

    /// A line to the guest at that port.
    pub(super) async fn line(&self, port: u32) -> io::Result<IdentitySocket> {
        if let Some(kernel) = &self.kernel {
            return kernel.line(port).await;
        }
        let send = |socket: BorrowedFd<'_>, _, payload: &[u8]| {
            rustix::io::write(socket, payload).map(drop).map_err(io::Error::from)
        };
        let (socket, guard) = self.switch.line(port)?;
        Ok(IdentitySocket { socket, send, port, guard: Some(guard) })
    }

    /// Frees a port that stayed apart. A tap goes with its last descriptor.
    pub(crate) fn close_port(&self, number: u32) {
        self.switch.close_port(number);
    }

    /// Gives members addresses that the host reaches.
    pub(crate) async fn route_to_host(
        &self,
        label: String,
        first_subnet: u8,
        lock_path: PathBuf,
    ) -> Result<HostSubnet> {
        match &self.kernel {
            Some(kernel) => kernel.route_to_host(label, first_subnet, lock_path).await,
            None => Err(Error::new(
                ErrorKind::Unsupported,
                "members on a switch cannot be made routable from the host",
            )
            .hint(
                "use a host with /dev/net/tun and unset FLEETBOX_NETWORK; on a Mac, use the vz backend",
            )),
        }
    }

    pub(crate) async fn leave_host(&self) -> io::Result<()> {
        match &self.kernel {
            Some(kernel) => kernel.leave_host().await,
            None => Ok(()),
        }
    }

    /// Makes a listener with that name for a VMM that inherits it.
    pub(crate) async fn listen_local(&self, name: &str) -> io::Result<OwnedFd> {
        self.require_kernel()?.listen_local(name).await
    }

    /// Connects to such a listener.
    pub(crate) async fn connect_local(&self, name: &str) -> io::Result<UnixStream> {
        self.require_kernel()?.connect_local(name).await
    }

    /// Binds a datagram socket to an address that [`Network::listen_at`] added.
    #[cfg(feature = "unstable-fake")]
    pub(crate) async fn bind_udp_at(
        &self,
        address: SocketAddrV4,
    ) -> io::Result<std::net::UdpSocket> {
        match &self.kernel {
            Some(kernel) => kernel.bind_udp_at(address).await,
            None => self.switch.bind_udp_at(address),
        }
    }

    /// Listens at the address, for a guest that is a process of the holder.
    #[cfg(feature = "unstable-fake")]
    pub(crate) async fn listen_at(
        &self,
        address: SocketAddrV4,
    ) -> io::Result<std::net::TcpListener> {
        match &self.kernel {
            Some(kernel) => kernel.listen_at(address).await,
            None => self.switch.listen_at(address),
        }
    }

    fn require_kernel(&self) -> io::Result<&KernelNetwork> {
        self.kernel.as_ref().ok_or_else(|| io::ErrorKind::Unsupported.into())
    }
}

fn port_error(source: io::Error) -> Error {
    Error::new(ErrorKind::Internal, "cannot create a switch port").source(source)
}

/// Brings about how frames between members are treated.
#[derive(Debug)]
pub(crate) struct NetworkFaults {
    kernel: Option<KernelFaults>,
    switch: Switch,
}

impl NetworkFaults {
    pub(crate) fn new(network: Network) -> Self {
        Self { kernel: network.kernel.map(KernelFaults::new), switch: network.switch }
    }

    /// Applies what is wanted. After an error it is applied in part; another call tries the rest again.
    pub(crate) async fn bring_about(&mut self, config: &NetworkFaultConfig) -> io::Result<()> {
        // Behind a bridge the switch treats no frames, but its gateway must know which links are impaired.
        self.switch.bring_about(config.clone()).await?;
        match &mut self.kernel {
            Some(kernel) => kernel.bring_about(config).await,
            None => Ok(()),
        }
    }
}
