//! Owns a channel to one guest that works without its network: questions and answers are frames of a type of their own,
//! sent directly to the guest's tap. No address, route or rule of the guest or the cluster affects it. It must not know
//! what is asked.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::Duration;

use serde_json::{Value, json};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::network::Network;
use super::switch::IdentityChannelGuard;
use crate::base::timeouts;
use crate::sys::{fd, random};

/// The type that is reserved for experiments in a local network (IEEE 802, local experimental ethertype 1).
pub(crate) const ETHERTYPE: u16 = 0x88b5;
/// A question must fit into one frame.
const FRAME_BYTES_MAX: usize = 1500;
/// The rest of a frame is for the token and the number.
pub(crate) const QUESTION_BYTES_MAX: usize = FRAME_BYTES_MAX - 80;

/// A socket for the payloads of frames of [`ETHERTYPE`] to and from one guest.
#[derive(Debug)]
pub(crate) struct IdentitySocket {
    pub socket: OwnedFd,
    /// Sends a payload by the socket to the port with that number.
    pub send: fn(BorrowedFd<'_>, u32, &[u8]) -> io::Result<()>,
    pub port: u32,
    pub guard: Option<IdentityChannelGuard>,
}

/// An open line.
#[derive(Debug)]
pub(crate) struct IdentityChannel {
    socket: AsyncFd<OwnedFd>,
    send: fn(BorrowedFd<'_>, u32, &[u8]) -> io::Result<()>,
    port: u32,
    /// The token by which the host and the guest's helper know each other.
    token: String,
    /// The number of the last question.
    request_number: u64,
    _guard: Option<IdentityChannelGuard>,
}

impl IdentityChannel {
    /// A line into the tap with this number.
    pub(crate) async fn open(network: &Network, tap: u32, token: &str) -> io::Result<Self> {
        let IdentitySocket { socket, send, port, guard } = network.line(tap).await?;
        let socket = fd::waited_for(socket)?;
        // All VMs of one snapshot have the same token, and every line receives the answers of all of them. A
        // random first number for each line tells the answers apart.
        let random_start = random::bytes::<4>().map_err(io::Error::other)?;
        let request_number = u64::from(u32::from_le_bytes(random_start)) << 16;
        Ok(Self { socket, send, port, token: token.to_owned(), request_number, _guard: guard })
    }

    /// Sends the question until there is an answer or the time is over.
    pub(crate) async fn ask(&mut self, request: &Value, timeout: Duration) -> io::Result<Value> {
        self.request_number += 1;
        let frame = json!({ "token": self.token, "number": self.request_number, "ask": request });
        let frame = frame.to_string();
        if frame.len() > FRAME_BYTES_MAX {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "the request is too long"));
        }
        let deadline = tokio::time::Instant::now() + timeout;
        let mut backoff = timeouts::IDENTITY_ASK;
        loop {
            (self.send)(self.socket.get_ref().as_fd(), self.port, frame.as_bytes())?;
            let resend_at = deadline.min(tokio::time::Instant::now() + backoff.step());
            match tokio::time::timeout_at(resend_at, self.receive_reply()).await {
                Ok(result) => return result,
                Err(_) if tokio::time::Instant::now() >= deadline => {
                    return Err(io::Error::new(
                        io::ErrorKind::TimedOut,
                        "the guest is not responding",
                    ));
                }
                Err(_) => {}
            }
        }
    }

    /// The answer to the last question; all other frames are ignored.
    async fn receive_reply(&self) -> io::Result<Value> {
        let mut frame = vec![0; 65_536];
        loop {
            let receive = |socket: &OwnedFd| Ok(rustix::io::read(socket, &mut *frame)?);
            let length = self.socket.async_io(Interest::READABLE, receive).await?;
            if let Some(reply) = parse_reply(&frame[..length], &self.token, self.request_number) {
                return Ok(reply);
            }
        }
    }
}

/// The answer in a frame, if the frame answers that question and has the token.
fn parse_reply(frame: &[u8], token: &str, request_number: u64) -> Option<Value> {
    // Short frames are padded.
    let bytes = frame.trim_ascii_end();
    let end = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
    let mut message: Value = serde_json::from_slice(&bytes[..end]).ok()?;
    (message["token"] == token && message["answers"] == request_number)
        .then(|| message["answer"].take())
}

/// Fuzzes frames of others in the network of a VM that gets its identity.
#[cfg(feature = "unstable-fuzz")]
pub(crate) fn fuzz(data: &[u8]) {
    let token = "a secret word";
    let may_contain_token =
        data.contains(&b'\\') || data.windows(token.len()).any(|window| window == token.as_bytes());
    assert!(
        parse_reply(data, token, 1).is_none() || may_contain_token,
        "a frame without the token is accepted"
    );
}
