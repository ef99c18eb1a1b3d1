//! Owns the messages by which a command runs through a keeper: another process, which has a connection to the guest. It is
//! one of this user behind a `socket`, or the engine of another host.
//!
//! A wire carries one request, and the caller sends it without waiting, so a command costs one round trip. Input is sent only
//! while the keeper has room for it, so it never stands in the way of a [`Control`](super::running::Control).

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

// The kinds of parts. An empty piece of input is its end.
const JSON: u8 = b'J';
const STDIN: u8 = b'0';
const STDOUT: u8 = b'1';
const STDERR: u8 = b'2';
const PIECE_BYTES: usize = 120 << 10;
/// How many pieces of input a keeper has room for, and after how many it tells that it has room again.
const INPUT_WINDOW_PIECES: usize = 32;
const PIECES_PER_ACK: usize = 4;

pub(crate) trait KeptReader: Send {
    /// The kind and the content of the next part. The wire's end is an error.
    fn receive(&mut self) -> BoxFuture<'_, Result<(u8, Bytes)>>;
}

pub(crate) trait KeptWriter: Send {
    /// Safe to cancel: a part is sent whole or not at all.
    fn send<'a>(&'a mut self, kind: u8, content: &'a [u8]) -> BoxFuture<'a, Result<()>>;
}

pub(crate) type KeptWire = (Box<dyn KeptReader>, Box<dyn KeptWriter>);

/// The keeper of a guest on another host.
pub(crate) trait FarKeeper: Send + Sync {
    fn dial(&self) -> BoxFuture<'_, Result<KeptWire>>;

    /// Ends its connections to the guest. The wires that exist fail for that reason, and the next one logs in again.
    fn log_out(&self, why: &str);

    fn agent_state(&self) -> AgentState;
}

#[derive(Serialize, Deserialize)]
pub(super) enum KeeperRequest {
    Run {
        #[serde(with = "crate::base::base64")]
        text: Vec<u8>,
        /// Only sent for a VM with an agent, which no keeper of an earlier release serves.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        agent: Option<Box<AgentUse>>,
        mark: CommandMark,
        preamble: Preamble,
        label: String,
        terminal: Option<(String, u32, u32)>,
        has_input: bool,
        sinks: [SinkKind; 2],
        alone: bool,
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        drained: bool,
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        checks_login: bool,
    },
    Signal(CommandMark, Vec<Signal>),
    DropSilent(Duration),
}

/// The keeper has a sink of the same kind as the caller, since only a stream needs a connection of its own.
#[derive(Serialize, Deserialize)]
pub(super) enum SinkKind {
    Discard,
    Collect(u64),
    Tail,
    Stream,
}

#[derive(Serialize, Deserialize)]
enum KeeperReply {
    Started,
    Taken,
    Ended { status: Result<ExitStatus>, is_cut: bool },
}

async fn send_json(writer: &mut dyn KeptWriter, message: &impl Serialize) -> Result<()> {
    writer.send(JSON, &codec::to_json(message)?).await
}

/// The content of a part that must be JSON.
fn json_content((kind, content): &(u8, Bytes)) -> Result<&[u8]> {
    if *kind == JSON { Ok(content) } else { Err(unexpected_message()) }
}

fn unexpected_message() -> Error {
    Error::new(ErrorKind::ProtocolMismatch, "received an unexpected message on a command's stream")
        .hint("use the same build of fleetbox on both sides")
}
