//! A command in the form in which it is sent.

use std::io::Cursor;
use std::time::Duration;

use tokio::io::AsyncReadExt;

use super::agent::AgentUse;
use super::command::Terminal;
use super::input::Input;
use super::preamble::Preamble;
use super::signalling::CommandMark;
use super::sink::Sink;

/// The longest single argument that Linux accepts (`MAX_ARG_STRLEN`), without its NUL. sshd passes the whole text to
/// the user's shell as one argument.
pub(super) const TEXT_BYTES_MAX: usize = 128 * 1024 - 1;

/// A command that is ready to be sent.
#[expect(clippy::struct_excessive_bools, reason = "independent options")]
pub(super) struct CommandRequest {
    pub text: Vec<u8>,
    /// `None` if the guest agent has no part in this command.
    pub agent: Option<AgentUse>,
    pub mark: CommandMark,
    pub preamble: Preamble,
    pub label: String,
    pub terminal: Option<Terminal>,
    pub input: Option<Input>,
    pub stdout: Sink,
    pub stderr: Sink,
    pub timeout: Option<Duration>,
    /// Uses a connection of its own even if no output is streamed.
    pub alone: bool,
    /// Shares a connection even if output is streamed, because its reader does not pause.
    pub drained: bool,
    /// fleetbox runs this command for itself, so it does not appear in the transcript.
    pub skips_transcript: bool,
    /// See `login_check`.
    pub checks_login: bool,
}

impl CommandRequest {
    pub(super) fn prepend_input(&mut self, bytes: Vec<u8>) {
        let rest = self.input.take().unwrap_or_else(|| Box::new(tokio::io::empty()));
        self.input = Some(Box::new(Cursor::new(bytes).chain(rest)));
    }

    pub(super) fn append_input(&mut self, rest: Input) {
        self.input = Some(match self.input.take() {
            Some(first) => Box::new(first.chain(rest)),
            None => rest,
        });
    }
}
