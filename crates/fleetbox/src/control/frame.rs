//! Sends and receives JSON messages on a Unix socket, one per line. A message may carry one file descriptor.
//!
//! Both the caller and the holder, the process that runs a cluster's VMs and network, use this file. It limits the
//! length of a line, but does not interpret the messages.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::Interest;
use tokio::net::UnixStream;

use crate::base::erased::json;

/// Far longer than any real message. A peer that sends more is broken or hostile.
const LINE_BYTES_MAX: usize = 1024 * 1024;
const READ_BYTES: usize = 8192;

/// One side of a connection. A *frame* is one message, ended by a newline, which compact JSON never contains.
#[derive(Debug)]
pub(crate) struct Frames {
    socket: UnixStream,
    /// Bytes that were received, but not yet returned as a message.
    buffer: Vec<u8>,
    /// The descriptor that arrived most recently, until [`Frames::take_fd`] takes it.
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
        // Look up the pid now. macOS only reports it until the peer closes its end, which a holder does right after its
        // reply.
        let peer_pid = peer_pid_of(&socket);
        Self { socket, buffer: Vec::new(), received_fd: None, peer_pid }
    }

    /// Moves the connection to the current tokio runtime, so that it no longer depends on the runtime that opened it.
    pub(crate) fn moved(self) -> io::Result<Self> {
        let socket = UnixStream::from_std(self.socket.into_std()?)?;
        Ok(Self { socket, ..self })
    }

    /// The peer's user id, as the kernel knows it.
    pub(crate) fn peer_uid(&self) -> io::Result<u32> {
        Ok(self.socket.peer_cred()?.uid())
    }

    /// The pid of the process that created the peer's end, in this process's pid namespace.
    pub(crate) fn peer_pid(&self) -> Option<u32> {
        self.peer_pid
    }

    /// A duplicate of the socket's descriptor.
    pub(crate) fn socket(&self) -> io::Result<OwnedFd> {
        Ok(rustix::io::fcntl_dupfd_cloexec(&self.socket, 0)?)
    }

    /// Shuts down the sending direction. The peer sees the end of the stream, but can still reply.
    pub(crate) fn end(&self) -> io::Result<()> {
        Ok(rustix::net::shutdown(&self.socket, rustix::net::Shutdown::Write)?)
    }

    /// Sends a message, and passes `fd` along with it.
    pub(crate) async fn send(
        &mut self,
        message: &impl Serialize,
        fd: Option<BorrowedFd<'_>>,
    ) -> io::Result<()> {
        let mut line = json::to_vec(message)?;
        line.push(b'\n');

        let mut sent_bytes = 0;
        while sent_bytes < line.len() {
            // The line may take several writes. Only the first carries the descriptor, so that it arrives once.
            let attached_fd = if sent_bytes == 0 { fd } else { None };
            let unsent = &line[sent_bytes..];
            let write = || crate::sys::fd::send(self.socket.as_fd(), unsent, attached_fd);
            sent_bytes += self.socket.async_io(Interest::WRITABLE, write).await?;
        }
        Ok(())
    }

    /// Returns the next message, or `None` if the peer has closed the connection.
    ///
    /// This is cancel safe, because a partial line stays in the buffer for the next call.
    pub(crate) async fn receive<T: DeserializeOwned>(&mut self) -> io::Result<Option<T>> {
        // The start of the buffer, up to this length, is known to contain no newline.
        let mut searched_bytes = 0;
        loop {
            let unsearched = &self.buffer[searched_bytes..];
            if let Some(offset) = unsearched.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.buffer.drain(..=searched_bytes + offset).collect();
                return json::from_slice(&line)
                    .map(Some)
                    .map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e));
            }
            searched_bytes = self.buffer.len();
            if searched_bytes > LINE_BYTES_MAX {
                return Err(io::Error::new(io::ErrorKind::InvalidData, "a message is too long"));
            }

            // An ordinary read would discard a descriptor that comes with the bytes.
            let mut chunk = [0; READ_BYTES];
            let read = || crate::sys::fd::receive(self.socket.as_fd(), &mut chunk);
            let (read_bytes, fd) = self.socket.async_io(Interest::READABLE, read).await?;
            if fd.is_some() {
                self.received_fd = fd;
            }

            // Closing between two messages is a normal end. Leftover bytes mean that the peer stopped within one.
            if read_bytes == 0 {
                return if self.buffer.is_empty() {
                    Ok(None)
                } else {
                    Err(io::ErrorKind::UnexpectedEof.into())
                };
            }
            self.buffer.extend_from_slice(&chunk[..read_bytes]);
        }
    }

    /// Takes the descriptor that came with the messages read so far.
    pub(crate) fn take_fd(&mut self) -> Option<OwnedFd> {
        self.received_fd.take()
    }
}

fn peer_pid_of(socket: &UnixStream) -> Option<u32> {
    let credentials = socket.peer_cred().ok()?;
    let pid = u32::try_from(credentials.pid()?).ok()?;
    (pid > 0).then_some(pid)
}

/// Fuzzes the messages that a caller, or a holder of another release, may send. Receiving a line from a socket must
/// give the same result as parsing it directly, and every request that parses must survive a round trip.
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
                let encode = |envelope: &Envelope| json::to_vec(envelope).expect("JSON");
                match (received, expected) {
                    (Ok(Some(received)), Some(expected)) => {
                        let encoded = encode(&received);
                        assert_eq!(encoded, encode(&expected));
                        let reparsed = json::from_slice::<Envelope>(&encoded);
                        let reparsed = reparsed.expect("what was read can be read again");
                        assert_eq!(encode(&reparsed), encoded);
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
        let mut a = Frames::new(a);
        let mut b = Frames::new(b);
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
