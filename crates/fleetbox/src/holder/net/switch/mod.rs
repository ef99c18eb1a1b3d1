//! A userspace Ethernet switch that needs no privileges. Each port is a socket pair that carries one frame per message,
//! and the guest's VMM holds the other end. It is slower than a kernel bridge, but also works without network
//! namespaces or taps, as on macOS and in containers.
//!
//! One thread (`event_loop`) owns all state, including the gateway. [`Switch`] is the handle that sends it commands. A
//! frame from a guest takes this path:
//!
//! 1. `port` reads it from the socket.
//! 2. `mirror` diverts it if it belongs to an identity channel. Otherwise `table` checks its source addresses.
//! 3. `table` applies link faults and cuts, and looks up the destination. `mirror` copies it to captures on the way.
//! 4. It goes to the gateway, or `port` writes it to another guest.
//!
//! A cluster on a kernel bridge also runs a switch, but only to host the gateway: its single port is a tap on the
//! bridge. In both cases, whoever answers the gateway's requests decides what guests may reach outside the cluster.
//!
//! An *identity channel* gives a guest that was restored from a snapshot its own addresses, and works even before the
//! guest joins the network.

mod event_loop;
mod mirror;
mod port;
mod table;
#[cfg(test)]
mod tests;

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak, mpsc};
use std::{io, thread};

use tokio::net::TcpStream;
use tokio::sync::mpsc::Receiver;
use tokio::sync::oneshot;

use self::event_loop::SwitchLoop;
use self::port::frame_pair;
use super::fault_config::NetworkFaultConfig;
use super::gateway::{GatewayAnswer, GatewayLink, GatewayRequest, PENDING_REQUESTS_MAX};
use super::port::{CapturePoint, Port, PortChange, PortCounts};
use crate::model::address;
use crate::sys::fd::stream_pair;

#[cfg(feature = "unstable-fake")]
use std::net::{IpAddr, SocketAddrV4};

#[cfg(feature = "unstable-fake")]
use crate::base::mutex::unpoisoned;

const THREAD_NAME: &str = "gateway";

/// A handle to a running switch. The thread stops when the last clone is dropped.
#[derive(Debug, Clone)]
pub(crate) struct Switch {
    commands: Arc<SwitchCommandSender>,
    /// For the fake backend: maps a guest's socket address to the loopback address that stands in for it.
    #[cfg(feature = "unstable-fake")]
    processes: Arc<std::sync::Mutex<std::collections::HashMap<SocketAddr, SocketAddr>>>,
}

/// Queues commands and wakes the thread, which blocks on its poller rather than on the channel.
#[derive(Debug)]
struct SwitchCommandSender {
    sender: mpsc::Sender<SwitchCommand>,
    waker: mio::Waker,
}

impl SwitchCommandSender {
    fn send(&self, command: SwitchCommand) -> io::Result<()> {
        self.sender.send(command).map_err(|_| stopped_error())?;
        self.waker.wake()
    }
}

impl Drop for SwitchCommandSender {
    fn drop(&mut self) {
        // Closing the channel would not wake the thread. Sending fails if it has stopped already.
        drop(self.send(SwitchCommand::Stop));
    }
}

/// Sends answers to the gateway, without keeping the switch alive.
#[derive(Debug, Clone)]
pub(crate) struct AnswerSender(Weak<SwitchCommandSender>);

impl AnswerSender {
    pub(crate) fn give(&self, answer: GatewayAnswer) {
        // If the switch has stopped, no guest is waiting for the answer.
        if let Some(commands) = self.0.upgrade() {
            drop(commands.send(SwitchCommand::Answer(answer)));
        }
    }
}

/// Dropping this closes the switch's end of an identity channel.
#[derive(Debug)]
pub(crate) struct IdentityChannelGuard {
    commands: Weak<SwitchCommandSender>,
    number: usize,
}

impl Drop for IdentityChannelGuard {
    fn drop(&mut self) {
        if let Some(commands) = self.commands.upgrade() {
            // A switch that has stopped has closed the channel already.
            drop(commands.send(SwitchCommand::CloseIdentityChannel(self.number)));
        }
    }
}

enum SwitchCommand {
    /// Adds a port. If the flag is set, the port is detached from the network until `Join`.
    Port(u32, OwnedFd, bool),
    Join(u32, oneshot::Sender<()>),
    Change(PortChange, Port, oneshot::Sender<()>),
    SetFaults(NetworkFaultConfig, oneshot::Sender<()>),
    Answer(GatewayAnswer),
    Connect {
        guest: SocketAddr,
        host: HostSocket,
        opened: oneshot::Sender<io::Result<()>>,
    },
    /// Starts a capture of one port or one network. The counter is for frames that the capture misses.
    Mirror(CapturePoint, OwnedFd, Arc<AtomicU64>),
    /// Opens the identity channel with this number to a port.
    OpenIdentityChannel(usize, u32, OwnedFd),
    /// Closing is explicit, because a datagram socket gets no event when its peer closes.
    CloseIdentityChannel(usize),
    ClosePort(u32),
    /// Sends a frame to the guest at a port.
    Send(u32, Vec<u8>),
    Count(u32, oneshot::Sender<PortCounts>),
    Stop,
}

/// The switch's end of a connection from the host to a guest.
enum HostSocket {
    Stream(std::net::TcpStream),
    Datagrams(UdpSocket),
}

impl Switch {
    /// Starts the thread, and returns the gateway's requests, which must be answered through [`Switch::answers`]. If
    /// `bridge` is a tap, all guests are behind its bridge, and the switch only connects that tap to the gateway.
    pub(crate) fn start(bridge: Option<OwnedFd>) -> io::Result<(Self, Receiver<GatewayRequest>)> {
        let (sender, commands) = mpsc::channel();
        let (request_sender, request_receiver) = tokio::sync::mpsc::channel(PENDING_REQUESTS_MAX);
        let link = GatewayLink { mtu: address::MTU as usize, is_bridge: bridge.is_some() };
        let (switch_loop, waker) = SwitchLoop::new(link, bridge, commands, request_sender)?;
        thread::Builder::new().name(THREAD_NAME.into()).spawn(move || switch_loop.run())?;
        let switch = Self {
            commands: Arc::new(SwitchCommandSender { sender, waker }),
            #[cfg(feature = "unstable-fake")]
            processes: Arc::default(),
        };
        Ok((switch, request_receiver))
    }

    /// Creates a port, and returns the guest's end. A `detached` port is cut off from the network until
    /// [`Switch::join`], but its identity channel works.
    pub(crate) fn port(&self, number: u32, detached: bool) -> io::Result<OwnedFd> {
        let (ours, theirs) = frame_pair()?;
        self.send(SwitchCommand::Port(number, ours, detached))?;
        Ok(theirs)
    }

    /// Creates a port from an existing descriptor.
    #[cfg(all(test, feature = "unstable-bench"))]
    pub(crate) fn attach(&self, number: u32, end: OwnedFd) -> io::Result<()> {
        self.send(SwitchCommand::Port(number, end, false))
    }

    /// Closes a port for which no member was added.
    pub(crate) fn close_port(&self, number: u32) {
        // A switch that is gone has no ports.
        drop(self.send(SwitchCommand::ClosePort(number)));
    }

    /// Connects a detached port to the network.
    pub(crate) async fn join(&self, number: u32) -> io::Result<()> {
        self.send_and_wait(|done| SwitchCommand::Join(number, done)).await
    }

    /// Adds or removes a port's *member*: the addresses that its guest may send from. A port without one forwards
    /// nothing. Removing it also closes the port, its flows and its captures.
    pub(crate) async fn change_port(&self, change: PortChange, port: Port) -> io::Result<()> {
        self.send_and_wait(|done| SwitchCommand::Change(change, port, done)).await
    }

    /// Replaces the active faults. They apply to every frame that a guest sends after this returns.
    pub(crate) async fn apply(&self, faults: NetworkFaultConfig) -> io::Result<()> {
        self.send_and_wait(|done| SwitchCommand::SetFaults(faults, done)).await
    }

    /// The sender for answers to the gateway's requests.
    pub(crate) fn answers(&self) -> AnswerSender {
        AnswerSender(Arc::downgrade(&self.commands))
    }

    /// Connects to a guest from the host's address. The result is a loopback connection that the gateway relays, so
    /// that the caller gets a real TCP socket.
    pub(crate) async fn connect(&self, guest: SocketAddr) -> io::Result<TcpStream> {
        #[cfg(feature = "unstable-fake")]
        if self.is_process(guest.ip()) {
            let there = self.process_at(guest).ok_or(io::ErrorKind::ConnectionRefused)?;
            return TcpStream::connect(there).await;
        }
        let (ours, theirs) = stream_pair().await?;
        self.open(guest, HostSocket::Stream(theirs.into_std()?)).await?;
        Ok(ours)
    }

    /// Returns a loopback UDP socket whose datagrams the gateway relays to and from the guest.
    pub(crate) async fn connect_udp(&self, guest: SocketAddr) -> io::Result<OwnedFd> {
        let ours = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
        #[cfg(feature = "unstable-fake")]
        if let Some(there) = self.process_at(guest) {
            ours.connect(there)?;
            return Ok(ours.into());
        }
        let theirs = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
        ours.connect(theirs.local_addr()?)?;
        theirs.connect(ours.local_addr()?)?;
        self.open(guest, HostSocket::Datagrams(theirs)).await?;
        Ok(ours.into())
    }

    async fn open(&self, guest: SocketAddr, host: HostSocket) -> io::Result<()> {
        let (opened, outcome) = oneshot::channel();
        self.send(SwitchCommand::Connect { guest, host, opened })?;
        tokio::time::timeout(crate::base::timeouts::GUEST_CONNECT, outcome)
            .await
            .map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?
            .map_err(|_| stopped_error())?
    }

    /// Starts a capture. Returns a socket that receives a copy of each frame, and a counter of the frames that were
    /// missed because that socket was full.
    pub(crate) fn mirror(&self, point: CapturePoint) -> io::Result<(OwnedFd, Arc<AtomicU64>)> {
        let (ours, theirs) = frame_pair()?;
        let lost = Arc::new(AtomicU64::new(0));
        self.send(SwitchCommand::Mirror(point, ours, lost.clone()))?;
        Ok((theirs, lost))
    }

    /// How many frames passed the port.
    pub(crate) async fn counts(&self, port: u32) -> io::Result<PortCounts> {
        let (reply, counts) = oneshot::channel();
        self.send(SwitchCommand::Count(port, reply))?;
        counts.await.map_err(|_| stopped_error())
    }

    /// Sends an ARP message from the host to one port, in a broadcast frame that bypasses faults and captures.
    pub(crate) fn send_arp(&self, port: u32, message: &[u8]) -> io::Result<()> {
        let arp = u16::from(smoltcp::wire::EthernetProtocol::Arp).to_be_bytes();
        let frame = [&[0xff; 6][..], &address::HOST_MAC, &arp, message].concat();
        self.send(SwitchCommand::Send(port, frame))
    }

    /// Opens an identity channel: a socket that exchanges the payloads of identity frames with the guest at `port`.
    pub(crate) fn identity_socket(&self, port: u32) -> io::Result<(OwnedFd, IdentityChannelGuard)> {
        static NEXT_CHANNEL: AtomicUsize = AtomicUsize::new(0);
        let (ours, theirs) = frame_pair()?;
        let number = NEXT_CHANNEL.fetch_add(1, Ordering::Relaxed);
        self.send(SwitchCommand::OpenIdentityChannel(number, port, ours))?;
        Ok((theirs, IdentityChannelGuard { commands: Arc::downgrade(&self.commands), number }))
    }

    /// Sends a command, and waits until the thread has run it.
    async fn send_and_wait(
        &self,
        command: impl FnOnce(oneshot::Sender<()>) -> SwitchCommand,
    ) -> io::Result<()> {
        let (done, completion) = oneshot::channel();
        self.send(command(done))?;
        completion.await.map_err(|_| stopped_error())
    }

    fn send(&self, command: SwitchCommand) -> io::Result<()> {
        self.commands.send(command)
    }
}

/// Support for the fake backend, whose guests use loopback sockets instead of sending frames.
#[cfg(feature = "unstable-fake")]
impl Switch {
    pub(crate) fn listen_at(&self, address: SocketAddrV4) -> io::Result<std::net::TcpListener> {
        let listener = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        listener.set_nonblocking(true)?;
        unpoisoned(&self.processes).insert(address.into(), listener.local_addr()?);
        Ok(listener)
    }

    pub(crate) fn bind_udp_at(&self, address: SocketAddrV4) -> io::Result<UdpSocket> {
        let there = self.process_at(address.into()).ok_or(io::ErrorKind::AddrNotAvailable)?;
        let socket = UdpSocket::bind(there)?;
        socket.set_nonblocking(true)?;
        Ok(socket)
    }

    /// Whether the address belongs to a fake guest, which the host must reach without the gateway.
    fn is_process(&self, address: IpAddr) -> bool {
        unpoisoned(&self.processes).keys().any(|known| known.ip() == address)
    }

    /// The loopback address that stands in for this port of a fake guest, if the guest listens there.
    fn process_at(&self, address: SocketAddr) -> Option<SocketAddr> {
        unpoisoned(&self.processes).get(&address).copied()
    }
}

fn stopped_error() -> io::Error {
    io::Error::other("the switch has stopped")
}
