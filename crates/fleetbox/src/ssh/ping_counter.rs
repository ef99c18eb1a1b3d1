//! Owns how the output of a command that has ended is known to be complete, although a background process may keep its
//! channel open. It must not read the output.

use std::sync::Arc;

use tokio::sync::mpsc;

use super::connection::Connection;
use crate::base::erased::task;

/// The number of consecutive answers without output that shows a finished command's output to be complete. sshd answers
/// after it has read what the command wrote. The first two answers may be older than that, and if the reader has paused,
/// sshd may send two more before it uses the reopened window.
const QUIET_REPLIES: u32 = 6;
/// After how many answers the output ends in any case: a background process may write for ever. What the command itself
/// wrote has arrived after some 60.
const REPLIES_MAX: u32 = 200;

/// The guest's answers to pings after a command has ended, by which the command's task knows that its output is complete.
/// Time would not tell: the guest may stand still.
#[derive(Default)]
pub(super) struct PingCounter {
    receiver: Option<mpsc::Receiver<()>>,
    /// How many came since the last output.
    replies_since_output: u32,
    replies_total: u32,
}

impl PingCounter {
    /// Starts to ping, unless that was done before. The pings stop when this value is dropped or the connection is lost.
    pub(super) fn start(&mut self, connection: &Arc<Connection>) {
        if self.receiver.is_some() {
            return;
        }
        let connection = connection.clone();
        let (sender, receiver) = mpsc::channel(1);
        self.receiver = Some(receiver);
        task::spawn(async move {
            while connection.handle.send_ping().await.is_ok() && sender.send(()).await.is_ok() {}
        });
    }

    /// Notes that there was output.
    pub(super) fn note_output(&mut self) {
        self.replies_since_output = 0;
    }

    /// Waits for the next answer. Safe to cancel.
    pub(super) async fn next_reply(&mut self) {
        let answer = match &mut self.receiver {
            Some(receiver) => receiver.recv().await,
            None => None,
        };
        if answer.is_none() {
            // The command still runs, or the connection is lost, which the channel reports.
            return std::future::pending().await;
        }
        self.replies_since_output += 1;
        self.replies_total += 1;
    }

    pub(super) fn is_output_complete(&self) -> bool {
        self.replies_since_output >= QUIET_REPLIES || self.replies_total >= REPLIES_MAX
    }
}
