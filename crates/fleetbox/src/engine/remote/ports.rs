//! Connects ports on the caller's computer with VMs on a remote host, in both directions.
//!
//! - A *forward* listens on the caller's computer. Each connection gets a `socket` stream to a guest port or a gdb
//!   stub.
//! - A *lent* port is a loopback port of the caller that guests may reach. The engine listens on a stand-in port on its
//!   own loopback, and announces the traffic there on a `lend` stream.
//!
//! The engine is not trusted: it never names an address, so the caller only connects to the ports that it has lent.
//! Streams run over the *link*, the caller's connection to that host.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::task::AbortHandle;

use super::link::{HostLink, OpenStream};
use super::stream::{StreamPart, StreamReader, StreamWriter};
use super::transport::{self, on_link};
use super::{RemoteEngine, pump, relay};
use crate::base::codec::{garbled, parse};
use crate::base::erased::task::{self, TaskSet};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::mutex::unpoisoned;
use crate::base::progress::Listeners;
use crate::base::timeouts;
use crate::control::client::{Client, Hold};
use crate::model::address::check_listen_address;
use crate::model::record::VmId;
use crate::model::spec::Name;
use crate::store::paths::Paths;

/// The most TCP connections that a lent port has at once, and the most UDP sources that it remembers.
const FLOWS_MAX: usize = 256;
const DATAGRAM_BYTES_MAX: usize = 1 << 16;
const RESTART_POLL: Duration = Duration::from_millis(200);
/// On the engine: the accepted connections to stand-in ports that the caller has not opened a stream for yet, by their
/// numbers. A source port would not identify one, because connections to different ports can share it.
static PENDING_CONNECTIONS: Mutex<BTreeMap<u16, TcpStream>> = Mutex::new(BTreeMap::new());
static NEXT_CONNECTION_NUMBER: AtomicU16 = AtomicU16::new(0);

/// The first message of a `socket` stream: what the engine should connect the stream to.
#[derive(Serialize, Deserialize)]
enum EngineSocket {
    /// The pending connection with this number.
    Arrived(u16),
    /// This port of a guest.
    Guest(VmId, u16),
    /// The gdb stub of a VM.
    Gdb(VmId),
}

/// The caller's lent ports and forwards for one host.
#[derive(Default)]
pub(super) struct LinkPorts {
    /// Maps each lent port to its stand-in port on the engine's host.
    pub lent: BTreeMap<u16, u16>,
    forwards: BTreeMap<(Name, ForwardTarget), ForwardListener>,
}

/// What a forward leads to. Only a `published` port may listen on an address other than loopback.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::engine) enum ForwardTarget {
    Port { port: u16, published: bool },
    Gdb,
}

impl ForwardTarget {
    fn socket(self, vm: VmId) -> EngineSocket {
        match self {
            Self::Port { port, .. } => EngineSocket::Guest(vm, port),
            Self::Gdb => EngineSocket::Gdb(vm),
        }
    }
}

struct ForwardListener {
    address: SocketAddr,
    task: AbortHandle,
}

impl RemoteEngine {
    /// Listens in this process until the VM ends. The returned address never comes from the host.
    pub(in crate::engine) async fn forward(
        &self,
        vm: VmId,
        target: ForwardTarget,
        listen: SocketAddr,
    ) -> Result<SocketAddr> {
        let is_published = matches!(target, ForwardTarget::Port { published: true, .. });
        check_listen_address(listen, is_published)?;
        on_link(forward(self.link.clone(), vm, target, listen)).await
    }
}

/// Called when a VM has stopped. If it is only off for a revert or a planned power cut, this waits for that to finish.
/// Returns whether the VM is running again.
async fn wait_for_restart(client: &Client, vm: &Name) -> bool {
    while let Ok(Some(status)) = client.find().await {
        let is_restarting = status.members.iter().any(|member| member.vm == *vm && member.away);
        if !is_restarting {
            return status.running(vm).is_some();
        }
        tokio::time::sleep(RESTART_POLL).await;
    }
    false
}

/// Starts a forward, or reuses a matching one, and returns its address. This must run on the *link thread*, which
/// drives all connections to remote hosts, so that the listener does not depend on the calling thread's runtime.
async fn forward(
    link: Arc<HostLink>,
    vm: VmId,
    target: ForwardTarget,
    listen: SocketAddr,
) -> Result<SocketAddr> {
    let client = relay::client(&link, &vm.cluster);
    let key = (vm.name.clone(), target);

    // Subscribe to the events of the holder (the process that runs the cluster's VMs) before checking the VM, so that a
    // stop in between is not missed. A failure is only reported further down: if there is no holder, the right error is
    // that the VM is not running.
    let hold = client.hold(None).await;
    if client.find().await?.is_none_or(|status| status.running(&vm.name).is_none()) {
        return Err(Error::not_running(vm.name.as_str()));
    }

    if let Some(existing) = unpoisoned(&link.ports).forwards.get(&key)
        && !existing.task.is_finished()
        && (listen.port() == 0 || listen == existing.address)
    {
        return Ok(existing.address);
    }

    let listener = TcpListener::bind(listen).await.map_err(|e| {
        Error::new(ErrorKind::Conflict, format!("cannot listen on {listen}"))
            .hint("choose another port, or 0 for any free port")
            .source(e)
    })?;
    let hold = hold?;
    let address = listener.local_addr()?;
    let task = task::spawn(run_forward(link.clone(), vm, target, listener, client, hold));

    // A target has only one forward, so this replaces any that listens on another address.
    let listener = ForwardListener { address, task: task.abort_handle() };
    if let Some(old) = unpoisoned(&link.ports).forwards.insert(key, listener) {
        old.task.abort();
    }
    Ok(address)
}

/// Accepts connections and carries each to the target, until the VM has stopped for good.
async fn run_forward(
    link: Arc<HostLink>,
    vm: VmId,
    target: ForwardTarget,
    listener: TcpListener,
    client: Client,
    mut hold: Hold,
) {
    loop {
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok((socket, _)) => {
                    let remote = target.socket(vm.clone());
                    task::spawn(bridge_sockets(link.clone(), Some(socket), remote));
                }
                Err(_) => tokio::time::sleep(timeouts::ACCEPT_PAUSE).await,
            },
            event = hold.next() => {
                // An error means that the holder or the connection to the host is gone.
                let Ok(stopped) = event else { return };
                // Keep listening across a revert, so that clients can go on using the same address.
                if stopped.vm == vm.name && !wait_for_restart(&client, &vm.name).await {
                    return;
                }
            }
        }
    }
}

/// Carries data between a local socket and a socket of the engine. `local` is `None` if the connection to a lent port
/// failed.
async fn bridge_sockets(link: Arc<HostLink>, local: Option<TcpStream>, remote: EngineSocket) {
    let Ok(OpenStream { mut reader, mut writer }) = link.open("socket", &remote).await else {
        return;
    };
    if let Some(local) = local {
        pump::tcp(local, &mut reader, &mut writer).await;
    } else {
        // Any message makes the engine's pump reset its socket, which passes the failure on to the guest.
        drop(writer.message(&()).await);
        reader.ended().await;
    }
}

/// The engine's side of a `socket` stream.
pub(super) async fn serve_socket(
    paths: &Paths,
    reader: &mut StreamReader,
    writer: &mut StreamWriter,
) -> Result<()> {
    let holder = |vm: &VmId| Client::new(paths.cluster(&vm.cluster).socket());
    let socket = match reader.message().await? {
        EngineSocket::Arrived(number) => unpoisoned(&PENDING_CONNECTIONS)
            .remove(&number)
            .ok_or_else(|| garbled("no connection is pending"))?,
        EngineSocket::Guest(vm, port) => holder(&vm).connect_tcp(&vm.name, port).await?,
        EngineSocket::Gdb(vm) => {
            let status = holder(&vm).status().await?;
            let Some(stub) = status.running(&vm.name).and_then(|member| member.gdb) else {
                return Err(Error::not_running(vm.name.as_str()));
            };
            TcpStream::connect(stub).await?
        }
    };
    pump::tcp(socket, reader, writer).await;
    Ok(())
}

/// Lends a loopback port of the caller, for TCP and UDP, for as long as the link stays connected.
///
/// The engine first answers with the stand-in port. After that, each message on the stream is the number of a new
/// TCP connection. Each data part, in either direction, is a two-byte source port followed by a datagram.
pub(super) async fn lend(link: &Arc<HostLink>, port: u16) -> Result<()> {
    if unpoisoned(&link.ports).lent.contains_key(&port) {
        return Ok(());
    }
    let OpenStream { mut reader, mut writer } = link.open("lend", &()).await?;
    let link = link.clone();
    let stand_in = parse(&link.answer(&mut reader, &Listeners::default()).await?)?;
    unpoisoned(&link.ports).lent.insert(port, stand_in);
    task::spawn_on(transport::runtime(), async move {
        drop(run_lent_port(&link, port, &mut reader, &mut writer).await);
        unpoisoned(&link.ports).lent.remove(&port);
    });
    Ok(())
}

/// The caller's socket for the datagrams from one source. Each source needs its own, so that replies can be told apart.
struct LentUdpFlow {
    /// The source port on the engine's host, as it appears on the stream.
    source_port: [u8; 2],
    socket: UdpSocket,
}

/// The caller's side of a `lend` stream. Runs until the stream ends.
async fn run_lent_port(
    link: &Arc<HostLink>,
    port: u16,
    reader: &mut StreamReader,
    writer: &mut StreamWriter,
) -> Result<()> {
    let ipv4_address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    // As with a local VM, TCP tries IPv4 and then IPv6, because a server may listen on only one. UDP only uses IPv4.
    let tcp_addresses = [ipv4_address, SocketAddr::from((Ipv6Addr::LOCALHOST, port))];
    let mut connections = TaskSet::new();
    // The most recently used flow comes first.
    let mut udp_flows: Vec<LentUdpFlow> = Vec::new();
    let mut buffer = vec![0; DATAGRAM_BYTES_MAX];

    loop {
        let udp_reply =
            std::future::poll_fn(|context| poll_udp_reply(&udp_flows, &mut buffer, context));
        let part = tokio::select! {
            // At the limit, the stream is not read until a connection ends.
            part = reader.next(), if connections.len() < FLOWS_MAX => part?,
            Some(_) = connections.join_next() => continue,
            reply = udp_reply => {
                if let Ok(reply) = reply {
                    writer.data(&reply).await?;
                }
                continue;
            }
        };

        match part {
            None => return Ok(()),
            Some(StreamPart::Message(number)) => {
                let link = link.clone();
                let remote = EngineSocket::Arrived(parse(&number)?);
                connections.spawn(async move {
                    let local = TcpStream::connect(&tcp_addresses[..]).await.ok();
                    bridge_sockets(link, local, remote).await;
                });
            }
            Some(StreamPart::Data(data)) => {
                deliver_datagram(&mut udp_flows, &data, ipv4_address).await?;
            }
        }
    }
}

/// Polls all flows for a reply from the lent port, and returns it with its flow's source port in front.
fn poll_udp_reply(
    flows: &[LentUdpFlow],
    buffer: &mut [u8],
    context: &mut Context<'_>,
) -> Poll<std::io::Result<Vec<u8>>> {
    let mut datagram = tokio::io::ReadBuf::new(buffer);
    for flow in flows {
        if let Poll::Ready(received) = flow.socket.poll_recv(context, &mut datagram) {
            let reply = received.map(|()| [&flow.source_port[..], datagram.filled()].concat());
            return Poll::Ready(reply);
        }
    }
    Poll::Pending
}

/// Sends a guest's datagram to the lent port, from the socket of its source. `part` starts with the source port.
async fn deliver_datagram(
    flows: &mut Vec<LentUdpFlow>,
    part: &[u8],
    destination: SocketAddr,
) -> Result<()> {
    let Some((&source_port, datagram)) = part.split_first_chunk::<2>() else {
        return Err(garbled("a datagram has no source"));
    };
    let socket = match flows.iter().position(|flow| flow.source_port == source_port) {
        Some(index) => flows.remove(index).socket,
        None => UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await?,
    };
    socket.connect(destination).await?;
    drop(socket.send(datagram).await);

    // Move the flow to the front, and evict the least recently used one if there are too many.
    flows.insert(0, LentUdpFlow { source_port, socket });
    flows.truncate(FLOWS_MAX);
    Ok(())
}

/// The engine's side of a `lend` stream (see [`lend`]).
pub(super) async fn serve_lent(reader: &mut StreamReader, writer: &mut StreamWriter) -> Result<()> {
    reader.message::<()>().await?;
    let (listener, socket) = bind_stand_in().await?;
    writer.data(socket.local_addr()?.port().to_string().as_bytes()).await?;

    let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
    loop {
        tokio::select! {
            Ok((connection, _)) = listener.accept() => {
                // Only the caller can open a stream, so park the connection until it opens one for this number.
                let number = NEXT_CONNECTION_NUMBER.fetch_add(1, Ordering::Relaxed);
                unpoisoned(&PENDING_CONNECTIONS).insert(number, connection);
                writer.message(&number).await?;
            }
            Ok((length, source)) = socket.recv_from(&mut buffer) => {
                writer.data(&[&source.port().to_be_bytes(), &buffer[..length]].concat()).await?;
            }
            part = reader.next() => {
                let Some(StreamPart::Data(data)) = part? else { return Ok(()) };
                if let Some((source_port, reply)) = data.split_first_chunk() {
                    let source = (Ipv4Addr::LOCALHOST, u16::from_be_bytes(*source_port));
                    drop(socket.send_to(reply, source).await);
                }
            }
        }
    }
}

/// Binds the same loopback port for TCP and UDP. The kernel picks a free TCP port, and that is repeated until the port
/// is also free for UDP.
async fn bind_stand_in() -> Result<(TcpListener, UdpSocket)> {
    loop {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        match UdpSocket::bind(listener.local_addr()?).await {
            Ok(socket) => return Ok((listener, socket)),
            Err(e) if e.kind() == std::io::ErrorKind::AddrInUse => {}
            Err(e) => return Err(e.into()),
        }
    }
}
