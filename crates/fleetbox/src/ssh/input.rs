//! Owns the task that sends a command's standard input. It must not signal the end of the input before all of it was
//! sent.

use std::sync::Arc;

use russh::ChannelWriteHalf;
use russh::client::Msg;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::task::AbortHandle;

/// How many bytes are read from the source at once.
const CHUNK_BYTES: usize = 64 * 1024;

/// The source of standard input, which ends with it.
pub(super) type Input = Box<dyn AsyncRead + Send + Unpin>;

/// The task that sends standard input. It is stopped when this is dropped.
pub(super) struct InputSender(AbortHandle);

impl InputSender {
    pub(super) fn start(input: Input, write: Arc<ChannelWriteHalf<Msg>>) -> Self {
        let task = tokio::spawn(async move {
            if let Err(error) = feed(input, &write).await {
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

async fn feed(mut input: Input, write: &ChannelWriteHalf<Msg>) -> Result<(), russh::Error> {
    loop {
        let mut chunk = Vec::with_capacity(CHUNK_BYTES);
        if input.read_buf(&mut chunk).await? == 0 {
            return write.eof().await;
        }
        write.data_bytes(chunk).await?;
    }
}
