//! Owns how a command in the guest is signalled and ended, together with every process it has started. It must not
//! touch a process that does not belong to the command.
//!
//! SSH's own signal request is not enough: with sshd it reaches neither commands of root nor what sudo runs, and sshd
//! does not report a refusal. Every command therefore has a mark in its environment, and a second command signals the
//! processes that have the mark. That command goes through the guest agent if there is one, so it needs no sudo.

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

/// How long the processes of a command may take to end after `TERM`, and then after `KILL`.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a command that has just begun may take until its processes can be found.
const FIND_TIMEOUT: Duration = Duration::from_millis(500);
/// How long the script that ends a command may take in all: an emulated guest is slow to list processes.
const SCRIPT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the channel of that script may take to close if the guest took longer.
const SCRIPT_CLOSE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long to wait for the guest agent, before the script goes over SSH.
const AGENT_TIMEOUT: Duration = Duration::from_secs(3);

/// The mark by which one command's processes are found in the guest. It is unique, not secret.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct CommandMark(String);

impl CommandMark {
    pub(super) fn new() -> Self {
        static COUNT: AtomicU64 = AtomicU64::new(0);
        // The standard library seeds its hashers with random bytes from the operating system.
        let seeds = std::hash::RandomState::new();
        let count = COUNT.fetch_add(1, Ordering::Relaxed);
        let mut word = String::new();
        for salt in [count, !count] {
            let mut hasher = seeds.build_hasher();
            hasher.write_u64(salt);
            let _ = write!(word, "{:016x}", hasher.finish());
        }
        Self(word)
    }

    pub(super) fn as_str(&self) -> &str {
        &self.0
    }

    pub(super) fn export(&self, text: &mut Vec<u8>) {
        text.extend_from_slice(format!("export FLEETBOX_COMMAND={}\n", self.0).as_bytes());
    }
}

/// Sends the signals to all processes of the command. A single signal is only sent. After each of several, the
/// processes have [`EXIT_TIMEOUT`] to end, and this returns when they are gone.
pub(super) async fn send(session: &Session, mark: &CommandMark, signals: &[Signal]) -> Result<()> {
    let failed = |why: &str| {
        Error::new(ErrorKind::ConnectionLost, "cannot stop a command").vm(session.vm()).because(why)
    };
    let outcome = |code: Option<i32>| match code {
        Some(0) => Ok(()),
        Some(code) => {
            Err(failed(&format!("some of its processes are still running (code {code})")))
        }
        None => Err(failed("the script that signals its processes was killed")),
    };
    if let Ok(connection) = agent::dial(session, AGENT_TIMEOUT).await {
        let text = script_for_agent(mark, signals);
        let output = agent::script_output(connection, &text, SCRIPT_TIMEOUT).await;
        return outcome(output.map_err(|e| failed(&e.line()))?.status.code());
    }
    if let Some(keeper) = session.dial_keeper().await? {
        let request = kept::KeeperRequest::Signal(mark.clone(), signals.to_vec());
        return kept::ask(keeper, &request).await.map_err(|e| e.vm(session.vm()));
    }
    let mut text = script_arguments(mark, signals);
    // The script runs as root where sudo allows it, because only root can signal the children of sudo.
    text.extend_from_slice(
        b"\n[ \"$(id -u)\" != 0 ] && sudo -n true && set -- sudo -n \"$@\"\nexec \"$@\"",
    );
    let begun = async {
        match open_channel(session, ChannelUse::Reserve, None).await {
            // This sshd allows few sessions on a connection. A new connection gets the signal through.
            Err(e) if e.kind() == ErrorKind::Connect => {
                open_channel(session, ChannelUse::Dedicated, None).await
            }
            begun => begun,
        }
    };
    let begun = tokio::time::timeout(SCRIPT_TIMEOUT, begun).await;
    let OpenChannel { mut channel, mut lease, .. } =
        begun.map_err(|_| failed("the guest is not responding"))??;
    let work = async {
        channel.exec(false, text).await.map_err(|e| failed(&e.to_string()))?;
        let mut code = None;
        while let Some(message) = channel.wait().await {
            match message {
                ChannelMsg::ExitStatus { exit_status } => code = Some(exit_status),
                ChannelMsg::Close => lease.mark_reusable(),
                _ => {}
            }
        }
        match code {
            Some(code) => outcome(ExitStatus::from_code(code).code()),
            None => Err(failed(lease.connection.loss_reason().await)),
        }
    };
    if let Ok(result) = tokio::time::timeout(SCRIPT_TIMEOUT, work).await {
        return result;
    }
    // An open channel would keep its place on the connection.
    let _ = tokio::time::timeout(SCRIPT_CLOSE_TIMEOUT, channel.close()).await;
    Err(failed(&format!("the guest took longer than {SCRIPT_TIMEOUT:?}")))
}

/// Shell text that runs `signal.sh`, for a shell that is already root.
pub(super) fn script_for_agent(mark: &CommandMark, signals: &[Signal]) -> Vec<u8> {
    [&script_arguments(mark, signals)[..], b"\nexec \"$@\""].concat()
}

/// Shell text that sets its arguments to the command line of `signal.sh`.
fn script_arguments(mark: &CommandMark, signals: &[Signal]) -> Vec<u8> {
    let looks = [FIND_TIMEOUT, EXIT_TIMEOUT].map(|wait| (wait.as_millis() / 100).to_string());
    let script = guest::commands::SIGNAL.code();
    let mut words: Vec<&[u8]> = vec![b"sh", b"-c", script.as_bytes(), b"sh", mark.0.as_bytes()];
    words.extend(looks.iter().map(String::as_bytes));
    words.extend(signals.iter().map(|signal| signal.as_str().as_bytes()));
    let mut text = b"exec </dev/null >/dev/null 2>&1; set --".to_vec();
    quote::words(&mut text, words);
    text
}
