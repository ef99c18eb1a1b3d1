//! Owns a connection to a holder on another host. Its lines pass unchanged. A descriptor cannot, so each side has a socket
//! or a file of its own, and the stream carries the data.

use std::net::Ipv4Addr;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::io::AsyncWriteExt;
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

#[derive(Serialize, Deserialize)]
struct RelayOpening {
    cluster: Name,
    request: Value,
    has_file: bool,
}

pub(in crate::engine) fn client(link: &Arc<HostLink>, cluster: &Name) -> Client {
    let place = format!("{cluster} on {link}");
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
    Client::through(Arc::new(tunnel), &place)
}

/// Plays the holder for a caller of this process.
async fn act_as_holder(link: &Arc<HostLink>, cluster: Name, frames: &mut Frames) -> Result<()> {
    let Some(request) = frames.receive().await? else { return Ok(()) };
    let mut file = frames.take_fd().map(|fd| tokio::fs::File::from_std(fd.into()));
    let opening = RelayOpening { cluster, request, has_file: file.is_some() };
    let OpenStream { mut reader, mut writer } = link.open("holder", &opening).await?;
    let mut is_open = true;
    let mut file_bytes = 0;
    loop {
        let part = tokio::select! {
            part = reader.next() => link.explain_failure(part).await?,
            said = frames.receive::<()>(), if is_open => {
                is_open = matches!(said, Ok(Some(())));
                if !is_open {
                    writer.end();
                }
                continue;
            }
        };
        let said = match (part, &mut file) {
            (None, _) => return Ok(()),
            (Some(StreamPart::Message(text)), _) => {
                link.explain_failure(parse_reply(&text)).await?
            }
            (Some(StreamPart::Data(data)), Some(file)) if file_bytes < space::DATA_BYTES_MAX => {
                file_bytes += data.len() as u64;
                file.write_all(&data).await?;
                file.flush().await?;
                continue;
            }
            (Some(StreamPart::Data(_)), _) => ServerMessage::Reset,
        };
        match said {
            ServerMessage::Line(line, None) => frames.send(&line, None).await?,
            ServerMessage::Line(line, Some(SocketKind::Tcp)) => {
                let (callers, ours) = fd::stream_pair().await?;
                callers.set_nodelay(true)?;
                frames.send(&line, Some(callers.into_std()?.as_fd())).await?;
                break pump::tcp(ours, &mut reader, &mut writer).await;
            }
            ServerMessage::Line(line, Some(_)) => {
                let bind = || UdpSocket::bind((Ipv4Addr::LOCALHOST, 0));
                let (callers, ours) = (bind().await?, bind().await?);
                let address = callers.local_addr()?;
                tokio::try_join!(callers.connect(ours.local_addr()?), ours.connect(address))?;
                frames.send(&line, Some(callers.into_std()?.as_fd())).await?;
                let is_gone = || std::net::UdpSocket::bind(address).is_ok();
                break pump::udp(ours, &mut reader, &mut writer, is_gone).await;
            }
            ServerMessage::Failed(error) => return Err(error),
            ServerMessage::Event(..) | ServerMessage::Reset => {
                return link.explain_failure(Err(garbled("it sent unrequested data"))).await;
            }
        }
    }
    Ok(())
}

/// Plays the caller for a holder of this host.
pub(super) async fn serve(
    paths: &Paths,
    reader: &mut StreamReader,
    writer: &mut StreamWriter,
) -> Result<()> {
    let RelayOpening { cluster, request, has_file } = reader.message().await?;
    let mut frames = Client::new(paths.cluster(&cluster).socket()).dial().await?;
    let (written, file) = has_file.then(std::io::pipe).transpose()?.unzip();
    written
        .iter()
        .try_for_each(|pipe| rustix::io::ioctl_fionbio(pipe, true))
        .map_err(std::io::Error::from)?;
    let mut written = written.map(|pipe| fd::waited_for(pipe.into())).transpose()?;
    // A holder that refuses early says why.
    drop(frames.send(&request, file.as_ref().map(AsFd::as_fd)).await);
    drop(file);
    let mut is_open = true;
    loop {
        let readable =
            async { written.as_ref()?.readable().await.ok().map(|mut ready| ready.clear_ready()) };
        let line = tokio::select! {
            line = frames.receive::<Value>() => Some(line),
            Some(()) = readable => None,
            () = writer.dropped() => return Ok(()),
            () = reader.ended(), if is_open => {
                is_open = false;
                drop(frames.end());
                continue;
            }
        };
        // All that the holder has written to the file comes before its reply.
        if let Some(pipe) = &written
            && !drain_pipe(pipe.get_ref(), writer).await?
        {
            written = None;
        }
        let line = match line {
            Some(Ok(Some(line))) => line,
            Some(_) => return Ok(()),
            None => continue,
        };
        let Some(socket) = frames.take_fd().map(socket2::Socket::from) else {
            writer.message(&ServerMessage::Line(line, None)).await?;
            continue;
        };
        drop(frames);
        socket.set_nonblocking(true)?;
        if socket.r#type()? == socket2::Type::STREAM {
            writer.message(&ServerMessage::Line(line, Some(SocketKind::Tcp))).await?;
            pump::tcp(TcpStream::from_std(socket.into())?, reader, writer).await;
        } else {
            writer.message(&ServerMessage::Line(line, Some(SocketKind::Udp))).await?;
            pump::udp(UdpSocket::from_std(socket.into())?, reader, writer, || false).await;
        }
        return Ok(());
    }
}

/// Sends what is in the pipe, and returns whether more may come.
async fn drain_pipe(pipe: &OwnedFd, writer: &mut StreamWriter) -> Result<bool> {
    let mut piece = vec![0; 64 << 10];
    loop {
        match rustix::io::read(pipe, &mut piece) {
            Ok(0) => return Ok(false),
            Ok(count) => writer.data(&piece[..count]).await?,
            Err(_) => return Ok(true),
        }
    }
}
