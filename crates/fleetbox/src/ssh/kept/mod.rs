//! Runs commands through a *keeper*: another process that keeps an SSH connection to the guest open, so that the caller
//! does not have to log in.
//!
//! The keeper is either a background process on this host, reached through a Unix `socket`, or the engine on a remote
//! host. This file defines the protocol, `caller` is its client and `keeper` its server. Each request has a stream of
//! its own, on which *parts* travel: one byte for the kind, and then JSON or raw data.
//!
//! 1. The caller sends a [`KeeperRequest`] without waiting for an answer, so a command costs one round trip.
//! 2. The keeper runs the command as if it were its own. It sends `Started`, the output, and `Ended`.
//! 3. Meanwhile the caller sends input and [`Control`](super::running::Control) messages.
//!
//! The keeper takes whole commands because an SSH proxy would cost a second key exchange and a second encryption.
//!
//! Input has flow control: the caller only sends what the keeper has room for, and the keeper acknowledges what the
//! command has taken. Unread input therefore never blocks the stream, and a message that ends the command always gets
//! through.

mod caller;
mod keeper;
pub(crate) mod socket;

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};

pub(super) use self::caller::{ask, run};
pub(crate) use self::keeper::serve;
use super::agent::AgentUse;
use super::command::Signal;
use super::preamble::Preamble;
use super::signalling::CommandMark;
use crate::base::codec;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::outcome::output::ExitStatus;
use crate::model::agent::AgentState;

// The kinds of parts. An empty `STDIN` part is end-of-file.
const JSON: u8 = b'J';
const STDIN: u8 = b'0';
const STDOUT: u8 = b'1';
const STDERR: u8 = b'2';
/// The largest piece of input or output in one part.
const PIECE_BYTES: usize = 120 << 10;
/// How many pieces of input the caller may send before the keeper acknowledges any.
const INPUT_WINDOW_PIECES: usize = 32;
/// How many pieces each [`KeeperReply::Taken`] acknowledges.
const PIECES_PER_ACK: usize = 4;

pub(crate) trait KeeperReader: Send {
    /// Returns the kind and the content of the next part. The end of the stream is an error.
    fn receive(&mut self) -> BoxFuture<'_, Result<(u8, Bytes)>>;
}

pub(crate) trait KeeperWriter: Send {
    /// Sends a part. This is cancel safe: a part is sent whole or not at all.
    fn send<'a>(&'a mut self, kind: u8, content: &'a [u8]) -> BoxFuture<'a, Result<()>>;
}

/// Both directions of the stream for one request.
pub(crate) type KeeperStream = (Box<dyn KeeperReader>, Box<dyn KeeperWriter>);

/// The keeper of a guest on another host.
pub(crate) trait RemoteKeeper: Send + Sync {
    /// Opens the stream for one request.
    fn dial(&self) -> BoxFuture<'_, Result<KeeperStream>>;

    /// Closes the keeper's connections to the guest. Open streams fail with `reason`, and the next one logs in again.
    fn log_out(&self, reason: &str);

    fn agent_state(&self) -> AgentState;
}

#[derive(Serialize, Deserialize)]
pub(super) enum KeeperRequest {
    /// Runs a command. The fields mirror `CommandRequest`. There is no timeout, because the caller enforces that.
    Run {
        #[serde(with = "crate::base::base64")]
        text: Vec<u8>,
        /// Left out unless the VM has an agent. Keepers of earlier releases do not know this field, but they never
        /// serve such a VM.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        agent: Option<Box<AgentUse>>,
        /// The unique value in the command's environment by which signals find its processes.
        mark: CommandMark,
        /// Removes what the login shell prints before the command starts.
        preamble: Preamble,
        label: String,
        /// The terminal's type, columns and rows.
        terminal: Option<(String, u32, u32)>,
        has_input: bool,
        /// For standard output and standard error.
        sinks: [SinkKind; 2],
        /// Requests an SSH connection for this command alone, even if no output is streamed.
        alone: bool,
        /// Promises that streamed output is read without pause, so that the command can share a connection.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        drained: bool,
        /// Makes the keeper log in again if the user's groups or limits may have changed since its login.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        checks_login: bool,
    },
    /// Signals a command's processes. See `signalling`.
    Signal(CommandMark, Vec<Signal>),
    /// Shuts down the unused connections that do not answer a ping within this time.
    DropSilent(Duration),
}

/// What the caller does with an output stream. All output reaches the caller in the same way, but the keeper uses the
/// same kind of `Sink`, so that only a `Stream`, whose reader may pause, takes an SSH connection of its own.
#[derive(Serialize, Deserialize)]
pub(super) enum SinkKind {
    Discard,
    Collect(u64),
    Tail,
    Stream,
}

#[derive(Serialize, Deserialize)]
enum KeeperReply {
    /// The guest has accepted the command.
    Started,
    /// The command has taken [`PIECES_PER_ACK`] pieces of input, so the caller may send that many more.
    Taken,
    /// The last part. `is_cut` is set if the output is incomplete because the connection to the guest was lost.
    Ended { status: Result<ExitStatus>, is_cut: bool },
}

async fn send_json(writer: &mut dyn KeeperWriter, message: &impl Serialize) -> Result<()> {
    writer.send(JSON, &codec::to_json(message)?).await
}

/// Returns the content of a part, or an error if the part is not JSON.
fn json_content((kind, content): &(u8, Bytes)) -> Result<&[u8]> {
    if *kind == JSON { Ok(content) } else { Err(unexpected_message()) }
}

fn unexpected_message() -> Error {
    Error::new(ErrorKind::ProtocolMismatch, "received an unexpected message on a command's stream")
        .hint("use the same build of fleetbox on both sides")
}
