//! Owns the caller's ports for VMs on another host: listeners that lead to a guest, and the ports that the caller
//! lends to guests. The caller connects only to ports that it has lent, whatever the engine says.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::task::Poll;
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
use crate::control::client::Client;
use crate::model::address::check_listen_address;
use crate::model::record::VmId;
use crate::model::spec::Name;
use crate::store::paths::Paths;

/// The most connections to a lent port at once, and the most sources of datagrams.
const FLOWS_MAX: usize = 256;
const RESTART_POLL: Duration = Duration::from_millis(200);
/// The connections to lent ports that wait for their streams, by their source ports.
static PENDING_CONNECTIONS: Mutex<BTreeMap<u16, TcpStream>> = Mutex::new(BTreeMap::new());

#[derive(Serialize, Deserialize)]
enum EngineSocket {
    Arrived(u16),
    Guest(VmId, u16),
    Gdb(VmId),
}

#[derive(Default)]
pub(super) struct LinkPorts {
    /// The ports of this host that guests may reach, each with its stand-in on the engine's host.
    pub lent: BTreeMap<u16, u16>,
    forwards: BTreeMap<(Name, ForwardTarget), ForwardListener>,
}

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
        check_listen_address(
            listen,
            matches!(target, ForwardTarget::Port { published: true, .. }),
        )?;
        on_link(forward(self.link.clone(), vm, target, listen)).await
    }
}

/// Waits for a member that has ended. After a revert it runs again, and its clients keep their addresses.
async fn wait_for_restart(client: &Client, vm: &Name) -> bool {
    while let Ok(Some(status)) = client.find().await {
        if !status.members.iter().any(|member| member.vm == *vm && member.away) {
            return status.running(vm).is_some();
        }
        tokio::time::sleep(RESTART_POLL).await;
    }
    false
}

async fn forward(
    link: Arc<HostLink>,
    vm: VmId,
    target: ForwardTarget,
    listen: SocketAddr,
) -> Result<SocketAddr> {
    let client = relay::client(&link, &vm.cluster);
    let key = (vm.name.clone(), target);
    let hold = client.hold(None).await;
    if client.find().await?.is_none_or(|status| status.running(&vm.name).is_none()) {
        return Err(Error::not_running(vm.name.as_str()));
    }
    if let Some(known) = unpoisoned(&link.ports).forwards.get(&key)
        && !known.task.is_finished()
        && (listen.port() == 0 || listen == known.address)
    {
        return Ok(known.address);
    }
    let busy = |e| {
        Error::new(ErrorKind::Conflict, format!("cannot listen on {listen}"))
            .hint("choose another port, or 0 for any free port")
            .source(e)
    };
    let listener = TcpListener::bind(listen).await.map_err(busy)?;
    let mut hold = hold?;
    let own = link.clone();
    let address = listener.local_addr()?;
    let task = task::spawn(async move {
        loop {
            tokio::select! {
                accepted = listener.accept() => match accepted {
                    Ok((socket, _)) => {
                        let other = target.socket(vm.clone());
                        task::spawn(bridge_sockets(own.clone(), Some(socket), other));
                    }
                    Err(_) => tokio::time::sleep(timeouts::ACCEPT_PAUSE).await,
                },
                ended = hold.next() => match ended {
                    Ok(ended) if ended.vm != vm.name || wait_for_restart(&client, &vm.name).await => {}
                    _ => return,
                },
            }
        }
    });
    let listener = ForwardListener { address, task: task.abort_handle() };
    if let Some(old) = unpoisoned(&link.ports).forwards.insert(key, listener) {
        old.task.abort();
    }
    Ok(address)
}

/// Joins a socket of this host with one of the engine. Without one, the engine's is reset.
async fn bridge_sockets(link: Arc<HostLink>, own: Option<TcpStream>, other: EngineSocket) {
    let Ok(OpenStream { mut reader, mut writer }) = link.open("socket", &other).await else {
        return;
    };
    if let Some(own) = own {
        return pump::tcp(own, &mut reader, &mut writer).await;
    }
    drop(writer.message(&()).await);
    reader.ended().await;
}

pub(super) async fn serve_socket(
    paths: &Paths,
    reader: &mut StreamReader,
    writer: &mut StreamWriter,
) -> Result<()> {
    let holder = |vm: &VmId| Client::new(paths.cluster(&vm.cluster).socket());
    let socket = match reader.message().await? {
        EngineSocket::Arrived(source) => unpoisoned(&PENDING_CONNECTIONS)
            .remove(&source)
            .ok_or_else(|| garbled("no connection is pending"))?,
        EngineSocket::Guest(vm, port) => holder(&vm).connect_tcp(&vm.name, port).await?,
        EngineSocket::Gdb(vm) => {
            let stub = holder(&vm).status().await?.running(&vm.name).and_then(|member| member.gdb);
            TcpStream::connect(stub.ok_or_else(|| Error::not_running(vm.name.as_str()))?).await?
        }
    };
    pump::tcp(socket, reader, writer).await;
    Ok(())
}

/// Lends a port of this host's loopback for as long as the connection lasts. On its stream a message announces a
/// connection, and data is a datagram after its source port.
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

async fn run_lent_port(
    link: &Arc<HostLink>,
    port: u16,
    reader: &mut StreamReader,
    writer: &mut StreamWriter,
) -> Result<()> {
    let loopbacks =
        [SocketAddr::from((Ipv4Addr::LOCALHOST, port)), (Ipv6Addr::LOCALHOST, port).into()];
    let mut connections = TaskSet::new();
    // One socket for each source port in the guest, the most recently used first.
    let mut sources = Vec::<([u8; 2], UdpSocket)>::new();
    let mut datagram = vec![0; 1 << 16];
    loop {
        let answer = std::future::poll_fn(|context| {
            let mut room = tokio::io::ReadBuf::new(&mut datagram);
            let ready = sources.iter().find_map(|(source, socket)| {
                match socket.poll_recv(context, &mut room) {
                    Poll::Ready(read) => Some(read.map(|()| [source, room.filled()].concat())),
                    Poll::Pending => None,
                }
            });
            ready.map_or(Poll::Pending, Poll::Ready)
        });
        let part = tokio::select! {
            part = reader.next(), if connections.len() < FLOWS_MAX => part?,
            Some(_) = connections.join_next() => continue,
            answer = answer => {
                if let Ok(answer) = answer {
                    writer.data(&answer).await?;
                }
                continue;
            }
        };
        match part {
            None => return Ok(()),
            Some(StreamPart::Message(source)) => {
                let (link, other) = (link.clone(), EngineSocket::Arrived(parse(&source)?));
                connections.spawn(async move {
                    bridge_sockets(link, TcpStream::connect(&loopbacks[..]).await.ok(), other)
                        .await;
                });
            }
            Some(StreamPart::Data(data)) => {
                let (source, data) =
                    data.split_first_chunk().ok_or_else(|| garbled("a datagram has no source"))?;
                let socket = match sources.iter().position(|(known, _)| known == source) {
                    Some(at) => sources.remove(at).1,
                    None => UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await?,
                };
                socket.connect(loopbacks[0]).await?;
                drop(socket.send(data).await);
                sources.insert(0, (*source, socket));
                sources.truncate(FLOWS_MAX);
            }
        }
    }
}

pub(super) async fn serve_lent(reader: &mut StreamReader, writer: &mut StreamWriter) -> Result<()> {
    reader.message::<()>().await?;
    let (listener, socket) = loop {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        match UdpSocket::bind(listener.local_addr()?).await {
            Err(e) if e.kind() == std::io::ErrorKind::AddrInUse => {}
            socket => break (listener, socket?),
        }
    };
    writer.data(socket.local_addr()?.port().to_string().as_bytes()).await?;
    let mut datagram = vec![0; 1 << 16];
    loop {
        tokio::select! {
            Ok((connection, source)) = listener.accept() => {
                unpoisoned(&PENDING_CONNECTIONS).insert(source.port(), connection);
                writer.message(&source.port()).await?;
            }
            Ok((length, source)) = socket.recv_from(&mut datagram) => {
                writer.data(&[&source.port().to_be_bytes(), &datagram[..length]].concat()).await?;
            }
            part = reader.next() => {
                let Some(StreamPart::Data(data)) = part? else { return Ok(()) };
                if let Some((port, data)) = data.split_first_chunk() {
                    drop(socket.send_to(data, (Ipv4Addr::LOCALHOST, u16::from_be_bytes(*port))).await);
                }
            }
        }
    }
}
