//! Reads the output of the command that collects a guest's logs after a failed test.
//!
//! That guest may be dead, may hang halfway, or may print without end. So the output is limited in size, in total time
//! and in the length of a pause, and whatever has arrived is kept if the command does not finish.

use std::time::Duration;

use tokio::io::AsyncReadExt;

use crate::base::error::{Error, ErrorKind, Result};
use crate::base::untrusted::console::harmless;
use crate::ssh::channel::answer_within;
use crate::ssh::{ChildOutput, Command};

/// The longest pause in the output. A dead guest must not delay the report, but the whole command gets more time,
/// because an emulated guest on a busy host may need it.
const SILENCE_MAX: Duration = Duration::from_secs(30);
const TIME_MAX: Duration = Duration::from_mins(3);
/// The limits for standard output and for standard error.
const BYTES_MAX: u64 = 32 * 1024 * 1024;
const ERROR_BYTES_MAX: u64 = 64 * 1024;

/// Runs the command and appends its standard output to `answer`. After an error, `answer` contains the output so far.
pub(super) async fn read(command: &mut Command, answer: &mut Vec<u8>) -> Result<()> {
    command.timeout(TIME_MAX).output_limit_bytes(ERROR_BYTES_MAX);
    // `answer_within` is a timeout. `spawn_drained` saves a login by using a shared connection, on the condition that
    // the output is read without pause.
    let mut child = answer_within(SILENCE_MAX, command.spawn_drained()).await?;

    // Standard output is read here, so that a failure does not discard it. `wait_with_output` then only collects
    // standard error. The two run together, because the command cannot finish while its output is unread.
    let stdout = child.stdout.take().expect("standard output is piped by default");
    let ((), output) = tokio::try_join!(read_to_end(stdout, answer), child.wait_with_output())?;
    if output.status.success() {
        return Ok(());
    }
    let message = format!("the command that reads the guest's logs failed: {}", output.status);
    // `harmless` escapes control characters, with which the guest could otherwise control the user's terminal.
    Err(Error::new(ErrorKind::CommandFailed, message).detail(harmless(&output.stderr)))
}

async fn read_to_end(stdout: ChildOutput, answer: &mut Vec<u8>) -> Result<()> {
    let mut stdout = stdout.take(BYTES_MAX);
    while stdout.limit() > 0 {
        // A read error counts as the end of the output. If the connection is lost, waiting for the command reports why.
        let read = async { Ok(stdout.read_buf(answer).await.unwrap_or(0)) };
        let bytes_read = answer_within(SILENCE_MAX, read).await?;
        if bytes_read == 0 {
            return Ok(());
        }
    }
    let message = format!("the guest's logs are larger than {} MiB", BYTES_MAX >> 20);
    Err(Error::new(ErrorKind::CommandFailed, message))
}
