//! Sends signals to a command in the guest, and to every process that it has started.
//!
//! SSH's own signal request is not enough: sshd ignores it for root's commands, does not signal what sudo runs, and
//! never reports a refusal. So every command has a unique *mark* in its environment, and a second command runs
//! `guest/commands/signal.sh`, which finds the marked processes and signals them. It leaves all other processes alone.

use std::fmt::Write;
use std::hash::{BuildHasher, Hasher};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use russh::ChannelMsg;
use serde::{Deserialize, Serialize};

use super::command::Signal;
use super::open_channel::{OpenChannel, open_channel};
use super::session::{ChannelUse, Session};
use super::{agent, kept, quote};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::outcome::output::ExitStatus;
use crate::guest;
use crate::model::agent::Via;

/// How long the script looks for a command's processes. A command that has just started may not show its mark yet.
const FIND_TIMEOUT: Duration = Duration::from_millis(500);
/// How long the processes may take to exit after `TERM`, and again after `KILL`.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);
/// The script's polling interval. It takes the two timeouts above as numbers of polls.
const SCRIPT_POLL_MS: u128 = 100;
/// How long the whole script may take. An emulated guest is slow to list its processes.
const SCRIPT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long closing the script's channel may take after that.
const SCRIPT_CLOSE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long to wait for the guest agent before falling back to SSH.
const AGENT_TIMEOUT: Duration = Duration::from_secs(3);

/// The value of `FLEETBOX_COMMAND`, which identifies one command's processes in the guest. It is unique, not secret.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct CommandMark(String);

impl CommandMark {
    /// Returns 32 random hex digits, made of two 64-bit hashes.
    pub(super) fn new() -> Self {
        static COUNT: AtomicU64 = AtomicU64::new(0);
        // The standard library seeds its hashers with random bytes from the operating system.
        let random_state = std::hash::RandomState::new();
        let count = COUNT.fetch_add(1, Ordering::Relaxed);
        let mut digits = String::new();
        for salt in [count, !count] {
            let mut hasher = random_state.build_hasher();
            hasher.write_u64(salt);
            let _ = write!(digits, "{:016x}", hasher.finish());
        }
        Self(digits)
    }

    pub(super) fn as_str(&self) -> &str {
        &self.0
    }

    /// Appends the shell line that exports the mark.
    pub(super) fn export(&self, text: &mut Vec<u8>) {
        text.extend_from_slice(format!("export FLEETBOX_COMMAND={}\n", self.0).as_bytes());
    }
}

/// Sends the signals to all processes of the command.
///
/// With one signal, this returns once it is sent. With several, the processes get [`EXIT_TIMEOUT`] to exit after each
/// signal, and this returns when they are gone.
pub(super) async fn send(session: &Session, mark: &CommandMark, signals: &[Signal]) -> Result<()> {
    // The guest agent, which needs no SSH, is tried first, because it runs the script as root without sudo.
    // Whoever sends commands through the agent may have broken SSH, so a busy agent then gets more time.
    let agent_timeout = if session.via() == Via::Agent { SCRIPT_TIMEOUT } else { AGENT_TIMEOUT };
    if let Ok(connection) = agent::dial(session, agent_timeout).await {
        // Once the agent has answered, its result is final. The script may have run, even if this fails.
        let text = script_for_agent(mark, signals);
        let result = agent::script_output(connection, &text, SCRIPT_TIMEOUT).await;
        let output = result.map_err(|e| cannot_stop(session, &e.line()))?;
        return check_script_status(session, &output.status);
    }
    // If a *keeper*, another process, holds the SSH connection for us, it sends the signals.
    if let Some(keeper) = session.dial_keeper().await? {
        let request = kept::KeeperRequest::Signal(mark.clone(), signals.to_vec());
        return kept::ask(keeper, &request).await.map_err(|e| e.vm(session.vm()));
    }
    run_script_over_ssh(session, script_for_ssh(mark, signals)).await
}

async fn run_script_over_ssh(session: &Session, text: Vec<u8>) -> Result<()> {
    let opening = async {
        // Ordinary commands may fill a shared connection, so two of its channels are reserved for this script.
        match open_channel(session, ChannelUse::Reserve, None).await {
            // sshd has refused even a reserved channel, so its `MaxSessions` is below the default. Use a connection of
            // our own.
            Err(e) if e.kind() == ErrorKind::Connect => {
                open_channel(session, ChannelUse::Dedicated, None).await
            }
            result => result,
        }
    };
    let Ok(opened) = tokio::time::timeout(SCRIPT_TIMEOUT, opening).await else {
        return Err(cannot_stop(session, "the guest is not responding"));
    };
    let OpenChannel { mut channel, mut lease, .. } = opened?;

    let script = async {
        channel.exec(false, text).await.map_err(|e| cannot_stop(session, &e.to_string()))?;
        let mut exit_code = None;
        while let Some(message) = channel.wait().await {
            match message {
                ChannelMsg::ExitStatus { exit_status } => exit_code = Some(exit_status),
                // A connection of our own may now return to the pool, instead of being shut down.
                ChannelMsg::Close => lease.mark_reusable(),
                _ => {}
            }
        }
        match exit_code {
            Some(code) => check_script_status(session, &ExitStatus::from_code(code)),
            None => Err(cannot_stop(session, lease.connection.loss_reason().await)),
        }
    };
    if let Ok(result) = tokio::time::timeout(SCRIPT_TIMEOUT, script).await {
        return result;
    }

    // A channel that stays open would occupy one of the connection's slots.
    let _ = tokio::time::timeout(SCRIPT_CLOSE_TIMEOUT, channel.close()).await;
    Err(cannot_stop(session, &format!("the guest took longer than {SCRIPT_TIMEOUT:?}")))
}

fn check_script_status(session: &Session, status: &ExitStatus) -> Result<()> {
    let reason = match status.code() {
        Some(0) => return Ok(()),
        Some(code) => format!("some of its processes are still running (code {code})"),
        None => "the script that signals its processes was killed".to_owned(),
    };
    Err(cannot_stop(session, &reason))
}

/// The kind is `ConnectionLost` even if processes have merely survived. To callers, that kind means that the command's
/// outcome is unknown.
fn cannot_stop(session: &Session, reason: &str) -> Error {
    Error::new(ErrorKind::ConnectionLost, "cannot stop a command").vm(session.vm()).because(reason)
}

/// Returns shell text that runs `signal.sh`, for a shell that is already root.
pub(super) fn script_for_agent(mark: &CommandMark, signals: &[Signal]) -> Vec<u8> {
    [&script_arguments(mark, signals)[..], b"\nexec \"$@\""].concat()
}

/// Returns shell text that runs `signal.sh` as root if sudo allows it. Only root can signal the children of sudo.
fn script_for_ssh(mark: &CommandMark, signals: &[Signal]) -> Vec<u8> {
    let mut text = script_arguments(mark, signals);
    text.extend_from_slice(
        b"\n[ \"$(id -u)\" != 0 ] && sudo -n true && set -- sudo -n \"$@\"\nexec \"$@\"",
    );
    text
}

/// Returns shell text that sets `"$@"` to the command line of `signal.sh`.
fn script_arguments(mark: &CommandMark, signals: &[Signal]) -> Vec<u8> {
    let poll_counts = [FIND_TIMEOUT, EXIT_TIMEOUT]
        .map(|timeout| (timeout.as_millis() / SCRIPT_POLL_MS).to_string());
    let script = guest::commands::SIGNAL.code();
    let mut words: Vec<&[u8]> = vec![b"sh", b"-c", script.as_bytes(), b"sh", mark.0.as_bytes()];
    words.extend(poll_counts.iter().map(String::as_bytes));
    words.extend(signals.iter().map(|signal| signal.as_str().as_bytes()));

    let mut text = b"exec </dev/null >/dev/null 2>&1; set --".to_vec();
    quote::words(&mut text, words);
    text
}
