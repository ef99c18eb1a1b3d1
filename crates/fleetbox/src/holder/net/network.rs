//! The interface to a cluster's network: ports for guests, sockets to guests, captures and faults.
//!
//! Most methods forward to the *kernel network* (a Linux bridge in a namespace) if the cluster has one, and to the
//! userspace *switch* otherwise. The switch always exists, because its thread also runs the *gateway*, the guests' NAT
//! router, so a few operations go to both.
//!
//! There are two implementations because the kernel network is faster, but needs a network namespace and
//! `/dev/net/tun`, which macOS and many containers do not provide.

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

/// The timeout for retrying over IPv6 after a connection was refused over IPv4.
const IPV6_CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// A handle to a cluster's network, which exists until its last handle, port and socket are dropped.
#[derive(Debug, Clone)]
pub(crate) struct Network {
    /// Runs the gateway. Without a kernel network, it also carries the guests' frames.
    switch: Switch,
    kernel: Option<KernelNetwork>,
}

/// The gateway's requests for DNS answers and outbound sockets, and the sender for the replies.
#[derive(Debug)]
pub(crate) struct GatewayRequests {
    pub asks: Receiver<GatewayRequest>,
    pub answers: AnswerSender,
}

impl Network {
    /// Starts the network, which takes a few milliseconds. The caller must serve the gateway's requests.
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

    /// Creates a port and returns the guest's end: a tap, or a socket with one frame per message. Its frames only pass
    /// once it is [registered](Network::change_port).
    pub(crate) async fn port(&self, number: u32) -> Result<OwnedFd> {
        match &self.kernel {
            Some(kernel) => kernel.tap(number).await,
            None => self.switch.port(number, false).map_err(port_error),
        }
    }

    /// Adds a switch port on an existing descriptor, which must carry one frame per read or write.
    #[cfg(all(test, feature = "unstable-bench"))]
    pub(super) fn attach(&self, number: u32, end: OwnedFd) -> io::Result<()> {
        self.switch.attach(number, end)
    }

    /// Connects a network namespace to the kernel network, through a new interface in that namespace.
    #[cfg(all(test, feature = "unstable-bench"))]
    pub(super) async fn attach_namespace(
        &self,
        number: u32,
        namespace: std::fs::File,
        interface: &'static str,
    ) -> io::Result<()> {
        self.require_kernel()?.attach_namespace(number, namespace, interface).await
    }

    /// Creates a disconnected port. Until [`Network::join`], its guest only receives the frames of an
    /// [`IdentityChannel`](super::IdentityChannel), which gives a restored guest its own addresses.
    pub(crate) async fn detached_port(&self, number: u32) -> Result<OwnedFd> {
        match &self.kernel {
            Some(kernel) => kernel.detached_tap(number).await,
            None => self.switch.port(number, true).map_err(port_error),
        }
    }

    /// Connects a disconnected port to its network.
    pub(crate) async fn join(&self, number: u32) -> io::Result<()> {
        match &self.kernel {
            Some(kernel) => kernel.join(number).await,
            None => self.switch.join(number).await,
        }
    }

    /// Whether the network identifies a frame's sender by its ingress port. Only a kernel without nftables for bridges
    /// cannot. It relies on source addresses, so it cannot let a guest send from addresses other than its own.
    pub(crate) fn filters(&self) -> bool {
        self.kernel.as_ref().is_none_or(KernelNetwork::filters)
    }

    /// Registers or unregisters the member that may send at a port. Register it before the port is created, and
    /// unregister it after the port is gone.
    pub(crate) async fn change_port(&self, change: PortChange, port: Port) -> io::Result<()> {
        if let Some(kernel) = &self.kernel {
            kernel.change_port(change, port).await?;
        }
        // The gateway needs to know the members even if the kernel carries their frames.
        self.switch.change_port(change, port).await
    }

    /// Connects to a guest from the host's address, over IPv4 or, if that is refused, over IPv6.
    pub(crate) async fn connect(&self, to: SocketAddrV4) -> io::Result<TcpStream> {
        match self.connect_at(to.into()).await {
            // The service may listen on IPv6 only. SSH gets no second attempt: its port is polled throughout a boot,
            // and each refusal could cost a wait for the IPv6 timeout.
            Err(e) if e.kind() == io::ErrorKind::ConnectionRefused && to.port() != SSH_PORT => {
                let ipv6 = (address::in_ipv6(*to.ip()), to.port()).into();
                // A guest without IPv6 never replies. In that case, report the original refusal.
                let connected = tokio::time::timeout(IPV6_CONNECT_TIMEOUT, self.connect_at(ipv6));
                connected.await.unwrap_or(Err(e))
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

    /// Creates a datagram socket that is connected to a guest from the host's address.
    pub(crate) async fn connect_udp(&self, to: SocketAddr) -> io::Result<OwnedFd> {
        match &self.kernel {
            Some(kernel) => kernel.connect_udp(to).await,
            None => self.switch.connect_udp(to).await,
        }
    }

    /// Opens a source that receives a copy of every frame at the capture point.
    pub(crate) async fn packets(&self, point: CapturePoint) -> io::Result<Box<dyn FrameSource>> {
        if let Some(kernel) = &self.kernel {
            return kernel.packets(point).await;
        }
        let (socket, lost) = self.switch.mirror(point)?;
        Ok(Box::new(MirrorSocket { socket, lost }))
    }

    /// Returns a port's traffic counters.
    pub(crate) async fn counts(&self, port: u32) -> io::Result<PortCounts> {
        let counts = self.switch.counts(port).await?;
        match &self.kernel {
            Some(kernel) => {
                // The kernel counts the tap's frames, but only the gateway knows what it dropped.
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

    /// Opens the socket for an identity channel to the guest at `port`.
    pub(super) async fn identity_socket(&self, port: u32) -> io::Result<IdentitySocket> {
        match &self.kernel {
            Some(kernel) => kernel.identity_socket(port).await,
            None => switch_identity_socket(&self.switch, port),
        }
    }

    /// Frees a switch port that was never connected. A tap needs no cleanup: it disappears with its last descriptor.
    pub(crate) fn close_port(&self, number: u32) {
        self.switch.close_port(number);
    }

    /// Makes members routable from the host through a veth, using the first free subnet from `first_subnet` on.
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

    /// Removes the veth that [`Network::route_to_host`] created.
    pub(crate) async fn leave_host(&self) -> io::Result<()> {
        match &self.kernel {
            Some(kernel) => kernel.leave_host().await,
            None => Ok(()),
        }
    }

    /// Creates a listener for a VMM to inherit. It is an abstract Unix socket in the cluster's network namespace.
    pub(crate) async fn listen_local(&self, name: &str) -> io::Result<OwnedFd> {
        self.require_kernel()?.listen_local(name).await
    }

    /// Connects to a listener from [`Network::listen_local`].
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

    /// Listens at the address on behalf of a fake guest, which is a process of the holder.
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

    pub(super) fn kernel(&self) -> Option<&KernelNetwork> {
        self.kernel.as_ref()
    }

    fn require_kernel(&self) -> io::Result<&KernelNetwork> {
        self.kernel.as_ref().ok_or_else(|| io::ErrorKind::Unsupported.into())
    }
}

pub(super) fn switch_identity_socket(switch: &Switch, port: u32) -> io::Result<IdentitySocket> {
    // The switch's socket belongs to one port, so sending needs no port number.
    let send = |socket: BorrowedFd<'_>, _, payload: &[u8]| {
        rustix::io::write(socket, payload).map(drop).map_err(io::Error::from)
    };
    let (socket, guard) = switch.identity_socket(port)?;
    Ok(IdentitySocket { socket, send, port, guard: Some(guard) })
}

fn port_error(source: io::Error) -> Error {
    Error::new(ErrorKind::Internal, "cannot create a switch port").source(source)
}

/// Applies cuts (one-way blocks between two ports), isolation and link impairments to a network.
#[derive(Debug)]
pub(crate) struct NetworkFaults {
    kernel: Option<KernelFaults>,
    switch: Switch,
}

impl NetworkFaults {
    pub(crate) fn new(network: Network) -> Self {
        Self { kernel: network.kernel.map(KernelFaults::new), switch: network.switch }
    }

    /// Makes the network match `config`. An error can leave it partly applied; the next call retries the rest.
    pub(crate) async fn apply(&mut self, config: &NetworkFaultConfig) -> io::Result<()> {
        // On the kernel network the switch applies no faults, but the gateway must still know which links are impaired,
        // to turn on congestion control for them.
        self.switch.apply(config.clone()).await?;
        match &mut self.kernel {
            Some(kernel) => kernel.apply(config).await,
            None => Ok(()),
        }
    }
}
