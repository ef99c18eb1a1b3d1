//! The frames on a connection to the guest agent (the root process that runs commands in a guest without SSH), and the
//! parser for those that the agent sends.
//!
//! A frame is one byte for its kind, four big-endian bytes for its length, and its content.
//!
//! | Sender | Kind | Content |
//! |---|---|---|
//! | agent | `H` | The greeting, with the protocol's version. |
//! | host | `R` | The request: seven fields, separated by NUL. See [`StartFrame`]. |
//! | agent | `U`, `F` | The command cannot start: the name of an unknown user, or another cause. |
//! | agent | `S` | The command has started. |
//! | host | `I`, `W` | A piece of input, which is empty at the end; the terminal's new `COLUMNS ROWS`. |
//! | agent | `O`, `E` | A piece of standard output or standard error. |
//! | agent | `X`, `K` | The exit code in decimal, or the name of the signal that killed the command. |
//!
//! A snapshot contains a running agent, so every later release must still speak this version.

use bytes::{Buf, Bytes, BytesMut};

use crate::base::codec::{self, HEAD_BYTES, PartHead};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::outcome::output::ExitStatus;
use crate::ssh::command::Terminal;
use crate::ssh::output::label;

const PROTOCOL: &[u8] = b"1";
/// The largest piece of input or output.
pub(super) const PIECE_BYTES: usize = 64 * 1024;
const CAUSE_CHARS: usize = 200;

/// The request that starts a command.
pub(super) struct StartFrame<'a> {
    /// Empty for [`AgentUser::Fleetbox`](super::AgentUser::Fleetbox).
    pub user: &'a str,
    /// The user that SSH logs in as, whose home directory the command starts in.
    pub login: &'a str,
    pub terminal: Option<&'a Terminal>,
    pub has_input: bool,
    /// Shell text that the agent runs as root if the host closes the connection before the command has exited.
    pub on_hang_up: &'a [u8],
    pub text: &'a [u8],
}

impl StartFrame<'_> {
    pub(super) fn encode(&self) -> Result<BytesMut> {
        let term = self.terminal.map_or("", |terminal| &terminal.term);
        let size =
            self.terminal.map_or_default(|terminal| size_text(terminal.columns, terminal.rows));
        let input = if self.has_input { "input" } else { "" };
        let fields = [self.user, self.login, term, &size, input];
        // NUL separates the fields. The two shell texts need no check here: `on_hang_up` is fleetbox's own, and `text`
        // was checked when the command was built.
        if fields.iter().any(|field| field.contains('\0')) {
            return Err(Error::refused("a user or terminal name contains NUL", "remove it"));
        }
        frame(
            b'R',
            &[fields.join("\0").as_bytes(), b"\0", self.on_hang_up, b"\0", self.text].concat(),
        )
    }
}

pub(super) fn input(piece: &[u8]) -> Result<BytesMut> {
    frame(b'I', piece)
}

pub(super) fn resize(columns: u32, rows: u32) -> Result<BytesMut> {
    frame(b'W', size_text(columns, rows).as_bytes())
}

fn size_text(columns: u32, rows: u32) -> String {
    format!("{columns} {rows}")
}

fn frame(kind: u8, content: &[u8]) -> Result<BytesMut> {
    let mut frame = BytesMut::new();
    codec::encode(kind, content, &mut frame)?;
    Ok(frame)
}

/// A frame from the agent. Its texts are safe to print.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum AgentReply {
    Greeting,
    UnknownUser(String),
    CannotStart(String),
    Started,
    Stdout(Bytes),
    Stderr(Bytes),
    Exited(ExitStatus),
}

/// Removes the first frame from `received`. Returns `None` if it has not arrived in full.
///
/// Root in the guest can replace the agent, so every frame is untrusted.
pub(super) fn take_reply(received: &mut BytesMut) -> Result<Option<AgentReply>> {
    let Some(head) = received.first_chunk() else { return Ok(None) };
    let PartHead { kind, length } = PartHead::decode(*head).map_err(|_| invalid_reply())?;
    // Refuse an oversized frame before waiting for its content, or the guest could make us buffer all of it.
    if length > PIECE_BYTES {
        return Err(invalid_reply());
    }
    if received.len() < HEAD_BYTES + length {
        return Ok(None);
    }
    received.advance(HEAD_BYTES);
    let content = received.split_to(length).freeze();
    // `label` shortens the guest's text and escapes its control characters.
    Ok(Some(match kind {
        b'H' if content == PROTOCOL => AgentReply::Greeting,
        b'U' => AgentReply::UnknownUser(label(&content, CAUSE_CHARS)),
        b'F' => AgentReply::CannotStart(label(&content, CAUSE_CHARS)),
        b'S' => AgentReply::Started,
        b'O' => AgentReply::Stdout(content),
        b'E' => AgentReply::Stderr(content),
        b'X' => {
            let digits = str::from_utf8(&content).map_err(|_| invalid_reply())?;
            let code: u8 = digits.parse().map_err(|_| invalid_reply())?;
            AgentReply::Exited(ExitStatus::from_code(code.into()))
        }
        b'K' => AgentReply::Exited(ExitStatus::from_signal(&String::from_utf8_lossy(&content))),
        _ => return Err(invalid_reply()),
    }))
}

pub(super) fn invalid_reply() -> Error {
    Error::new(ErrorKind::ProtocolMismatch, "the guest agent sent an invalid response")
        .hint("something in the guest has replaced or damaged the agent; reboot the VM")
}

/// Checks that replies stay bounded and printable, and that only an explicit exit code of 0 is a success.
#[cfg(feature = "unstable-fuzz")]
pub(crate) fn fuzz(data: &[u8]) {
    let mut received = BytesMut::from(data);
    loop {
        let kind = received.first().copied();
        match take_reply(&mut received) {
            Ok(Some(AgentReply::Stdout(piece) | AgentReply::Stderr(piece))) => {
                assert!(piece.len() <= PIECE_BYTES);
            }
            Ok(Some(AgentReply::UnknownUser(text) | AgentReply::CannotStart(text))) => {
                assert!(!text.contains('\u{1b}'));
            }
            Ok(Some(AgentReply::Exited(status))) => {
                assert!(kind == Some(b'X') || !status.success());
            }
            Ok(Some(AgentReply::Greeting | AgentReply::Started)) => {}
            Ok(None) => return assert!(received.len() < HEAD_BYTES + PIECE_BYTES),
            Err(_) => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frame_is_only_taken_when_it_is_complete() {
        let whole = frame(b'O', b"text").unwrap();
        for length in 0..whole.len() {
            assert_eq!(take_reply(&mut BytesMut::from(&whole[..length])).unwrap(), None);
        }
        let reply = take_reply(&mut whole.clone()).unwrap();
        assert_eq!(reply, Some(AgentReply::Stdout("text".into())));
    }

    #[test]
    fn a_malformed_status_or_size_is_an_error_and_never_a_success() {
        for (kind, content) in [(b'X', ""), (b'X', "256"), (b'X', "-0 "), (b'H', "2"), (b'?', "0")]
        {
            assert!(
                take_reply(&mut frame(kind, content.as_bytes()).unwrap()).is_err(),
                "{content}"
            );
        }
        assert!(take_reply(&mut BytesMut::from(&b"O\0\x01\0\x01"[..])).is_err());
    }
}
