//! Connects to the guest agent (fleetbox's root process in each guest, which runs commands without SSH), and decides
//! how long to wait for one that does not answer.

use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::BytesMut;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::watch;

use super::wire::{self, AgentReply};
use super::{AgentCommand, AgentUse};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::timeouts;
use crate::ssh::connection::{SshTarget, guest_silence};
use crate::ssh::session::Session;
use crate::sys::system::sockets::set_unacked_timeout;

/// How long a command that must go through the agent waits for it.
const REQUIRED_TIMEOUT: Duration = Duration::from_mins(1);
/// How long a command waits before it falls back to SSH. A killed agent is back within seconds, even on a busy host.
const PREFERRED_TIMEOUT: Duration = Duration::from_secs(15);
/// The shorter wait that applies if the agent did not answer the previous such command.
const TIMEOUT_AFTER_MISS: Duration = Duration::from_secs(2);

/// What a session knows about its agent.
#[derive(Default)]
pub(in crate::ssh) struct AgentPresence {
    /// Whether the last command that preferred the agent had to fall back to SSH.
    was_missed: AtomicBool,
    /// Each open connection holds a clone, so the reference count shows whether there are any.
    connections: Arc<()>,
}

impl AgentPresence {
    pub(in crate::ssh) fn is_connected(&self) -> bool {
        Arc::strong_count(&self.connections) > 1
    }
}

/// A connection on which the agent has sent its greeting, and waits for a request.
pub(in crate::ssh) struct AgentConnection {
    pub(super) replies: ReplyReader,
    pub(super) writer: OwnedWriteHalf,
    /// The user that SSH logs in as.
    pub(super) login: String,
    /// Receives the reason when the session is reset or closed.
    pub(super) cut_offs: watch::Receiver<String>,
}

pub(super) struct ReplyReader {
    reader: OwnedReadHalf,
    received: BytesMut,
    /// Counts this connection in [`AgentPresence`].
    _counted: Arc<()>,
}

impl ReplyReader {
    /// Reads the next frame. The end of the connection is an error. This is cancel safe.
    pub(super) async fn next(&mut self) -> Result<AgentReply> {
        loop {
            if let Some(reply) = wire::take_reply(&mut self.received)? {
                return Ok(reply);
            }
            self.received.reserve(wire::PIECE_BYTES);
            let lost = || Error::new(ErrorKind::ConnectionLost, "the guest agent has stopped");
            let read = self.reader.read_buf(&mut self.received).await;
            let count = read.map_err(|e| lost().source(e))?;
            if count == 0 {
                return Err(lost());
            }
        }
    }
}

/// Connects if the command is to run through the agent of a guest on this host, and takes the command out of `usage`.
/// Returns `None` if it goes over SSH or to another host.
pub(in crate::ssh) async fn dial_for(
    session: &Session,
    usage: &mut Option<AgentUse>,
) -> Result<Option<(AgentConnection, AgentCommand)>> {
    // The guest is on another host. `usage` stays in the request, and that host connects to the agent.
    if session.target().is_none() {
        return Ok(None);
    }
    let was_missed = &session.agent_presence().was_missed;
    match usage.take() {
        Some(AgentUse::Required(command)) => {
            Ok(Some((dial(session, REQUIRED_TIMEOUT).await?, command)))
        }
        Some(AgentUse::Preferred(command)) => {
            let has_missed = was_missed.load(Ordering::Relaxed);
            let timeout = if has_missed { TIMEOUT_AFTER_MISS } else { PREFERRED_TIMEOUT };
            match dial(session, timeout).await {
                Ok(connection) => {
                    was_missed.store(false, Ordering::Relaxed);
                    Ok(Some((connection, command)))
                }
                // Only silence is a reason to try SSH. `dial` has already retried transient errors, so any other error
                // is final, such as a VM that has stopped.
                Err(error) if error.kind() == ErrorKind::TimedOut => {
                    log::info!("using SSH instead: {}", error.line());
                    was_missed.store(true, Ordering::Relaxed);
                    Ok(None)
                }
                Err(error) => Err(error),
            }
        }
        // The agent does not run this command, but may still be asked why SSH fails.
        other => {
            *usage = other;
            Ok(None)
        }
    }
}

/// Tries to connect until the agent answers. Fails with [`ErrorKind::TimedOut`] after `timeout`, and at once if the VM
/// is not running.
pub(in crate::ssh) async fn dial(session: &Session, timeout: Duration) -> Result<AgentConnection> {
    let Some(target) = session.target() else {
        return Err(Error::new(ErrorKind::Internal, "the guest agent is on another host"));
    };
    target.agent.state.require().map_err(|e| e.vm(session.vm()))?;
    let mut cut_offs = session.watch_cut_offs()?;

    let mut last_failure = None;
    let attempts = async {
        let mut backoff = timeouts::READY_POLL;
        loop {
            match attempt(session, target).await {
                // The agent may be restarting, or its guest booting.
                Err(e) if is_transient(e.kind()) => last_failure = Some(e),
                outcome => return outcome,
            }
            backoff.pause().await;
        }
    };
    let outcome = tokio::select! {
        outcome = tokio::time::timeout(timeout, attempts) => outcome,
        Ok(()) = cut_offs.changed() => {
            let error = Error::new(ErrorKind::ConnectionLost, "cannot connect to the guest agent");
            return Err(error.vm(session.vm()).because(&cut_offs.borrow()));
        }
    };
    if let Ok(result) = outcome {
        return result;
    }

    let message = format!("the guest agent did not answer within {} s", timeout.as_secs());
    let error = Error::new(ErrorKind::TimedOut, message).vm(session.vm()).hint(
        "check the VM's console: the guest may be booting, hung, frozen or out of memory, or may have unloaded \
         virtio_net",
    );
    Err(match last_failure {
        Some(failure) => error.source(failure),
        None => error,
    })
}

fn is_transient(kind: ErrorKind) -> bool {
    // The holder, the host process that opens the connection for us, reports a conflict while it replaces the VMM
    // during a reboot.
    matches!(kind, ErrorKind::Connect | ErrorKind::ConnectionLost | ErrorKind::Conflict)
}

async fn attempt(session: &Session, target: &SshTarget) -> Result<AgentConnection> {
    let cut_offs = session.watch_cut_offs()?;
    let stream = (target.agent.dial)().await?;
    configure(&stream)?;
    let (reader, writer) = stream.into_split();
    let counted = session.agent_presence().connections.clone();
    let mut replies = ReplyReader { reader, received: BytesMut::new(), _counted: counted };

    // The guest's kernel accepts connections even if the agent is frozen, so wait for the greeting. No request is sent
    // before it, so a command that times out here and falls back to SSH cannot run twice.
    if replies.next().await? != AgentReply::Greeting {
        return Err(wire::invalid_reply());
    }
    if let Some(console) = &target.console {
        // The guest has answered, so any panic message that its console has shown so far is ignored.
        console.mark_guest_alive();
    }
    Ok(AgentConnection { replies, writer, login: target.user.clone(), cut_offs })
}

fn configure(stream: &TcpStream) -> Result<()> {
    let silence = guest_silence()?;
    let configured =
        stream.set_nodelay(true).and_then(|()| set_unacked_timeout(stream.as_fd(), silence));
    configured.map_err(|e| {
        Error::new(ErrorKind::Connect, "cannot prepare the socket to the guest agent").source(e)
    })
}
