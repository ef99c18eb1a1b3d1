//! Owns a network without any privilege: a thread that carries frames between guests, each of which is one end of a pair
//! of sockets, and the gateway. It must not decide what guests may reach.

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

/// A running switch. Its thread ends with the last clone of this.
#[derive(Debug, Clone)]
pub(crate) struct Switch {
    commands: Arc<SwitchCommandSender>,
    /// The guests that are processes of the holder: the address of the host at which each of their ports is.
    #[cfg(feature = "unstable-fake")]
    processes: Arc<std::sync::Mutex<std::collections::HashMap<SocketAddr, SocketAddr>>>,
}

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
        // The thread may have ended already.
        drop(self.send(SwitchCommand::Stop));
    }
}

/// Takes answers to a switch's gateway, and does not keep the switch running.
#[derive(Debug, Clone)]
pub(crate) struct AnswerSender(Weak<SwitchCommandSender>);

impl AnswerSender {
    pub(crate) fn give(&self, answer: GatewayAnswer) {
        // If the thread has ended, there is no guest that waits.
        self.0.upgrade().map(|commands| commands.send(SwitchCommand::Answer(answer)));
    }
}

/// Dropping this closes the switch's end of a line.
#[derive(Debug)]
pub(crate) struct IdentityChannelGuard(Weak<SwitchCommandSender>, usize);

impl Drop for IdentityChannelGuard {
    fn drop(&mut self) {
        self.0.upgrade().map(|commands| commands.send(SwitchCommand::CloseIdentityChannel(self.1)));
    }
}

enum SwitchCommand {
    /// Connects a port; the flag says whether it is apart from the others.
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
    /// Copies the frames of one port, or of one network.
    Mirror(CapturePoint, OwnedFd, Arc<AtomicU64>),
    /// Opens the line with this number to a port.
    OpenIdentityChannel(usize, u32, OwnedFd),
    /// The switch's end of a datagram socket never learns that the other one is closed.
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
    /// Starts the thread. What its gateway asks must be answered by [`Switch::answers`]. With the tap of a bridge, all
    /// guests are behind that bridge, and the switch only carries frames between it and the gateway.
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

    /// Makes a port. Returns the guest's end, a socket whose messages are frames.
    pub(crate) fn port(&self, number: u32, detached: bool) -> io::Result<OwnedFd> {
        let (ours, theirs) = frame_pair()?;
        self.send(SwitchCommand::Port(number, ours, detached))?;
        Ok(theirs)
    }

    /// Makes a port whose end is that descriptor.
    #[cfg(feature = "unstable-bench")]
    pub(crate) fn attach(&self, number: u32, end: OwnedFd) -> io::Result<()> {
        self.send(SwitchCommand::Port(number, end, false))
    }

    /// Closes a port that no member was admitted at.
    pub(crate) fn close_port(&self, number: u32) {
        // A switch that is gone has no ports.
        drop(self.send(SwitchCommand::ClosePort(number)));
    }

    /// Connects a port that was apart.
    pub(crate) async fn join(&self, number: u32) -> io::Result<()> {
        self.send_and_wait(|done| SwitchCommand::Join(number, done)).await
    }

    pub(crate) async fn change_port(&self, change: PortChange, port: Port) -> io::Result<()> {
        self.send_and_wait(|done| SwitchCommand::Change(change, port, done)).await
    }

    /// Treats frames in this way. Every frame that a guest sends after this returns is treated so.
    pub(crate) async fn bring_about(&self, faults: NetworkFaultConfig) -> io::Result<()> {
        self.send_and_wait(|done| SwitchCommand::SetFaults(faults, done)).await
    }

    /// The sender for answers to the gateway's questions.
    pub(crate) fn answers(&self) -> AnswerSender {
        AnswerSender(Arc::downgrade(&self.commands))
    }

    /// Connects to a guest, from the host's address. The other end of the returned stream is this process, so that
    /// it is a TCP connection like any other.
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

    /// Makes a datagram socket that reaches the guest.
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

    /// A socket that gets a copy of each frame, and the number of frames that it had no room for.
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

    pub(crate) fn send_arp(&self, port: u32, message: &[u8]) -> io::Result<()> {
        let arp = u16::from(smoltcp::wire::EthernetProtocol::Arp).to_be_bytes();
        let frame = [&[0xff; 6][..], &address::HOST_MAC, &arp, message].concat();
        self.send(SwitchCommand::Send(port, frame))
    }

    /// A socket for the payloads of identity frames to and from the guest at that port.
    pub(crate) fn line(&self, port: u32) -> io::Result<(OwnedFd, IdentityChannelGuard)> {
        static NEXT_CHANNEL: AtomicUsize = AtomicUsize::new(0);
        let ((ours, theirs), number) =
            (frame_pair()?, NEXT_CHANNEL.fetch_add(1, Ordering::Relaxed));
        self.send(SwitchCommand::OpenIdentityChannel(number, port, ours))?;
        Ok((theirs, IdentityChannelGuard(Arc::downgrade(&self.commands), number)))
    }

    /// Gives an order, and waits until the thread has carried it out.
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

/// For guests that are processes of the holder.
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

    fn is_process(&self, address: IpAddr) -> bool {
        unpoisoned(&self.processes).keys().any(|known| known.ip() == address)
    }

    fn process_at(&self, address: SocketAddr) -> Option<SocketAddr> {
        unpoisoned(&self.processes).get(&address).copied()
    }
}

fn stopped_error() -> io::Error {
    io::Error::other("the switch has stopped")
}
