//! Decides when all output of an exited command has arrived, even though its SSH channel is still open.
//!
//! Normally sshd closes the channel after the last output. But a command such as `server &` leaves a background process
//! that inherits the pipes, so the channel stays open. Waiting for a fixed time would lose output if the guest stalls.
//! Instead, we ping sshd repeatedly once the exit status has arrived. Each reply proves that sshd has run, so several
//! replies in a row without any output between them mean that the pipes are empty.

use std::sync::Arc;

use tokio::sync::mpsc;

use super::connection::Connection;
use crate::base::erased::task;

/// How many consecutive replies without output show that the output is complete.
///
/// sshd replies after it has read what the command wrote, but the first two replies may predate that. If the output's
/// reader has paused, sshd may send two more before it uses the reopened window.
const QUIET_REPLIES: u32 = 6;
/// After this many replies the output counts as complete in any case, because a background process may write forever.
/// The command's own output has arrived after about 60.
const REPLIES_MAX: u32 = 200;

/// Pings sshd and counts its replies. The command's task reads the output, and reports it with `note_output`.
#[derive(Default)]
pub(super) struct PingCounter {
    /// Gets one message for each reply. `None` until the pings start.
    replies: Option<mpsc::Receiver<()>>,
    replies_since_output: u32,
    replies_total: u32,
}

impl PingCounter {
    /// Starts the pings, unless they are running. They stop when this value is dropped or the connection is lost.
    pub(super) fn start(&mut self, connection: &Arc<Connection>) {
        if self.replies.is_some() {
            return;
        }
        let connection = connection.clone();
        let (sender, receiver) = mpsc::channel(1);
        self.replies = Some(receiver);
        // The command's task drops `next_reply` whenever output arrives. A separate task keeps the ping in flight.
        task::spawn(async move {
            while connection.handle.send_ping().await.is_ok() {
                if sender.send(()).await.is_err() {
                    break;
                }
            }
        });
    }

    pub(super) fn note_output(&mut self) {
        self.replies_since_output = 0;
    }

    /// Waits for the next reply and counts it. This is cancel safe.
    pub(super) async fn next_reply(&mut self) {
        let reply = match &mut self.replies {
            Some(replies) => replies.recv().await,
            None => None,
        };
        if reply.is_none() {
            // Either the command is still running, or the connection is lost, which the channel reports.
            return std::future::pending().await;
        }
        self.replies_since_output += 1;
        self.replies_total += 1;
    }

    pub(super) fn is_output_complete(&self) -> bool {
        self.replies_since_output >= QUIET_REPLIES || self.replies_total >= REPLIES_MAX
    }
}
