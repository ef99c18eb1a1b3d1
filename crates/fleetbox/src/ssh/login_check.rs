//! Makes a command on a kept connection see what it would see after a new login.
//!
//! sshd sets a user's groups, limits and environment once for each connection, so after `usermod -aG` a kept one lacks
//! the new group. The command's own shell therefore first prints the status of the files behind those settings, and
//! waits. If they have changed, the command starts over on a new connection.
//! Commands that still run keep their old login.

use std::time::Duration;

use russh::ChannelMsg;

use super::begin::{OpenChannel, close, uncancelled};
use super::session::{Channel, ChannelUse, Session};
use crate::base::error::Result;
use crate::guest;

/// The check arrives on standard input. In the shell's arguments, its file names would match a user's `pgrep -f`.
pub(super) const PREFIX: &[u8] = b"read -r _check && eval \"$_check\" || exit 255; ";
/// The input that lets a held command run.
pub(super) const RELEASE: &[u8] = b"\n";
const INPUTS_BEGIN: &[u8] = b"\0login\0";
const INPUTS_END: &[u8] = b"\0checked\0";
const OUTPUT_BYTES_MAX: usize = 16 << 20;
const MESSAGES_MAX: usize = 100;
const SILENCE: Duration = Duration::from_mins(1);

/// Starts the shell for `text`, which then waits for [`RELEASE`]. Returns `None` if the login is stale or cannot be
/// checked. Nothing has run then, and the session's next channel gets a new login.
pub(super) async fn hold(
    session: &Session,
    wanted: ChannelUse,
    text: &[u8],
) -> Result<Option<OpenChannel>> {
    let session = session.clone();
    let text = [PREFIX, text].concat();
    uncancelled(async move {
        let (mut channel, lease) = session.open(wanted).await?;
        let mut received = Vec::new();
        let inputs = login_inputs(&mut channel, text, &mut received).await;
        let is_current = session.is_login_current(&lease.connection, inputs);
        let open = OpenChannel { channel, lease, received };
        if !is_current {
            close(open).await;
            return Ok(None);
        }
        Ok(Some(open))
    })
    .await
}

/// Messages that belong to the command go to `received`.
async fn login_inputs(
    channel: &mut Channel,
    text: Vec<u8>,
    received: &mut Vec<ChannelMsg>,
) -> Option<Vec<u8>> {
    channel.exec(true, text).await.ok()?;
    channel
        .data_bytes(guest::commands::LOGIN_CHECK.code().replace('\n', "; ") + "\n")
        .await
        .ok()?;
    let mut output = Vec::new();
    while !output.ends_with(INPUTS_END) {
        match tokio::time::timeout(SILENCE, channel.wait()).await.ok()?? {
            ChannelMsg::Data { data } => output.extend_from_slice(&data),
            ChannelMsg::Failure | ChannelMsg::Eof => return None,
            other => received.push(other),
        }
        if output.len() > OUTPUT_BYTES_MAX || received.len() > MESSAGES_MAX {
            return None;
        }
    }
    // The shell's start-up files may have printed something.
    let begin = memchr::memmem::find(&output, INPUTS_BEGIN)?;
    Some(output.split_off(begin))
}
