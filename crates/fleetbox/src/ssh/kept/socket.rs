//! Both ends of the Unix socket to a *keeper* on this host: a background process that keeps an SSH connection to a
//! guest open between CLI commands. The socket carries *parts*, frames that consist of a kind, a length and the content
//! (`base::codec`).
//!
//! A connection begins with a greeting in each direction. If the keeper does not answer it, no request has been sent
//! yet, so the caller can safely log in by itself.

use std::path::Path;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::future::BoxFuture;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};

use super::{KeeperReader, KeeperStream, KeeperWriter, send_json};
use crate::base::codec::{self, HEAD_BYTES, PartHead};
use crate::base::error::{Error, ErrorKind, Result};
use crate::ssh::Session;
use crate::sys::socket_path::SocketPath;

const GREETING_TIMEOUT: Duration = Duration::from_secs(5);
/// Before each request, the keeper pings its unused connections, and drops those that do not answer within this time.
const PING_TIMEOUT: Duration = Duration::from_secs(2);

/// Connects to the keeper at `path`. Returns `None` if it does not answer the greeting.
pub(in crate::ssh) async fn dial(path: &Path) -> Option<KeeperStream> {
    let socket = SocketPath::of(path).ok()?;
    let greeted = async {
        let (mut reader, mut writer) = wire(UnixStream::connect(socket.path()).await.ok()?);
        send_json(&mut *writer, &()).await.ok()?;
        reader.receive().await.ok()?;
        Some((reader, writer))
    };
    tokio::time::timeout(GREETING_TIMEOUT, greeted).await.ok()?
}

/// Serves one connection to the keeper. Returns false if the caller sent no greeting, as when it only checks whether
/// the keeper is alive. Such a connection does not postpone the exit of an idle keeper.
pub(crate) async fn serve(session: Session, caller: UnixStream) -> bool {
    let (mut reader, mut writer) = wire(caller);
    if reader.receive().await.is_err() {
        return false;
    }
    drop(send_json(&mut *writer, &()).await);
    // An idle SSH connection can die without being closed. The request would hang on it, so it gets a new one instead.
    session.drop_silent_connections(PING_TIMEOUT).await;
    // A command's own failure is sent to the caller. An error here means that the caller is gone or broke the protocol.
    drop(super::serve(&session, &mut *reader, &mut *writer).await);
    true
}

/// Splits a socket into a reader and a writer of parts.
pub(in crate::ssh) fn wire(socket: UnixStream) -> KeeperStream {
    let (read_half, write_half) = socket.into_split();
    let writer = PartWriter { socket: write_half, unsent: BytesMut::new() };
    (Box::new(BufReader::new(read_half)), Box::new(writer))
}

impl KeeperReader for BufReader<OwnedReadHalf> {
    fn receive(&mut self) -> BoxFuture<'_, Result<(u8, Bytes)>> {
        Box::pin(async move {
            let mut head = [0; HEAD_BYTES];
            self.read_exact(&mut head).await.map_err(keeper_exited)?;
            let PartHead { kind, length } = PartHead::decode(head)?;
            let mut content = vec![0; length];
            self.read_exact(&mut content).await.map_err(keeper_exited)?;
            Ok((kind, content.into()))
        })
    }
}

struct PartWriter {
    socket: OwnedWriteHalf,
    /// Encoded bytes that are not written yet. If a send is cancelled halfway, the next one completes its part first.
    unsent: BytesMut,
}

impl KeeperWriter for PartWriter {
    fn send<'a>(&'a mut self, kind: u8, content: &'a [u8]) -> BoxFuture<'a, Result<()>> {
        let encoded = codec::encode(kind, content, &mut self.unsent);
        Box::pin(async move {
            encoded?;
            self.socket.write_all_buf(&mut self.unsent).await.map_err(keeper_exited)
        })
    }
}

fn keeper_exited(_: std::io::Error) -> Error {
    Error::new(
        ErrorKind::ConnectionLost,
        "the process that kept the SSH connection open has exited",
    )
}
