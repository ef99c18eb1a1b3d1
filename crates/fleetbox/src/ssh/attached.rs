//! Makes a command in a guest behave like a local process, for CLI commands such as `fleetbox exec`.
//!
//! A local process can write both output streams to one place in order, and reports any signal that kills it. SSH does
//! neither, so the command's shell text is adjusted before it is sent.

use super::agent::AgentUse;
use super::child::Child;
use super::command::Command;
use super::request::CommandRequest;
use crate::base::error::Result;
use crate::guest;

/// Where the caller writes the command's output.
#[derive(Debug, Clone, Copy)]
pub struct LocalStreams {
    /// Both streams go to one place. They are then merged in the guest, because SSH does not keep their order.
    pub merged: bool,
    /// Standard output is a file, so its reader does not pause and the command can share a connection.
    pub drained: bool,
}

/// Like [`Command::spawn`], for a command without a terminal. A signal that ends it may be reported as 128 plus its
/// number.
pub(crate) async fn spawn(command: &Command, streams: LocalStreams) -> Result<Child> {
    Child::spawn(command, |request| adjust_request(request, streams)).await
}

/// Makes messages name the user's command, rather than the programs that wrap it.
pub fn show_as(command: &mut Command, text: String) {
    command.shown_as = Some(text);
}

/// Sets the user for a command of [`VmContainer::command`](crate::VmContainer::command).
pub fn as_container_user(command: &mut Command, user: &str) {
    command.wrapped_user = Some(user.to_owned());
}

/// Terminates a command whose output nobody reads. It gets SIGPIPE at its next write, and then the signals of
/// [`Child::end`].
pub async fn hang_up(child: &mut Child) {
    child.hang_up().await;
}

fn adjust_request(request: &mut CommandRequest, streams: LocalStreams) {
    let redirection = if streams.merged { " 2>&1" } else { "" };

    // The guest agent, which runs commands without SSH, reports every signal by itself, so its commands only need the
    // redirection (`exec` without a program applies it to the shell). `drained` does not matter, because they never
    // share a connection.
    if let Some(AgentUse::Required(command)) = &mut request.agent {
        command.text.splice(0..0, format!("exec{redirection}\n").into_bytes());
        // If the CLI is killed, the agent ends the command.
        command.ends_with_caller = true;
        return;
    }

    // sshd can only name some signals. So the login shell runs `parent.sh`, which stays as the command's parent and
    // exits with 128 plus the signal's number. It reads the command from standard input, and gets its length as `$1`:
    // as an argument, the text would make `pgrep -f server` find that parent. If the text is cut short, the braces make
    // it a syntax error rather than a different command.
    let text = [b"{\n", &request.text[..], redirection.as_bytes(), b"\n}"].concat();
    request.text =
        format!("set -- {}\n{}", text.len(), guest::commands::PARENT.code()).into_bytes();
    request.prepend_input(text);
    request.drained = streams.drained;
}
