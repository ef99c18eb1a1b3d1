//! Opens the SSH channel for a command, with a terminal if it needs one, and closes channels that are no longer needed.
//!
//! sshd allows only a few open channels on a connection, so none may be leaked, even if the caller is cancelled.
//! Opening a channel does not run anything in the guest yet.

use std::time::Duration;

use russh::client::Msg;
use russh::{ChannelMsg, ChannelWriteHalf};
use tokio::sync::oneshot;

use super::command::Terminal;
use super::session::{Channel, ChannelUse, Lease, Session};
use crate::base::erased::task;
use crate::base::error::{Error, ErrorKind, Result};

/// How long the guest may take to confirm that an unused channel is closed.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct OpenChannel {
    pub channel: Channel,
    /// The channel's slot on its connection, which is freed when this is dropped.
    pub lease: Lease,
    /// Messages for the command that were already taken from the channel.
    pub received: Vec<ChannelMsg>,
}

/// Opens a channel. This is cancel safe.
pub(super) async fn open_channel(
    session: &Session,
    wanted: ChannelUse,
    terminal: Option<Terminal>,
) -> Result<OpenChannel> {
    let session = session.clone();
    open_in_task(async move { open_with_terminal(&session, wanted, terminal).await }).await
}

/// Runs `opening` to its end in a task of its own, because russh cannot cancel a request to open a channel.
///
/// `T` is an [`OpenChannel`], or an `Option` of one.
pub(super) async fn open_in_task<T: Into<Option<OpenChannel>> + Send + 'static>(
    opening: impl Future<Output = Result<T>> + Send + 'static,
) -> Result<T> {
    let (sender, receiver) = oneshot::channel();
    task::spawn(async move {
        // If the caller was cancelled, `send` gives the result back. The channel must then be closed here, or it would
        // occupy a slot in sshd for as long as the connection lives.
        if let Err(Ok(unclaimed)) = sender.send(opening.await)
            && let Some(channel) = unclaimed.into()
        {
            close(channel).await;
        }
    });
    let task_died = |e| Err(Error::new(ErrorKind::Internal, "the connecting task died").source(e));
    receiver.await.unwrap_or_else(task_died)
}

pub(super) async fn close(OpenChannel { channel, mut lease, .. }: OpenChannel) {
    let (read, write) = channel.split();
    // Otherwise russh would buffer output that nobody reads.
    drop(read);
    close_and_confirm(&write, &mut lease, CLOSE_TIMEOUT).await;
}

/// Closes a channel, and waits until sshd has seen that. Only then is the lease marked as reusable. Without that mark,
/// a connection that the command had to itself is shut down instead of returning to the pool.
///
/// russh forgets a channel as soon as this side closes it, so sshd's confirmation never reaches us. We send a ping
/// instead: sshd handles messages in order, so its reply comes after the confirmation.
pub(super) async fn close_and_confirm(
    write: &ChannelWriteHalf<Msg>,
    lease: &mut Lease,
    limit: Duration,
) {
    let confirmed = async {
        write.close().await?;
        lease.connection.handle.send_ping().await
    };
    // An error means that the connection is gone, and the channel with it.
    if let Ok(Ok(())) = tokio::time::timeout(limit, confirmed).await {
        lease.mark_reusable();
    }
}

async fn open_with_terminal(
    session: &Session,
    wanted: ChannelUse,
    terminal: Option<Terminal>,
) -> Result<OpenChannel> {
    let (mut channel, lease) = session.open(wanted).await?;
    if let Some(Terminal { term, columns, rows }) = terminal {
        // If this fails, the loop below sees the end of the channel.
        let _ = channel.request_pty(true, &term, columns, rows, 0, 0, &[]).await;
        loop {
            match channel.wait().await {
                Some(ChannelMsg::Success) | None => break,
                Some(ChannelMsg::Failure) => {
                    // An open channel would occupy a slot. An error means that the connection is gone.
                    let _ = channel.close().await;
                    // Running the command without a terminal would not be what the caller asked for.
                    let text = "the guest refused to allocate a terminal for the command";
                    return Err(Error::new(ErrorKind::Connect, text).vm(session.vm()));
                }
                Some(_) => {}
            }
        }
    }
    Ok(OpenChannel { channel, lease, received: Vec::new() })
}
