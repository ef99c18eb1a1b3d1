//! Reads a guest's evidence for as long as it keeps coming, and keeps what has arrived if it stops.

use std::time::Duration;

use tokio::io::AsyncReadExt;

use crate::base::error::{Error, ErrorKind, Result};
use crate::base::untrusted::console::harmless;
use crate::ssh::channel::answer_within;
use crate::ssh::{ChildOutput, Command};

/// A dead guest must not delay the report, but an emulated one on a busy host may need longer than this for all parts.
const SILENCE_MAX: Duration = Duration::from_secs(30);
const TIME_MAX: Duration = Duration::from_mins(3);
const BYTES_MAX: u64 = 32 * 1024 * 1024;
const ERROR_BYTES_MAX: u64 = 64 * 1024;

/// Appends the command's output to `answer`, which also has the output so far after an error.
pub(super) async fn read(command: &mut Command, answer: &mut Vec<u8>) -> Result<()> {
    command.timeout(TIME_MAX).output_limit_bytes(ERROR_BYTES_MAX);
    let mut child = answer_within(SILENCE_MAX, command.spawn_drained()).await?;
    let stdout = child.stdout.take().expect("standard output is piped by default");
    let ((), output) = tokio::try_join!(read_to_end(stdout, answer), child.wait_with_output())?;
    if output.status.success() {
        return Ok(());
    }
    let message = format!("the command that reads the guest's logs failed: {}", output.status);
    Err(Error::new(ErrorKind::CommandFailed, message).detail(harmless(&output.stderr)))
}

async fn read_to_end(stdout: ChildOutput, answer: &mut Vec<u8>) -> Result<()> {
    let mut stdout = stdout.take(BYTES_MAX);
    while stdout.limit() > 0 {
        // If the connection is lost, the command's own error says why.
        let read = async { Ok(stdout.read_buf(answer).await.unwrap_or(0)) };
        if answer_within(SILENCE_MAX, read).await? == 0 {
            return Ok(());
        }
    }
    let message = format!("the guest's logs are larger than {} MiB", BYTES_MAX >> 20);
    Err(Error::new(ErrorKind::CommandFailed, message))
}
