//! Copies data in both directions between a local socket and one HTTP/2 stream to or from a remote host. The caller and
//! the remote engine each run one such *pump*, so that their two sockets behave like one connection.

use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};

use super::stream::{ServerMessage, StreamPart, StreamReader, StreamWriter};

const READ_BUFFER_BYTES: usize = 128 << 10;
/// How long a UDP socket may be silent before the pump checks whether its peer still exists.
const UDP_PEER_POLL: Duration = Duration::from_secs(5);

/// Pumps a TCP socket until both directions have ended.
///
/// The peer at the far end can tell how the connection ended. A half-close travels as the end of one direction of the
/// stream, and a reset travels as a message.
pub(super) async fn tcp(
    mut socket: TcpStream,
    reader: &mut StreamReader,
    writer: &mut StreamWriter,
) {
    drop(socket.set_nodelay(true));
    let (mut from_socket, mut to_socket) = socket.split();

    let socket_to_stream = async {
        let mut buffer: Vec<u8> = Vec::with_capacity(READ_BUFFER_BYTES);
        loop {
            buffer.clear();
            let read = tokio::select! {
                read = from_socket.read_buf(&mut buffer) => read,
                () = writer.dropped() => break,
            };
            let Ok(count) = read else {
                drop(writer.message(&ServerMessage::Reset).await);
                break;
            };
            if count == 0 || writer.data(&buffer).await.is_err() {
                break;
            }
        }
        writer.end();
        Ok(())
    };

    let stream_to_socket = async {
        loop {
            let data = match reader.next().await {
                Ok(Some(StreamPart::Data(data))) => data,
                Ok(None) => break,
                // The far socket has failed, or the stream has. This error also cancels the other direction.
                Ok(Some(StreamPart::Message(_))) | Err(_) => return Err(()),
            };
            // This only ends one direction. The peer may have sent data that the other one has yet to read.
            if to_socket.write_all(&data).await.is_err() {
                break;
            }
        }
        drop(to_socket.shutdown().await);
        Ok(())
    };

    if tokio::try_join!(socket_to_stream, stream_to_socket).is_err() {
        // With a linger time of zero, closing the socket sends a reset instead of an orderly close.
        drop(socket2::SockRef::from(&socket).set_linger(Some(Duration::ZERO)));
    }
}

/// Pumps a connected UDP socket, with one data part for each datagram, until the stream ends or the socket's peer is
/// closed.
///
/// UDP does not signal a close, so `is_peer_closed` is asked whenever the socket is silent or reports an error.
pub(super) async fn udp(
    socket: UdpSocket,
    reader: &mut StreamReader,
    writer: &mut StreamWriter,
    is_peer_closed: impl Fn() -> bool,
) {
    let socket_to_stream = async {
        let mut buffer = vec![0; usize::from(u16::MAX)];
        loop {
            let received = tokio::time::timeout(UDP_PEER_POLL, socket.recv(&mut buffer)).await;
            if let Ok(Ok(count)) = received {
                if writer.data(&buffer[..count]).await.is_err() {
                    return;
                }
            } else if is_peer_closed() {
                return;
            }
        }
    };
    let stream_to_socket = async {
        while let Ok(Some(StreamPart::Data(datagram))) = reader.next().await {
            drop(socket.send(&datagram).await);
        }
    };
    tokio::select! {
        () = socket_to_stream => {}
        () = stream_to_socket => {}
    }
}
