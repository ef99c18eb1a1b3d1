//! Reads and writes a guest's serial console, either as a whole log or interactively through [`Console`].
//!
//! Input goes through the holder, the process that runs the VM. Output is read by polling the console's log file, and
//! each reader keeps its own offset. A reader that stalls therefore holds up neither the guest nor other readers. The
//! output is untrusted, and nothing here prints it.

use std::time::{Duration, Instant};

use regex_lite::Regex;

use super::{State, Vm};
use crate::base::backoff::Backoff;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::untrusted::console::uncoloured;
use crate::control::message::MemberAction;
use crate::engine::now;
use crate::model::request::LogKind;

const DEFAULT_EXPECT_TIMEOUT: Duration = Duration::from_mins(2);
/// The pauses between reads of a silent console. A person who types would notice longer ones.
const POLL_BACKOFF: Backoff = Backoff::from_millis(2, 30);
/// How often the reader of a silent console checks that the VM is still running.
const STATE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The size limit of one read or write.
const CHUNK_BYTES: usize = 16 << 10;
/// How much unmatched output [`Console::expect`] keeps.
const PENDING_BYTES_MAX: usize = 64 << 10;
/// The size limit of [`Vm::console_log`]. The holder deallocates the beginning of a larger log.
const CONSOLE_BYTES_MAX: u64 = 64 * 1024 * 1024;

/// A VM's serial console, returned by [`Vm::console`].
///
/// The console does not depend on SSH, so it works in a boot loader, in an emergency shell, and while the network is
/// down. You can open it any number of times, and each reader sees all output.
///
/// ```no_run
/// # async fn example() -> fleetbox::Result<()> {
/// let vm = fleetbox::Vm::builder("web").console_login("secret").start().await?;
/// let mut console = vm.console();
/// console.write("\n").await?;
/// console.expect("login: ").await?;
/// console.write("fleetbox\n").await?;
/// console.expect("Password: ").await?;
/// console.write("secret\n").await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
#[must_use]
pub struct Console {
    vm: Vm,
    /// The position of the next read in the log file.
    offset: u64,
    /// Output that has been read from the file, but not yet returned.
    pending: Vec<u8>,
    timeout: Duration,
}

impl Vm {
    /// Returns the serial console output since the VM last started, up to the last 64 MiB. If the guest wrote more than
    /// that, all but the last 16 MiB may read as zeros. The output may contain control characters, so pass it through
    /// [`crate::harmless`] before displaying it.
    ///
    /// # Errors
    /// [`ErrorKind::Io`] if the log cannot be read. A VM that has never run returns an empty log.
    pub async fn console_log(&self) -> Result<Vec<u8>> {
        self.read_log_tail(LogKind::Console, CONSOLE_BYTES_MAX).await
    }

    /// Returns the path of the file behind [`Vm::console_log`], for programs that want to follow it. Once the file
    /// exceeds 64 MiB, its oldest part is deallocated and reads as zeros. The path is empty for a VM on a remote host
    /// ([`Host::connect`](crate::Host::connect)).
    #[must_use]
    pub fn console_path(&self) -> std::path::PathBuf {
        self.engine().console_path(&self.id()).unwrap_or_default()
    }

    /// Opens the guest's serial console. It receives all output from now until the VM stops.
    pub fn console(&self) -> Console {
        // The error can be ignored here: if the engine does not respond, the first read fails too.
        let offset = now(self.log_length(LogKind::Console)).unwrap_or(0);
        Console { vm: self.clone(), offset, pending: Vec::new(), timeout: DEFAULT_EXPECT_TIMEOUT }
    }
}

impl Console {
    /// Rewinds to the beginning of the output from the VM's most recent start.
    pub fn since_start(self) -> Self {
        Self { offset: 0, pending: Vec::new(), ..self }
    }

    /// Sets how long each [`Console::expect`] waits. Default: two minutes.
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Sends bytes as if they were typed. The guest may discard input that arrives before its prompt.
    ///
    /// # Errors
    /// - [`ErrorKind::Unsupported`] if the backend lacks [`Capability::Console`](crate::Capability).
    /// - [`ErrorKind::NotRunning`] if the VM is not running.
    /// - [`ErrorKind::TimedOut`] if the guest has not read earlier input for a long time.
    pub async fn write(&self, bytes: impl AsRef<[u8]>) -> Result<()> {
        self.vm.require_capability("write to a console", |can| can.console)?;
        let bytes = bytes.as_ref();
        if bytes.is_empty() {
            // Send a request anyway, so that the call still fails if the VM is not running.
            return self.vm.act(MemberAction::TypeIn { bytes: Vec::new() }).await;
        }
        for chunk in bytes.chunks(CHUNK_BYTES) {
            self.vm.act(MemberAction::TypeIn { bytes: chunk.to_vec() }).await?;
        }
        Ok(())
    }

    /// Waits for more output. An empty result means that the VM has stopped. The output may contain control characters,
    /// so pass it through [`crate::harmless`] before displaying it. No data is lost if the future is dropped.
    ///
    /// # Errors
    /// [`ErrorKind::Io`] if the console cannot be read.
    pub async fn read(&mut self) -> Result<Vec<u8>> {
        if self.pending.is_empty() {
            self.fill_pending().await?;
        }
        Ok(std::mem::take(&mut self.pending))
    }

    /// Reads until the output matches a regular expression, and returns the text up to the end of the match. The next
    /// call continues from there.
    ///
    /// The result is limited to the last 64 KiB and has colour codes removed. Lines end with `\r\n`.
    ///
    /// # Errors
    /// - [`ErrorKind::InvalidSpec`] if the pattern is invalid.
    /// - [`ErrorKind::TimedOut`] or [`ErrorKind::NotRunning`] if the timeout expires or the VM stops first. Both
    ///   include the last console lines.
    pub async fn expect(&mut self, pattern: &str) -> Result<String> {
        let regex = Regex::new(pattern).map_err(|e| {
            let message = format!("cannot use the pattern {pattern:?}");
            Error::refused(message, "use a valid regular expression").source(e)
        })?;

        let outcome = tokio::time::timeout(self.timeout, self.read_until_match(&regex)).await;
        let problem = format!("the console did not show {pattern:?}");
        let error = match outcome {
            Ok(Ok(Some(text))) => return Ok(text),
            Ok(Err(e)) => return Err(e),
            Ok(Ok(None)) => {
                Error::new(ErrorKind::NotRunning, format!("{problem} before the VM stopped"))
            }
            Err(_) => {
                let timeout = humantime::format_duration(self.timeout);
                Error::new(ErrorKind::TimedOut, format!("{problem} within {timeout}"))
            }
        };
        let error = error
            .detail(self.vm.console_tail().await)
            .hint("open the console before the guest writes the text, or use `since_start`");
        Err(self.vm.label_error(error))
    }

    /// Returns the output up to the end of the first match, or `None` if the VM stops first.
    async fn read_until_match(&mut self, regex: &Regex) -> Result<Option<String>> {
        loop {
            // A match or a colour code can span two reads, so all pending output is searched each time.
            let mut text = uncoloured(&String::from_utf8_lossy(&self.pending)).into_owned();
            let match_end = regex.find(&text).map(|found| found.end());
            if let Some(end) = match_end {
                self.pending = text.split_off(end).into_bytes();
                return Ok(Some(text));
            }

            // Drop the oldest output, so that the next chunk fits within the limit.
            let excess_bytes = self.pending.len().saturating_sub(PENDING_BYTES_MAX - CHUNK_BYTES);
            self.pending.drain(..excess_bytes);

            // A timeout can only fire while this future is suspended. If the guest writes without a pause, no read ever
            // has to wait, so yield explicitly.
            tokio::task::yield_now().await;
            if !self.fill_pending().await? {
                return Ok(None);
            }
        }
    }

    /// Waits for more output, and appends it to `pending`. Returns false if the VM has stopped and all its output has
    /// been read.
    async fn fill_pending(&mut self) -> Result<bool> {
        let mut backoff = POLL_BACKOFF;
        let mut last_state_check = Instant::now();
        let mut has_stopped = false;
        loop {
            let bytes = self.vm.log(LogKind::Console, &mut self.offset, CHUNK_BYTES as u64).await?;
            if !bytes.is_empty() {
                self.pending.extend_from_slice(&bytes);
                return Ok(true);
            }
            // This is only checked after another read, because the guest may have written just before it stopped.
            if has_stopped {
                return Ok(false);
            }

            // The log file does not show that the VM has stopped. That takes a separate request, which is not made at
            // every poll.
            if last_state_check.elapsed() > STATE_CHECK_INTERVAL {
                has_stopped = self.vm.state().await? == State::Stopped;
                last_state_check = Instant::now();
            }
            backoff.pause().await;
        }
    }
}

/// Returns what [`Vm::console_log`] does, and sets `end` to the offset from which [`console_from`] continues. That
/// offset exceeds the length of the result if the beginning of a large log was skipped.
pub async fn console_so_far(vm: &Vm, end: &mut u64) -> Result<Vec<u8>> {
    let tail = vm.read_log_end(LogKind::Console, CONSOLE_BYTES_MAX).await?;
    *end = tail.end;
    Ok(tail.bytes)
}

/// Reads the console from `offset` and advances the offset, for `fleetbox logs --follow`. It skips the beginning of a
/// large log, which the holder has deallocated.
pub async fn console_from(vm: &Vm, offset: &mut u64) -> Result<Vec<u8>> {
    let oldest_kept = vm.log_length(LogKind::Console).await?.saturating_sub(CONSOLE_BYTES_MAX);
    *offset = oldest_kept.max(*offset);
    vm.log(LogKind::Console, offset, u64::MAX).await
}
