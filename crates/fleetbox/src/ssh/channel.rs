//! Talks to one of fleetbox's programs in a guest, over that program's standard input and output. Each request is a
//! line of text, and each message from the program is a line of JSON.
//!
//! The guest is untrusted, so every message has a size limit, and callers bound the time with [`answer_within`].

use std::time::Duration;

use serde::de::DeserializeOwned;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};

use super::{Child, ChildOutput, ChildStdin, Command, Stdio};
use crate::base::erased::json;
use crate::base::error::{Error, ErrorKind, Result};

/// A running guest program. Its two directions can be used at the same time. Dropping the channel ends the program.
#[derive(Debug)]
pub(crate) struct ProgramChannel {
    pub requests: RequestWriter,
    pub messages: MessageReader,
    child: Child,
}

#[derive(Debug)]
pub(crate) struct RequestWriter {
    program: &'static str,
    input: ChildStdin,
}

#[derive(Debug)]
pub(crate) struct MessageReader {
    program: &'static str,
    output: BufReader<ChildOutput>,
    bytes_max: usize,
    /// The start of the next message. It is stored here so that cancelling [`MessageReader::receive`] loses nothing.
    unfinished_line: Vec<u8>,
}

impl ProgramChannel {
    /// Starts the command. `program` is its name in errors, and `bytes_max` limits the size of each message.
    ///
    /// The program may share an SSH connection with other commands (`spawn_drained`), which saves a login. In return,
    /// the caller must keep reading its messages.
    pub(crate) async fn open(
        command: &mut Command,
        program: &'static str,
        bytes_max: usize,
    ) -> Result<Self> {
        let mut child =
            command.stdin(Stdio::Piped).stderr(Stdio::Null).for_fleetbox().spawn_drained().await?;
        let input = child.stdin.take().ok_or_else(|| program_ended(program))?;
        let output = BufReader::new(child.stdout.take().ok_or_else(|| program_ended(program))?);
        let messages = MessageReader { program, output, bytes_max, unfinished_line: Vec::new() };
        Ok(Self { requests: RequestWriter { program, input }, messages, child })
    }

    /// Closes the program's input, and waits for it to exit by itself. Dropping the channel would instead run another
    /// guest command to end it.
    pub(crate) async fn close(mut self) -> Result<()> {
        drop(self.requests);
        self.child.wait().await.map(drop)
    }
}

impl RequestWriter {
    pub(crate) async fn send(&mut self, request: &str) -> Result<()> {
        let line = format!("{request}\n");
        self.input
            .write_all(line.as_bytes())
            .await
            .map_err(|e| program_ended(self.program).source(e))
    }
}

impl MessageReader {
    pub(crate) async fn receive<T: DeserializeOwned>(&mut self) -> Result<T> {
        // A line that exceeds the limit is cut off there, and then fails to parse.
        let bytes_allowed = self.bytes_max - self.unfinished_line.len();
        let mut bounded = (&mut self.output).take(bytes_allowed as u64);
        let read = bounded.read_until(b'\n', &mut self.unfinished_line).await;
        read.map_err(|e| program_ended(self.program).source(e))?;

        let line = std::mem::take(&mut self.unfinished_line);
        if line.is_empty() {
            return Err(program_ended(self.program));
        }
        // The parser's error would quote the guest's text, at any length.
        json::from_slice(&line).map_err(|_| invalid_message(self.program))
    }
}

/// Waits for `work`, which depends on a guest's response. Fails with [`ErrorKind::TimedOut`] after `timeout`.
pub(crate) async fn answer_within<T>(
    timeout: Duration,
    work: impl Future<Output = Result<T>>,
) -> Result<T> {
    tokio::time::timeout(timeout, Box::pin(work)).await.unwrap_or_else(|_| {
        let waited = humantime::format_duration(timeout);
        Err(Error::new(ErrorKind::TimedOut, format!("the guest did not respond within {waited}")))
    })
}

pub(crate) fn program_ended(program: &str) -> Error {
    Error::new(ErrorKind::ConnectionLost, format!("{program} in the guest has exited"))
}

pub(crate) fn invalid_message(program: &str) -> Error {
    Error::new(ErrorKind::CommandFailed, format!("{program} sent an invalid response"))
}
