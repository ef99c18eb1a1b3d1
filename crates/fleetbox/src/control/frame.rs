//! Owns reading and writing JSON messages, one on each line of a unix socket with at most one descriptor beside it,
//! and the bound on a line's length. It must not interpret the messages.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::Interest;
use tokio::net::UnixStream;

use crate::base::erased::json;

/// Far above any real message; a peer that sends more is broken or hostile.
const LINE_BYTES_MAX: usize = 1024 * 1024;

/// One side of a connection.
#[derive(Debug)]
pub(crate) struct Frames {
    socket: UnixStream,
    buffer: Vec<u8>,
    received_fd: Option<OwnedFd>,
    peer_pid: Option<u32>,
}

impl AsFd for Frames {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

impl Frames {
    pub(crate) fn new(socket: UnixStream) -> Self {
        // macOS tells it only until the peer closes, which a holder does with its reply.
        let pid = socket.peer_cred().ok().and_then(|peer| u32::try_from(peer.pid()?).ok());
        Self { socket, buffer: Vec::new(), received_fd: None, peer_pid: pid.filter(|pid| *pid > 0) }
    }

    /// Moves the connection to the current runtime.
    pub(crate) fn moved(self) -> io::Result<Self> {
        let socket = UnixStream::from_std(self.socket.into_std()?)?;
        Ok(Self { socket, ..self })
    }

    /// The peer's user id, as the kernel knows it.
    pub(crate) fn peer_uid(&self) -> io::Result<u32> {
        Ok(self.socket.peer_cred()?.uid())
    }

    /// The pid of the process that made the peer's end, as this process sees it.
    pub(crate) fn peer_pid(&self) -> Option<u32> {
        self.peer_pid
    }

    /// A duplicate of the socket's descriptor.
    pub(crate) fn socket(&self) -> io::Result<OwnedFd> {
        Ok(rustix::io::fcntl_dupfd_cloexec(&self.socket, 0)?)
    }

    /// Shuts down this side for writing: nothing more will be sent.
    pub(crate) fn end(&self) -> io::Result<()> {
        Ok(rustix::net::shutdown(&self.socket, rustix::net::Shutdown::Write)?)
    }

    /// Sends a message; `fd` is passed with its first byte.
    pub(crate) async fn send(
        &mut self,
        message: &impl Serialize,
        fd: Option<BorrowedFd<'_>>,
    ) -> io::Result<()> {
        let mut line = json::to_vec(message)?;
        line.push(b'\n');
        let mut sent = 0;
        while sent < line.len() {
            let with = if sent == 0 { fd } else { None };
            let rest = &line[sent..];
            sent += self
                .socket
                .async_io(Interest::WRITABLE, || {
                    crate::sys::fd::send(self.socket.as_fd(), rest, with)
                })
                .await?;
        }
        Ok(())
    }

    /// The next message, or `None` at the end of the connection. Safe to cancel: what was read
    /// stays in the buffer.
    pub(crate) async fn receive<T: DeserializeOwned>(&mut self) -> io::Result<Option<T>> {
        let mut searched = 0;
        loop {
            if let Some(end) = self.buffer[searched..].iter().position(|b| *b == b'\n') {
                let line: Vec<u8> = self.buffer.drain(..=searched + end).collect();
                return json::from_slice(&line)
                    .map(Some)
                    .map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e));
            }
            searched = self.buffer.len();
            if searched > LINE_BYTES_MAX {
                return Err(io::Error::new(io::ErrorKind::InvalidData, "a message is too long"));
            }
            let mut chunk = [0; 8192];
            let (count, fd) = self
                .socket
                .async_io(Interest::READABLE, || {
                    crate::sys::fd::receive(self.socket.as_fd(), &mut chunk)
                })
                .await?;
            self.received_fd = fd.or(self.received_fd.take());
            if count == 0 {
                return if self.buffer.is_empty() {
                    Ok(None)
                } else {
                    Err(io::ErrorKind::UnexpectedEof.into())
                };
            }
            self.buffer.extend_from_slice(&chunk[..count]);
        }
    }

    /// Takes the descriptor that came with the messages read so far.
    pub(crate) fn take_fd(&mut self) -> Option<OwnedFd> {
        self.received_fd.take()
    }
}

/// Fuzzes what a caller, or a holder of another release, may send.
#[cfg(feature = "unstable-fuzz")]
pub(crate) fn fuzz(data: &[u8]) {
    use super::message::{Envelope, MemberEnded, Reply};
    use tokio::io::AsyncWriteExt;
    let lines: Vec<&[u8]> = data.split_inclusive(|byte| *byte == b'\n').collect();
    for line in &lines {
        drop(json::from_slice::<Reply>(line));
        drop(json::from_slice::<MemberEnded>(line));
    }
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_io().build().expect("a runtime");
    runtime.block_on(async {
        let (mut theirs, ours) = UnixStream::pair().expect("sockets");
        let mut frames = Frames::new(ours);
        let sending = async {
            theirs.write_all(data).await.expect("somebody who reads");
            drop(theirs);
        };
        let receiving = async {
            for line in lines {
                let expected = json::from_slice::<Envelope>(line).ok();
                let received = frames.receive::<Envelope>().await;
                if !line.ends_with(b"\n") {
                    let kind = received.expect_err("half a message").kind();
                    assert_eq!(kind, io::ErrorKind::UnexpectedEof);
                    return;
                }
                let text = |envelope: &Envelope| json::to_vec(envelope).expect("JSON");
                match (received, expected) {
                    (Ok(Some(received)), Some(expected)) => {
                        let again = text(&received);
                        assert_eq!(again, text(&expected));
                        let read = json::from_slice::<Envelope>(&again);
                        assert_eq!(text(&read.expect("what was read can be read again")), again);
                    }
                    (Err(e), None) => assert_eq!(e.kind(), io::ErrorKind::InvalidData),
                    (received, expected) => panic!("{received:?}, not {expected:?}"),
                }
            }
            assert!(frames.receive::<Envelope>().await.expect("an end").is_none());
        };
        tokio::join!(sending, receiving);
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::AsyncWriteExt;

    #[tokio::test]
    async fn a_message_and_its_fd_arrive_together() {
        let (a, b) = UnixStream::pair().unwrap();
        let (mut a, mut b) = (Frames::new(a), Frames::new(b));
        let file = tempfile::tempfile().unwrap();
        a.send(&"one", Some(file.as_fd())).await.unwrap();
        a.send(&"two", None).await.unwrap();
        assert_eq!(b.receive::<String>().await.unwrap().as_deref(), Some("one"));
        assert!(b.take_fd().is_some());
        assert_eq!(b.receive::<String>().await.unwrap().as_deref(), Some("two"));
        assert!(b.take_fd().is_none());
        drop(a);
        assert!(b.receive::<String>().await.unwrap().is_none());
    }

    #[tokio::test]
    async fn garbage_is_an_error_not_a_panic() {
        let (mut a, b) = UnixStream::pair().unwrap();
        let mut b = Frames::new(b);
        a.write_all(b"{not json\n").await.unwrap();
        assert_eq!(b.receive::<String>().await.unwrap_err().kind(), io::ErrorKind::InvalidData);
        a.write_all(b"half").await.unwrap();
        drop(a);
        assert_eq!(b.receive::<String>().await.unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
    }

    #[tokio::test]
    async fn an_endless_line_is_refused() {
        let (mut a, b) = UnixStream::pair().unwrap();
        let mut b = Frames::new(b);
        let flood = tokio::spawn(async move {
            let chunk = vec![b'x'; 64 * 1024];
            while a.write_all(&chunk).await.is_ok() {}
        });
        assert_eq!(b.receive::<String>().await.unwrap_err().kind(), io::ErrorKind::InvalidData);
        drop(b);
        flood.await.unwrap();
    }
}
