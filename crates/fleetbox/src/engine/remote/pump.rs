//! Owns carrying a socket's data over a stream. Both sides do the same.

use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};

use super::stream::{ServerMessage, StreamPart, StreamReader, StreamWriter};

const PIECE_BYTES: usize = 128 << 10;

/// Returns when both directions have ended. A half-close and a reset reach the other end as such.
pub(super) async fn tcp(
    mut socket: TcpStream,
    reader: &mut StreamReader,
    writer: &mut StreamWriter,
) {
    drop(socket.set_nodelay(true));
    let (mut from, mut to) = socket.split();
    let out = async {
        let mut piece = Vec::with_capacity(PIECE_BYTES);
        loop {
            piece.clear();
            let read = tokio::select! {
                read = from.read_buf(&mut piece) => read,
                () = writer.dropped() => break,
            };
            match read {
                Ok(1..) if writer.data(&piece).await.is_ok() => {}
                Ok(_) => break,
                Err(_) => break drop(writer.message(&ServerMessage::Reset).await),
            }
        }
        writer.end();
        Ok(())
    };
    let into = async {
        loop {
            match reader.next().await {
                Ok(Some(StreamPart::Data(data))) if to.write_all(&data).await.is_ok() => {}
                Ok(Some(StreamPart::Data(_)) | None) => return to.shutdown().await.or(Ok(())),
                _ => return Err(()),
            }
        }
    };
    if tokio::try_join!(out, into).is_err() {
        drop(socket2::SockRef::from(&socket).set_linger(Some(Duration::ZERO)));
    }
}

/// Returns when the stream has ended, or when `is_gone` says that the socket's peer was closed, which UDP does not tell.
pub(super) async fn udp(
    socket: UdpSocket,
    reader: &mut StreamReader,
    writer: &mut StreamWriter,
    is_gone: impl Fn() -> bool,
) {
    let out = async {
        let mut datagram = vec![0; usize::from(u16::MAX)];
        loop {
            match tokio::time::timeout(Duration::from_secs(5), socket.recv(&mut datagram)).await {
                Ok(Ok(count)) if writer.data(&datagram[..count]).await.is_err() => return,
                Ok(Err(_)) | Err(_) if is_gone() => return,
                _ => {}
            }
        }
    };
    let into = async {
        while let Ok(Some(StreamPart::Data(datagram))) = reader.next().await {
            drop(socket.send(&datagram).await);
        }
    };
    tokio::select! {
        () = out => {}
        () = into => {}
    }
}
