//! A request/reply channel to the *helper*, a guest program that is saved in each snapshot. It gives a *fork*, a VM
//! restored from the snapshot, its own name, addresses and host key.
//!
//! It has to work before a fork has addresses of its own. Each message is therefore JSON in one Ethernet frame with a
//! dedicated ethertype, sent directly to the guest's port, so that no address, route or firewall rule of the guest or
//! the cluster affects it. The requests themselves are defined by `holder/state/`.
//!
//! The helper listens on the control NIC, the guest agent's private link to the host, if that agent runs, because a
//! test may take the main NIC down. Otherwise it listens on the main NIC. A channel therefore sends on both, until a
//! reply shows which one it is.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::Duration;

use futures_util::future::select_all;
use serde_json::{Value, json};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::agent_link::AgentLink;
use super::network::Network;
use super::switch::IdentityChannelGuard;
use crate::base::timeouts;
use crate::sys::{fd, random};

/// IEEE 802 local experimental ethertype 1.
pub(crate) const ETHERTYPE: u16 = 0x88b5;
/// The largest payload. A request is never split across frames.
const FRAME_BYTES_MAX: usize = 1500;
/// The largest request body. The rest of the frame is reserved for the token and the request number.
pub(crate) const IDENTITY_REQUEST_BYTES_MAX: usize = FRAME_BYTES_MAX - 80;

/// A socket that exchanges the payloads of [`ETHERTYPE`] frames with one guest.
#[derive(Debug)]
pub(crate) struct IdentitySocket {
    pub socket: OwnedFd,
    /// Sends a payload to the given port. The kernel network and the switch do this differently.
    pub send: fn(BorrowedFd<'_>, u32, &[u8]) -> io::Result<()>,
    pub port: u32,
    /// On a switch, dropping this closes the switch's end of the socket.
    pub guard: Option<IdentityChannelGuard>,
}

/// An [`IdentitySocket`] that is registered with tokio. There is one such *line* for each NIC that the channel tries.
#[derive(Debug)]
struct HelperLine {
    socket: AsyncFd<OwnedFd>,
    send: fn(BorrowedFd<'_>, u32, &[u8]) -> io::Result<()>,
    port: u32,
    _guard: Option<IdentityChannelGuard>,
}

impl HelperLine {
    fn new(IdentitySocket { socket, send, port, guard }: IdentitySocket) -> io::Result<Self> {
        Ok(Self { socket: fd::register_readable(socket)?, send, port, _guard: guard })
    }

    fn send(&self, frame: &[u8]) -> io::Result<()> {
        (self.send)(self.socket.get_ref().as_fd(), self.port, frame)
    }

    /// Waits for the reply to that request, and ignores all other frames.
    async fn receive_reply(&self, token: &str, request_number: u64) -> io::Result<Value> {
        let mut frame = vec![0; 65_536];
        loop {
            let receive = |socket: &OwnedFd| Ok(rustix::io::read(socket, &mut *frame)?);
            let length = self.socket.async_io(Interest::READABLE, receive).await?;
            if let Some(reply) = parse_reply(&frame[..length], token, request_number) {
                return Ok(reply);
            }
        }
    }
}

/// An open channel to one guest, with at most one request in flight.
#[derive(Debug)]
pub(crate) struct IdentityChannel {
    /// The lines on which the helper may be listening.
    lines: Vec<HelperLine>,
    /// The shared secret with which the host and the helper recognize each other's messages.
    token: String,
    /// The number of the latest request. The helper repeats it in the reply.
    request_number: u64,
}

impl IdentityChannel {
    /// Opens a channel to the guest at port `tap`, which may have a control NIC too.
    pub(crate) async fn open(
        network: &Network,
        tap: u32,
        agent_link: Option<AgentLink>,
        token: &str,
    ) -> io::Result<Self> {
        let mut lines = vec![HelperLine::new(network.identity_socket(tap).await?)?];
        if let Some(link) = agent_link {
            lines.push(HelperLine::new(link.identity_socket().await?)?);
        }
        // All forks of a snapshot share the token, and a channel can receive the replies of all of them. Starting each
        // channel at a random number tells those replies apart. The shift leaves room for 65,536 requests between any
        // two different starts.
        let random_start = random::bytes::<4>().map_err(io::Error::other)?;
        let request_number = u64::from(u32::from_le_bytes(random_start)) << 16;
        Ok(Self { lines, token: token.to_owned(), request_number })
    }

    /// Sends the request, and resends it until a reply arrives or the timeout expires.
    pub(crate) async fn ask(&mut self, request: &Value, timeout: Duration) -> io::Result<Value> {
        self.request_number += 1;
        let frame = json!({ "token": self.token, "number": self.request_number, "ask": request });
        let frame = frame.to_string();
        if frame.len() > FRAME_BYTES_MAX {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "the request is too long"));
        }
        let deadline = tokio::time::Instant::now() + timeout;
        let mut backoff = timeouts::IDENTITY_RESEND;
        loop {
            // Frames can be lost. Resending is safe: when the helper sees the same number again, it repeats its reply
            // but not the work.
            self.lines.iter().try_for_each(|line| line.send(frame.as_bytes()))?;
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

    /// Waits for the reply to the latest request, and keeps only the line on which it has come.
    async fn receive_reply(&mut self) -> io::Result<Value> {
        let replies = self.lines.iter();
        let replies =
            replies.map(|line| Box::pin(line.receive_reply(&self.token, self.request_number)));
        let (reply, index, _) = select_all(replies).await;
        self.lines = vec![self.lines.swap_remove(index)];
        reply
    }
}

/// Returns the reply in a frame, if its token and request number match.
fn parse_reply(frame: &[u8], token: &str, request_number: u64) -> Option<Value> {
    // Short Ethernet frames are padded with zeros, which are not valid JSON.
    let bytes = frame.trim_ascii_end();
    let end = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
    let mut message: Value = serde_json::from_slice(&bytes[..end]).ok()?;
    (message["token"] == token && message["answers"] == request_number)
        .then(|| message["answer"].take())
}

/// Checks that another guest on the network cannot forge a reply without the token.
#[cfg(feature = "unstable-fuzz")]
pub(crate) fn fuzz(data: &[u8]) {
    let token = "a secret word";
    // JSON escapes can spell the token without containing its bytes.
    let may_contain_token =
        data.contains(&b'\\') || data.windows(token.len()).any(|window| window == token.as_bytes());
    assert!(
        parse_reply(data, token, 1).is_none() || may_contain_token,
        "a frame without the token is accepted"
    );
}
