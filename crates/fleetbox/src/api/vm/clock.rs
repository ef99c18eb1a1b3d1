//! Owns the guest's wall clock: jumps, and setting it right after the VM has stood still. It must not know how a
//! backend pauses a VM.

use std::time::{SystemTime, UNIX_EPOCH};

use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::Vm;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::timeouts;
use crate::control::message::MemberAction;
use crate::guest::faults::{BEFORE_JUMP, CLOCK};
use crate::ssh::Stdio;

/// The largest jump: a hundred years.
pub(crate) const JUMP_MS_MAX: u64 = 100 * 366 * 24 * 3600 * 1000;

impl Vm {
    /// Steps the guest's wall clock by `by_ms` milliseconds, as a bad time correction would. Negative values move it
    /// backwards. Monotonic clocks are not affected.
    ///
    /// The time services that `timedatectl set-ntp` manages are disabled first, so that they cannot undo the jump.
    /// Other services may still correct the clock if they can reach a time server. The distribution's
    /// package update timers are stopped until the next boot, because a jump would trigger them during the test.
    ///
    /// The clock is set by Python running as root in the guest, so the jump is only accurate to a few milliseconds. It
    /// lasts until the next jump, or until the next boot resets the clock to the host's time.
    ///
    /// # Errors
    /// - [`ErrorKind::InvalidSpec`] if the jump is larger than a hundred years (checked up front).
    /// - [`ErrorKind::Unsupported`] if the backend lacks [`Capabilities::clock`](crate::Capabilities) (checked up
    ///   front).
    /// - [`ErrorKind::CommandFailed`] if the guest refuses the new time, or cannot stop its time service.
    ///
    /// ```no_run
    /// # async fn example(vm: fleetbox::Vm) -> fleetbox::Result<()> {
    /// vm.clock_jump(-3_600_000).await?; // an hour back
    /// # Ok(())
    /// # }
    /// ```
    pub async fn clock_jump(&self, by_ms: i64) -> Result<()> {
        if by_ms.unsigned_abs() > JUMP_MS_MAX {
            return Err(self.mine(Error::refused(
                format!("a clock cannot jump by {by_ms} ms"),
                "use at most a hundred years",
            )));
        }
        self.able("change a guest's clock", |can| can.clock)?;
        self.python(&CLOCK)
            .prefer_agent()
            .args(["jump", &BEFORE_JUMP.code()])
            .stdin_bytes(format!("{by_ms}e-3\n"))
            .run()
            .await?;
        self.note_jump(by_ms).await
    }

    /// Puts a jump on the timeline.
    pub(crate) async fn note_jump(&self, by_ms: i64) -> Result<()> {
        self.act(MemberAction::NoteClockJump { by_ms }).await
    }

    /// Prepares the guest for [`Vm::restore_clock_offset`], before the VM stands still.
    pub(super) async fn save_clock_offset(&self) {
        self.run_with_host_time("note-lead").await;
    }

    /// Moves the guest's clock forward by the time for which the VM stood still, if the clock stood still, too.
    /// Jumps that the clock had made before stay.
    pub(super) async fn restore_clock_offset(&self) {
        self.run_with_host_time("restore-lead").await;
    }

    /// Runs `clock.py` and tells it the host's time. A guest that does not answer may
    /// still be paused and resumed, so a failure is only logged.
    async fn run_with_host_time(&self, verb: &str) {
        if !self.is_able(|can| can.clock) {
            return;
        }
        let told = async {
            let mut command = self.python(&CLOCK);
            command.prefer_agent().arg(verb).stdin(Stdio::Piped).stdout(Stdio::Piped);
            let mut child = command.spawn().await?;
            let (stdin, stdout) = (child.stdin.take(), child.stdout.take());
            let (Some(mut stdin), Some(mut stdout)) = (stdin, stdout) else {
                return Err(Error::new(ErrorKind::Internal, "the command has no pipes"));
            };
            // If the program ends without a word, its status says why.
            if stdout.read_u8().await.is_ok() {
                let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
                let line = format!("{}\n", now.as_secs_f64());
                // A program that is gone by now has a status, too.
                let _ = stdin.write_all(line.as_bytes()).await;
            }
            drop(stdin);
            child.wait().await
        };
        match tokio::time::timeout(timeouts::CLOCK_ANSWER, told).await {
            Ok(Ok(status)) if status.success() => {}
            Ok(Ok(status)) => log::warn!("the clock of {} may be off: {status}", self.name()),
            Ok(Err(e)) => log::warn!("the clock of {} may be off: {}", self.name(), e.report()),
            Err(_) => log::warn!("the clock of {} may be off: timed out", self.name()),
        }
    }
}
