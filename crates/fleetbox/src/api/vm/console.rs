//! Owns [`Console`], a conversation with a guest's serial console. It reads the console's file, so a reader that stalls
//! holds up neither the guest nor other readers. It must not print what the guest writes.

use std::time::{Duration, Instant};

use regex_lite::Regex;

use super::{State, Vm};
use crate::base::backoff::Backoff;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::untrusted::console::uncoloured;
use crate::control::message::MemberAction;
use crate::engine::now;
use crate::model::request::LogKind;

/// How long a console is read for an expected text, unless the caller sets a limit.
const DEFAULT_EXPECT_TIMEOUT: Duration = Duration::from_mins(2);
/// The pauses between looks at a console that is read. A person who types notices longer ones.
const POLL_BACKOFF: Backoff = Backoff::from_millis(2, 30);
/// How often the reader of a silent console asks whether the VM still runs.
const STATE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The most bytes that are read or sent at once.
const CHUNK_BYTES: usize = 16 << 10;
/// The most bytes that are kept while a text is expected.
const PENDING_BYTES_MAX: usize = 64 << 10;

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
    offset: u64,
    /// What was read from the file, and has not been returned yet.
    pending: Vec<u8>,
    timeout: Duration,
}

impl Vm {
    /// Opens the guest's serial console. It receives all output from now until the VM stops.
    pub fn console(&self) -> Console {
        // An engine that does not answer fails the first read, too.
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
        self.vm.able("write to a console", |can| can.console)?;
        let mut chunks = bytes.as_ref().chunks(CHUNK_BYTES);
        // Without any bytes the holder still tells whether the VM runs.
        for chunk in [chunks.next().unwrap_or_default()].into_iter().chain(chunks) {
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
            Error::refused(
                format!("cannot use the pattern {pattern:?}"),
                "use a valid regular expression",
            )
            .source(e)
        })?;
        let (kind, why) =
            match tokio::time::timeout(self.timeout, self.read_until_match(&regex)).await {
                Ok(found) => match found? {
                    Some(text) => return Ok(text),
                    None => (ErrorKind::NotRunning, "before the VM stopped".to_owned()),
                },
                Err(_) => (
                    ErrorKind::TimedOut,
                    format!("within {}", humantime::format_duration(self.timeout)),
                ),
            };
        let error = Error::new(kind, format!("the console did not show {pattern:?} {why}"))
            .detail(self.vm.console_tail().await)
            .hint("open the console before the guest writes the text, or use `since_start`");
        Err(self.vm.mine(error))
    }

    async fn read_until_match(&mut self, regex: &Regex) -> Result<Option<String>> {
        loop {
            let mut text = uncoloured(&String::from_utf8_lossy(&self.pending)).into_owned();
            if let Some(end) = regex.find(&text).map(|found| found.end()) {
                self.pending = text.split_off(end).into_bytes();
                return Ok(Some(text));
            }
            self.pending
                .drain(..self.pending.len().saturating_sub(PENDING_BYTES_MAX - CHUNK_BYTES));
            // A guest that writes without a pause must not keep the time limit from being seen.
            tokio::task::yield_now().await;
            if !self.fill_pending().await? {
                return Ok(None);
            }
        }
    }

    /// Waits until more bytes are pending. Returns false if the VM has ended and all were read.
    async fn fill_pending(&mut self) -> Result<bool> {
        let (mut backoff, mut asked, mut runs) = (POLL_BACKOFF, Instant::now(), true);
        loop {
            let bytes = self.vm.log(LogKind::Console, &mut self.offset, CHUNK_BYTES as u64).await?;
            if !bytes.is_empty() || !runs {
                self.pending.extend_from_slice(&bytes);
                return Ok(!bytes.is_empty());
            }
            if asked.elapsed() > STATE_CHECK_INTERVAL {
                (runs, asked) = (self.vm.state().await? != State::Stopped, Instant::now());
            }
            backoff.pause().await;
        }
    }
}

/// The console's next bytes, for `fleetbox logs --follow`. What the host no longer keeps is skipped.
pub async fn console_from(vm: &Vm, offset: &mut u64) -> Result<Vec<u8>> {
    let kept = vm.log_length(LogKind::Console).await?.saturating_sub(super::CONSOLE_BYTES_MAX);
    *offset = kept.max(*offset);
    vm.log(LogKind::Console, offset, u64::MAX).await
}
