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

const THREAD: &str = "gateway";

/// A running switch. Its thread ends with the last clone of this.
#[derive(Debug, Clone)]
pub(crate) struct Switch {
    orders: Arc<Orders>,
    /// The guests that are processes of the holder: the address of the host at which each of their ports is.
    #[cfg(feature = "unstable-fake")]
    processes: Arc<std::sync::Mutex<std::collections::HashMap<SocketAddr, SocketAddr>>>,
}

#[derive(Debug)]
struct Orders {
    sender: mpsc::Sender<SwitchOrder>,
    waker: mio::Waker,
}

impl Orders {
    fn give(&self, order: SwitchOrder) -> io::Result<()> {
        self.sender.send(order).map_err(|_| gone())?;
        self.waker.wake()
    }
}

impl Drop for Orders {
    fn drop(&mut self) {
        // The thread may have ended already.
        drop(self.give(SwitchOrder::End));
    }
}

/// Takes answers to a switch's gateway, and does not keep the switch running.
#[derive(Debug, Clone)]
pub(crate) struct AnswerSender(Weak<Orders>);

impl AnswerSender {
    pub(crate) fn give(&self, answer: GatewayAnswer) {
        // If the thread has ended, there is no guest that waits.
        self.0.upgrade().map(|orders| orders.give(SwitchOrder::Answer(answer)));
    }
}

/// Dropping this closes the switch's end of a line.
#[derive(Debug)]
pub(crate) struct IdentityChannelGuard(Weak<Orders>, usize);

impl Drop for IdentityChannelGuard {
    fn drop(&mut self) {
        self.0.upgrade().map(|orders| orders.give(SwitchOrder::CloseLine(self.1)));
    }
}

enum SwitchOrder {
    /// Connects a port; the flag says whether it is apart from the others.
    Port(u32, OwnedFd, bool),
    Join(u32, oneshot::Sender<()>),
    Change(PortChange, Port, oneshot::Sender<()>),
    Want(NetworkFaultConfig, oneshot::Sender<()>),
    Answer(GatewayAnswer),
    Connect {
        guest: SocketAddr,
        host: HostSocket,
        opened: oneshot::Sender<io::Result<()>>,
    },
    /// Copies the frames of one port, or of one network.
    Mirror(CapturePoint, OwnedFd, Arc<AtomicU64>),
    /// Opens the line with this number to a port.
    Line(usize, u32, OwnedFd),
    /// The switch's end of a datagram socket never learns that the other one is closed.
    CloseLine(usize),
    ClosePort(u32),
    /// Sends a frame to the guest at a port.
    Send(u32, Vec<u8>),
    Count(u32, oneshot::Sender<PortCounts>),
    End,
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
        let (sender, orders) = mpsc::channel();
        let (asks, asked) = tokio::sync::mpsc::channel(PENDING_REQUESTS_MAX);
        let link = GatewayLink { mtu: address::MTU as usize, is_bridge: bridge.is_some() };
        let (engine, waker) = SwitchLoop::new(link, bridge, orders, asks)?;
        thread::Builder::new().name(THREAD.into()).spawn(move || engine.run())?;
        let switch = Self {
            orders: Arc::new(Orders { sender, waker }),
            #[cfg(feature = "unstable-fake")]
            processes: Arc::default(),
        };
        Ok((switch, asked))
    }

    /// Makes a port. Returns the guest's end, a socket whose messages are frames.
    pub(crate) fn port(&self, number: u32, apart: bool) -> io::Result<OwnedFd> {
        let (ours, theirs) = frame_pair()?;
        self.order(SwitchOrder::Port(number, ours, apart))?;
        Ok(theirs)
    }

    /// Makes a port whose end is that descriptor.
    #[cfg(feature = "unstable-bench")]
    pub(crate) fn attach(&self, number: u32, end: OwnedFd) -> io::Result<()> {
        self.order(SwitchOrder::Port(number, end, false))
    }

    /// Closes a port that no member was admitted at.
    pub(crate) fn close_port(&self, number: u32) {
        // A switch that is gone has no ports.
        drop(self.order(SwitchOrder::ClosePort(number)));
    }

    /// Connects a port that was apart.
    pub(crate) async fn join(&self, number: u32) -> io::Result<()> {
        self.obeyed(|done| SwitchOrder::Join(number, done)).await
    }

    pub(crate) async fn change_port(&self, change: PortChange, port: Port) -> io::Result<()> {
        self.obeyed(|done| SwitchOrder::Change(change, port, done)).await
    }

    /// Treats frames in this way. Every frame that a guest sends after this returns is treated so.
    pub(crate) async fn bring_about(&self, wanted: NetworkFaultConfig) -> io::Result<()> {
        self.obeyed(|done| SwitchOrder::Want(wanted, done)).await
    }

    /// The sender for answers to the gateway's questions.
    pub(crate) fn answers(&self) -> AnswerSender {
        AnswerSender(Arc::downgrade(&self.orders))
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
        self.order(SwitchOrder::Connect { guest, host, opened })?;
        tokio::time::timeout(crate::base::timeouts::GUEST_CONNECT, outcome)
            .await
            .map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?
            .map_err(|_| gone())?
    }

    /// A socket that gets a copy of each frame, and the number of frames that it had no room for.
    pub(crate) fn mirror(&self, point: CapturePoint) -> io::Result<(OwnedFd, Arc<AtomicU64>)> {
        let (ours, theirs) = frame_pair()?;
        let lost = Arc::new(AtomicU64::new(0));
        self.order(SwitchOrder::Mirror(point, ours, lost.clone()))?;
        Ok((theirs, lost))
    }

    /// How many frames passed the port.
    pub(crate) async fn counts(&self, port: u32) -> io::Result<PortCounts> {
        let (told, counts) = oneshot::channel();
        self.order(SwitchOrder::Count(port, told))?;
        counts.await.map_err(|_| gone())
    }

    pub(crate) fn send_arp(&self, port: u32, message: &[u8]) -> io::Result<()> {
        let arp = u16::from(smoltcp::wire::EthernetProtocol::Arp).to_be_bytes();
        let frame = [&[0xff; 6][..], &address::HOST_MAC, &arp, message].concat();
        self.order(SwitchOrder::Send(port, frame))
    }

    /// A socket for the payloads of identity frames to and from the guest at that port.
    pub(crate) fn line(&self, port: u32) -> io::Result<(OwnedFd, IdentityChannelGuard)> {
        static LINES: AtomicUsize = AtomicUsize::new(0);
        let ((ours, theirs), number) = (frame_pair()?, LINES.fetch_add(1, Ordering::Relaxed));
        self.order(SwitchOrder::Line(number, port, ours))?;
        Ok((theirs, IdentityChannelGuard(Arc::downgrade(&self.orders), number)))
    }

    /// Gives an order, and waits until the thread has carried it out.
    async fn obeyed(
        &self,
        order: impl FnOnce(oneshot::Sender<()>) -> SwitchOrder,
    ) -> io::Result<()> {
        let (done, obeyed) = oneshot::channel();
        self.order(order(done))?;
        obeyed.await.map_err(|_| gone())
    }

    fn order(&self, order: SwitchOrder) -> io::Result<()> {
        self.orders.give(order)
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

fn gone() -> io::Error {
    io::Error::other("the switch has stopped")
}
