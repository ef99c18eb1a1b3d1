//! Makes a command on a keeper's long-lived connection see the same settings as after a new login. A *keeper* is a
//! background process that keeps an SSH connection open between CLI commands.
//!
//! sshd sets a user's groups, limits and environment once per connection, so after `usermod -aG` an old connection
//! lacks the new group. The command's own shell therefore first runs `guest/commands/login_check.sh`, which prints the
//! status of the files behind those settings and then waits for a line of input. Until then the command is *held*.
//!
//! If the files are the same as at the previous check, the command is released. Otherwise the login is *stale*, and the
//! command starts over on a new connection. Commands that are already running keep their old login.
//!
//! A guest process that watched those files would be faster, but tests would see it and snapshots would contain it.

use std::pin::pin;
use std::time::Duration;

use russh::ChannelMsg;
use tokio::io::AsyncWriteExt;

use super::open_channel::{OpenChannel, close, open_in_task};
use super::session::{Channel, ChannelUse, Session};
use crate::base::error::Result;
use crate::guest;

/// Shell text that reads the check from standard input and runs it. If the check were part of the shell's arguments,
/// its file names would match a user's `pgrep -f`.
pub(super) const PREFIX: &[u8] = b"read -r _check && eval \"$_check\" || exit 255; ";
/// The input that lets a held command run.
const RELEASE: &[u8] = b"\n";
/// The check prints the file status between these two delimiters.
const STATUS_BEGIN: &[u8] = b"\0login\0";
const STATUS_END: &[u8] = b"\0checked\0";
/// Limits on what the guest may send before the check is complete.
const OUTPUT_BYTES_MAX: usize = 16 << 20;
const MESSAGES_MAX: usize = 100;
const SILENCE_TIMEOUT: Duration = Duration::from_mins(1);

/// Starts the shell for `text`, which then waits for [`release`]. Returns `None` if the login is stale or cannot be
/// checked. Nothing has run then, and the session's next channel gets a new login.
pub(super) async fn start_held(
    session: &Session,
    wanted: ChannelUse,
    text: &[u8],
) -> Result<Option<OpenChannel>> {
    let session = session.clone();
    let text = [PREFIX, text].concat();
    // A task of its own closes the channel even if the caller is cancelled during the check.
    open_in_task(async move {
        let (mut channel, lease) = session.open(wanted).await?;
        let mut received = Vec::new();
        let file_status = run_check(&mut channel, text, &mut received).await;
        let is_current = session.is_login_current(&lease.connection, file_status);
        let open = OpenChannel { channel, lease, received };
        if !is_current {
            close(open).await;
            return Ok(None);
        }
        Ok(Some(open))
    })
    .await
}

/// Lets a held command run. Returns false if the connection is lost or takes no input.
pub(super) async fn release(channel: &Channel) -> bool {
    matches!(tokio::time::timeout(SILENCE_TIMEOUT, channel.data_bytes(RELEASE)).await, Ok(Ok(())))
}

/// Starts `text`, sends it the check, and returns the file status, or `None` if the check fails. Channel messages that
/// belong to the command itself are saved in `received`.
pub(super) async fn run_check(
    channel: &mut Channel,
    text: Vec<u8>,
    received: &mut Vec<ChannelMsg>,
) -> Option<Vec<u8>> {
    channel.exec(true, text).await.ok()?;
    // `PREFIX` reads only one line.
    let check = guest::commands::LOGIN_CHECK.code().replace('\n', "; ") + "\n";
    let mut input = pin!(channel.make_writer());

    // Write and read at the same time. sshd only opens the channel's window once the shell runs, and russh keeps
    // waiting for the window even after the connection has ended. Only the reader notices that end.
    tokio::select! {
        Err(_) = input.write_all(check.as_bytes()) => None,
        file_status = read_file_status(channel, received) => file_status,
    }
}

async fn read_file_status(
    channel: &mut Channel,
    received: &mut Vec<ChannelMsg>,
) -> Option<Vec<u8>> {
    let mut output = Vec::new();
    while !output.ends_with(STATUS_END) {
        let Ok(Some(message)) = tokio::time::timeout(SILENCE_TIMEOUT, channel.wait()).await else {
            return None;
        };
        match message {
            ChannelMsg::Data { data } => output.extend_from_slice(&data),
            ChannelMsg::Failure | ChannelMsg::Eof => return None,
            other => received.push(other),
        }
        if output.len() > OUTPUT_BYTES_MAX || received.len() > MESSAGES_MAX {
            return None;
        }
    }
    // Skip whatever the shell's startup files have printed.
    let begin = memchr::memmem::find(&output, STATUS_BEGIN)?;
    Some(output.split_off(begin))
}
