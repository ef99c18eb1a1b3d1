//! A checked command in the form that the transports run: its shell text, its input, and the sinks for its output.
//!
//! `command/text.rs` builds it from a `Command`, and `running` passes it to a transport.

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
    /// The shell text for the login shell, if the command goes over SSH.
    pub text: Vec<u8>,
    /// `None` if the guest agent has no part in this command.
    pub agent: Option<AgentUse>,
    /// The unique value in the command's environment by which signals find its processes.
    pub mark: CommandMark,
    /// Removes what the login shell prints before the command starts.
    pub preamble: Preamble,
    /// The command as it is shown in errors and in the transcript.
    pub label: String,
    pub terminal: Option<Terminal>,
    pub input: Option<Input>,
    pub stdout: Sink,
    pub stderr: Sink,
    pub timeout: Option<Duration>,
    /// Gives the command an SSH connection of its own, as for a copy. By default only commands with streamed output get
    /// one, because their reader may pause.
    pub alone: bool,
    /// Shares a connection even if output is streamed, because its reader does not pause.
    pub drained: bool,
    /// Set for commands that fleetbox runs for itself.
    pub skips_transcript: bool,
    /// Checks first that the connection's login is not stale, as it is after a change to the user's groups or limits.
    pub checks_login: bool,
}

impl CommandRequest {
    /// Sends `bytes` before the command's own input, for shell text that begins by reading code from there.
    pub(super) fn prepend_input(&mut self, bytes: Vec<u8>) {
        let rest = self.input.take().unwrap_or_else(|| Box::new(tokio::io::empty()));
        self.input = Some(Box::new(Cursor::new(bytes).chain(rest)));
    }

    /// Sends `rest` after any input that is known in advance, such as a guest program's source code.
    pub(super) fn append_input(&mut self, rest: Input) {
        self.input = Some(match self.input.take() {
            Some(first) => Box::new(first.chain(rest)),
            None => rest,
        });
    }
}
