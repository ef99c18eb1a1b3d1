//! Sends a command's standard input to its SSH channel. This has a task of its own, because sending waits while the
//! command reads no input, and its output must still be read meanwhile.
//!
//! End-of-file is only sent after all of the input. If reading the input fails, the command sees no end-of-file, so it
//! cannot mistake a truncated input for a complete one.

use std::sync::Arc;

use russh::ChannelWriteHalf;
use russh::client::Msg;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::task::AbortHandle;

/// How many bytes are read from the source at once.
const CHUNK_BYTES: usize = 64 * 1024;

/// The source of a command's standard input.
pub(super) type Input = Box<dyn AsyncRead + Send + Unpin>;

/// A handle to the task that sends standard input. Dropping it stops the task.
pub(super) struct InputSender(AbortHandle);

impl InputSender {
    pub(super) fn start(input: Input, write: Arc<ChannelWriteHalf<Msg>>) -> Self {
        let task = tokio::spawn(async move {
            if let Err(error) = send_all(input, &write).await {
                // The channel is gone. The command's own task reports why.
                log::debug!("standard input: {error}");
            }
        });
        Self(task.abort_handle())
    }
}

impl Drop for InputSender {
    fn drop(&mut self) {
        self.0.abort();
    }
}

async fn send_all(mut input: Input, write: &ChannelWriteHalf<Msg>) -> Result<(), russh::Error> {
    loop {
        let mut chunk = Vec::with_capacity(CHUNK_BYTES);
        if input.read_buf(&mut chunk).await? == 0 {
            return write.eof().await;
        }
        write.data_bytes(chunk).await?;
    }
}
