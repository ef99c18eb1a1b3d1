//! Lets a caller talk to a *holder*, the process that runs a cluster's VMs, on a remote host as if it were local.
//!
//! ```text
//! Client ═ Unix socket ═► act_as_holder ═ `holder` stream ═► serve ═ Unix socket ═► holder
//! ```
//!
//! The holder protocol consists of JSON lines, which pass through unchanged, and file descriptors, which cannot cross
//! hosts. So each descriptor is replaced, and the stream carries its data:
//!
//! - A request may come with a file for the holder to fill. The holder gets a pipe instead.
//! - A reply may come with a socket to a guest. The caller gets one end of a loopback connection instead. It is a real
//!   socket, so the same client code works for local and remote VMs.

use std::net::Ipv4Addr;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::io::AsyncWriteExt;
use tokio::io::unix::AsyncFd;
use tokio::net::{TcpStream, UdpSocket, UnixStream};

use super::link::{HostLink, OpenStream};
use super::stream::{ServerMessage, StreamPart, StreamReader, StreamWriter};
use super::{pump, transport};
use crate::base::codec::{garbled, parse_reply};
use crate::base::erased::task;
use crate::base::error::Result;
use crate::control::client::Client;
use crate::control::frame::Frames;
use crate::control::message::{Reply, SocketKind};
use crate::disk::space;
use crate::model::spec::Name;
use crate::store::paths::Paths;
use crate::sys::fd;

/// The first message of a `holder` stream.
#[derive(Serialize, Deserialize)]
struct RelayOpening {
    cluster: Name,
    /// The request for the cluster's holder.
    request: Value,
    /// Whether a file came with the request.
    has_file: bool,
}

/// A client for the holder of a remote cluster. Each of its connections is relayed by a task on the thread that drives
/// all *links*, the connections to remote hosts.
pub(in crate::engine) fn client(link: &Arc<HostLink>, cluster: &Name) -> Client {
    let description = format!("{cluster} on {link}");
    let link = link.clone();
    let cluster = cluster.clone();
    let tunnel = move |socket| {
        let link = link.clone();
        let cluster = cluster.clone();
        task::spawn_on(transport::runtime(), async move {
            // The caller sees either failure as a closed connection.
            let Ok(socket) = UnixStream::from_std(socket) else { return };
            let mut frames = Frames::new(socket);
            if let Err(error) = act_as_holder(&link, cluster, &mut frames).await {
                drop(frames.send(&Reply::Error((&error).into()), None).await);
            }
        });
    };
    Client::through(Arc::new(tunnel), &description)
}

/// The caller's side of the relay: reads one request from the local client, and passes the remote holder's replies
/// back.
async fn act_as_holder(link: &Arc<HostLink>, cluster: Name, frames: &mut Frames) -> Result<()> {
    let Some(request) = frames.receive().await? else { return Ok(()) };
    let mut file = frames.take_fd().map(|fd| tokio::fs::File::from_std(fd.into()));
    let opening = RelayOpening { cluster, request, has_file: file.is_some() };
    let OpenStream { mut reader, mut writer } = link.open("holder", &opening).await?;

    let mut client_is_open = true;
    let mut file_bytes = 0;
    loop {
        let part = tokio::select! {
            part = reader.next() => link.explain_failure(part).await?,
            // A client closes the connection to release what it was keeping alive, such as a VM, so pass that on. The
            // holder may still reply.
            received = frames.receive::<()>(), if client_is_open => {
                client_is_open = matches!(received, Ok(Some(())));
                if !client_is_open {
                    writer.end();
                }
                continue;
            }
        };

        let message = match (part, &mut file) {
            (None, _) => return Ok(()),
            (Some(StreamPart::Message(text)), _) => {
                link.explain_failure(parse_reply(&text)).await?
            }
            // The host is not trusted, so it may only write to a file that the client sent, and only up to a limit.
            (Some(StreamPart::Data(data)), Some(file)) if file_bytes < space::DATA_BYTES_MAX => {
                file_bytes += data.len() as u64;
                file.write_all(&data).await?;
                // Tokio writes in the background, and the client may read the file as soon as it has the reply.
                file.flush().await?;
                continue;
            }
            (Some(StreamPart::Data(_)), _) => break,
        };

        match message {
            ServerMessage::Line(line, None) => frames.send(&line, None).await?,
            ServerMessage::Line(line, Some(SocketKind::Tcp)) => {
                return reply_with_tcp(frames, &line, &mut reader, &mut writer).await;
            }
            ServerMessage::Line(line, Some(_)) => {
                return reply_with_udp(frames, &line, &mut reader, &mut writer).await;
            }
            ServerMessage::Failed(error) => return Err(error),
            ServerMessage::Event(..) | ServerMessage::Reset => break,
        }
    }
    link.explain_failure(Err(garbled("it sent unrequested data"))).await
}

/// Gives the client the holder's reply with a loopback TCP socket, and carries that socket's data until it is closed.
async fn reply_with_tcp(
    frames: &mut Frames,
    reply: &Value,
    reader: &mut StreamReader,
    writer: &mut StreamWriter,
) -> Result<()> {
    let (client_end, relay_end) = fd::stream_pair().await?;
    client_end.set_nodelay(true)?;
    frames.send(reply, Some(client_end.into_std()?.as_fd())).await?;
    pump::tcp(relay_end, reader, writer).await;
    Ok(())
}

/// Gives the client the holder's reply with a loopback UDP socket, and carries that socket's datagrams until it is
/// closed.
async fn reply_with_udp(
    frames: &mut Frames,
    reply: &Value,
    reader: &mut StreamReader,
    writer: &mut StreamWriter,
) -> Result<()> {
    let client_end = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await?;
    let relay_end = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await?;
    let client_address = client_end.local_addr()?;
    tokio::try_join!(
        client_end.connect(relay_end.local_addr()?),
        relay_end.connect(client_address)
    )?;
    frames.send(reply, Some(client_end.into_std()?.as_fd())).await?;

    // UDP does not signal a close. But once the client has closed its socket, its address can be bound again.
    let is_closed = || std::net::UdpSocket::bind(client_address).is_ok();
    pump::udp(relay_end, reader, writer, is_closed).await;
    Ok(())
}

/// The engine's side of the relay: sends the request to the local holder, and passes its replies back.
pub(super) async fn serve(
    paths: &Paths,
    reader: &mut StreamReader,
    writer: &mut StreamWriter,
) -> Result<()> {
    let RelayOpening { cluster, request, has_file } = reader.message().await?;
    let mut frames = Client::new(paths.cluster(&cluster).socket()).dial().await?;

    // The holder writes to a pipe in place of the caller's file.
    let mut pipe: Option<AsyncFd<OwnedFd>> = None;
    let mut holder_end: Option<std::io::PipeWriter> = None;
    if has_file {
        let (read_end, write_end) = std::io::pipe()?;
        rustix::io::ioctl_fionbio(&read_end, true).map_err(std::io::Error::from)?;
        pipe = Some(fd::register_readable(read_end.into())?);
        holder_end = Some(write_end);
    }
    // Sending fails if the holder refuses the connection early. Its reply, which is read below, then says why.
    drop(frames.send(&request, holder_end.as_ref().map(AsFd::as_fd)).await);
    // The pipe can only report its end if the holder has the last write descriptor.
    drop(holder_end);

    let mut caller_is_open = true;
    loop {
        // This is `None` if only the pipe needs attention.
        let received = tokio::select! {
            received = frames.receive::<Value>() => Some(received),
            Some(()) = wait_readable(pipe.as_ref()) => None,
            () = writer.dropped() => return Ok(()),
            () = reader.ended(), if caller_is_open => {
                caller_is_open = false;
                drop(frames.end());
                continue;
            }
        };

        // Drain the pipe before each reply too. The caller's file must be complete by the time that the reply arrives.
        if let Some(open_pipe) = &pipe
            && !drain_pipe(open_pipe.get_ref(), writer).await?
        {
            pipe = None;
        }

        let line = match received {
            None => continue,
            Some(Ok(Some(line))) => line,
            // The holder has closed the connection, or died.
            Some(Ok(None) | Err(_)) => return Ok(()),
        };
        if let Some(socket) = frames.take_fd() {
            // A reply with a socket is the last one.
            drop(frames);
            return serve_reply_socket(line, socket, reader, writer).await;
        }
        writer.message(&ServerMessage::Line(line, None)).await?;
    }
}

/// Sends a reply that came with a socket, and then carries that socket's data over the stream.
async fn serve_reply_socket(
    reply: Value,
    socket: OwnedFd,
    reader: &mut StreamReader,
    writer: &mut StreamWriter,
) -> Result<()> {
    let socket = socket2::Socket::from(socket);
    socket.set_nonblocking(true)?;
    if socket.r#type()? == socket2::Type::STREAM {
        writer.message(&ServerMessage::Line(reply, Some(SocketKind::Tcp))).await?;
        pump::tcp(TcpStream::from_std(socket.into())?, reader, writer).await;
    } else {
        writer.message(&ServerMessage::Line(reply, Some(SocketKind::Udp))).await?;
        // `|| false`: this side never declares the guest's port closed. The pump ends when the caller ends the stream.
        pump::udp(UdpSocket::from_std(socket.into())?, reader, writer, || false).await;
    }
    Ok(())
}

/// Waits until the pipe is readable, after which it must be drained. Returns `None` if there is no pipe to wait for.
async fn wait_readable(pipe: Option<&AsyncFd<OwnedFd>>) -> Option<()> {
    let mut ready = pipe?.readable().await.ok()?;
    ready.clear_ready();
    Some(())
}

/// Sends everything that is in the non-blocking pipe, and returns whether the pipe is still open.
async fn drain_pipe(pipe: &OwnedFd, writer: &mut StreamWriter) -> Result<bool> {
    let mut buffer = vec![0; 64 << 10];
    loop {
        match rustix::io::read(pipe, &mut buffer) {
            Ok(0) => return Ok(false),
            Ok(count) => writer.data(&buffer[..count]).await?,
            Err(_) => return Ok(true),
        }
    }
}
