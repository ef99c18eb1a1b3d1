//! Delivers one request to a holder, the process that runs a cluster's VMs and network: connects, sends the request,
//! and waits for the first reply.
//!
//! A holder may have been started by an earlier release. If it rejects the protocol version, the request is translated
//! and sent again. This file also turns I/O errors into errors that say whether the holder is absent, dead or hung.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::net::UnixStream;

use super::{Client, holder_died, into_result};
use crate::base::erased::json;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::timeouts;
use crate::control::frame::Frames;
use crate::control::message::{Envelope, Reply, Request};
use crate::control::released;
use crate::sys::socket_path::SocketPath;
use crate::sys::system;

impl Client {
    /// Sends a request on a new connection, and waits for the first reply. The connection is returned too, for requests
    /// that continue on it. An error reply becomes an `Err`.
    pub(super) async fn send_request(
        &self,
        request: Request,
        fd: Option<BorrowedFd<'_>>,
        timeout: Duration,
    ) -> Result<(Reply, Frames)> {
        let envelope = Envelope::new(request);
        let attempt = async {
            let mut frames = self.dial().await?;
            match exchange(&mut frames, &envelope, fd, &self.socket).await.and_then(into_result) {
                Ok(reply) => Ok((reply, frames)),
                // The holder may be from an earlier release. If it does not speak protocol 1 either, report the
                // original mismatch.
                Err(mismatch) if mismatch.kind() == ErrorKind::ProtocolMismatch => {
                    self.send_in_protocol_1(&envelope, fd).await?.ok_or(mismatch)
                }
                Err(e) => Err(e),
            }
        };
        tokio::time::timeout(timeout, attempt).await.map_err(|_| self.no_reply_error())?
    }

    /// Sends a request whose effect lasts until the connection is closed or this process exits.
    pub(super) async fn send_lasting_request(
        &self,
        request: Request,
        fd: Option<BorrowedFd<'_>>,
    ) -> Result<(Reply, Frames)> {
        let (reply, mut frames) = self.send_request(request, fd, timeouts::HOLDER_REPLY).await?;

        // The connection can outlive this process, because a forked child shares it until the child executes a program.
        // So also send the holder a pidfd, through which it sees this process exit. macOS has no pidfds, and there the
        // holder watches its peer by itself.
        let sent = match system::process::own_exit_fd() {
            Ok(Some(pidfd)) => frames.send(&(), Some(pidfd.as_fd())).await,
            Ok(None) => Ok(()),
            Err(e) => Err(e),
        };
        // The effect has already begun, and still ends with the connection, so this is no reason to fail.
        if let Err(e) = sent {
            log::debug!("the holder cannot watch for the exit of this process: {e}");
        }
        Ok((reply, frames))
    }

    /// Repeats a request in protocol 1. Returns `None` if the holder does not speak that protocol.
    async fn send_in_protocol_1(
        &self,
        envelope: &Envelope,
        fd: Option<BorrowedFd<'_>>,
    ) -> Result<Option<(Reply, Frames)>> {
        // Two releases speak protocol 1, and they need different translations. The status reply tells them apart. It is
        // parsed as plain JSON, because the earlier release leaves out fields, and the translation looks for one of
        // those. Anything but a status means that the holder rejects this protocol too.
        let mut frames = self.dial().await?;
        let status: Value =
            exchange(&mut frames, &released::status_request(), None, &self.socket).await?;
        let Ok(reply @ Reply::Status(_)) =
            json::from_value(&released::upgrade_status_reply(status.clone()))
        else {
            return Ok(None);
        };
        if matches!(envelope.request, Request::Status) {
            return Ok(Some((reply, frames)));
        }

        // A connection carries only one request, so open another.
        let request = released::downgrade_request(envelope, &status)?;
        let mut frames = self.dial().await?;
        let reply = into_result(exchange(&mut frames, &request, fd, &self.socket).await?)?;
        Ok(Some((reply, frames)))
    }

    /// Opens a connection to the holder. Fails with [`ErrorKind::NotRunning`] if there is no holder.
    pub(crate) async fn dial(&self) -> Result<Frames> {
        match self.open_socket().await {
            Ok(socket) => Ok(Frames::new(socket)),
            Err(e) if means_no_holder(&e) => {
                Err(Error::new(ErrorKind::NotRunning, "no holder is running")
                    .hint("start the VM first"))
            }
            Err(e) => {
                let message = format!("cannot connect to {}", self.socket.display());
                let hint = "check the owner and mode of the state directory; see holder.log next to the socket";
                Err(Error::new(ErrorKind::HolderUnavailable, message).hint(hint).source(e))
            }
        }
    }

    async fn open_socket(&self) -> io::Result<UnixStream> {
        // For a holder on another host, the tunnel relays one end of a local socket pair.
        if let Some(tunnel) = &self.tunnel {
            let (client_end, holder_end) = UnixStream::pair()?;
            tunnel(holder_end.into_std()?);
            return Ok(client_end);
        }
        let socket = SocketPath::of(&self.socket)?;
        UnixStream::connect(socket.path()).await
    }

    /// The error for a holder that did not reply in time.
    pub(super) fn no_reply_error(&self) -> Error {
        let socket = self.socket.display();
        Error::new(ErrorKind::HolderUnavailable, format!("no reply from the holder at {socket}"))
            .hint("see holder.log next to the socket; if the holder hangs, kill it by its pid")
    }
}

/// Whether a failed connect means that no holder is running. A reset means that the holder exited while this connection
/// was still in its accept queue.
fn means_no_holder(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused | io::ErrorKind::ConnectionReset
    )
}

/// Sends one message and receives one. `location` identifies the holder in errors.
pub(super) async fn exchange<T: DeserializeOwned>(
    frames: &mut Frames,
    request: &impl Serialize,
    fd: Option<BorrowedFd<'_>>,
    location: &Path,
) -> Result<T> {
    // A holder that rejects the caller early closes its end while the request is still being written. Its reply says
    // why, so read it even if sending has failed.
    let sent = frames.send(request, fd).await;
    match frames.receive().await {
        Ok(Some(reply)) => Ok(reply),
        Ok(None) => Err(holder_died(sent.err())),
        Err(e) if e.kind() == io::ErrorKind::InvalidData => {
            let message = format!("cannot understand the holder at {}", location.display());
            let hint = "the holder was started by another release: stop its VMs with that release's `fleetbox down`, \
                then start them again";
            Err(Error::new(ErrorKind::ProtocolMismatch, message).hint(hint).source(e))
        }
        Err(e) => Err(holder_died(Some(e))),
    }
}
