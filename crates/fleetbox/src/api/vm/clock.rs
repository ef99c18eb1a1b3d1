//! Changes a guest's wall clock: deliberate jumps, and the correction after a pause. `guest/faults/clock.py` sets it.
//!
//! The guest's clock may stop while the VM is paused, depending on the backend. Setting it to the host's time
//! afterwards would undo any earlier jump. So the guest saves its *offset* from the host's clock before a pause (the
//! script calls it the lead), and restores that offset after it.
//!
//! A single Python process both reads and sets the clock, because a busy guest would lose seconds between two commands.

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
            return Err(self.label_error(Error::refused(
                format!("a clock cannot jump by {by_ms} ms"),
                "use at most a hundred years",
            )));
        }
        self.require_capability("change a guest's clock", |can| can.clock)?;
        // The program first runs `BEFORE_JUMP`, which stops the time services and update timers. It reads the jump in
        // seconds, so the input has the exponent `e-3`.
        self.python(&CLOCK)
            .prefer_agent()
            .args(["jump", &BEFORE_JUMP.code()])
            .stdin_bytes(format!("{by_ms}e-3\n"))
            .run()
            .await?;
        self.record_clock_jump(by_ms).await
    }

    /// Records a jump on the cluster's timeline.
    pub(crate) async fn record_clock_jump(&self, by_ms: i64) -> Result<()> {
        self.act(MemberAction::NoteClockJump { by_ms }).await
    }

    /// Before a pause, makes the guest save its clock's offset for [`Vm::restore_clock_offset`].
    pub(super) async fn save_clock_offset(&self) {
        self.run_with_host_time("note-lead").await;
    }

    /// After a pause, sets the guest's clock to the host's time plus the saved offset.
    pub(super) async fn restore_clock_offset(&self) {
        self.run_with_host_time("restore-lead").await;
    }

    /// Runs a subcommand of `clock.py` that needs the host's time. A failure is only logged, because it must be
    /// possible to pause and resume a guest that does not respond.
    async fn run_with_host_time(&self, subcommand: &str) {
        if !self.has_capability(|can| can.clock) {
            return;
        }

        let run = async {
            let mut command = self.python(&CLOCK);
            command.prefer_agent().arg(subcommand).stdin(Stdio::Piped).stdout(Stdio::Piped);
            let mut child = command.spawn().await?;
            let no_pipes = || Error::new(ErrorKind::Internal, "the command has no pipes");
            let mut stdin = child.stdin.take().ok_or_else(no_pipes)?;
            let mut stdout = child.stdout.take().ok_or_else(no_pipes)?;

            // A time passed as an argument would be stale by the time Python has started. So the program prints a
            // newline when it is ready, and only then gets the time. If it has exited instead, the read or the write
            // fails. Both errors are ignored, because the exit status reports the failure.
            if stdout.read_u8().await.is_ok() {
                let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
                let line = format!("{}\n", now.as_secs_f64());
                let _ = stdin.write_all(line.as_bytes()).await;
            }
            drop(stdin);
            child.wait().await
        };

        match tokio::time::timeout(timeouts::CLOCK_ANSWER, run).await {
            Ok(Ok(status)) if status.success() => {}
            Ok(Ok(status)) => log::warn!("the clock of {} may be off: {status}", self.name()),
            Ok(Err(e)) => log::warn!("the clock of {} may be off: {}", self.name(), e.report()),
            Err(_) => log::warn!("the clock of {} may be off: timed out", self.name()),
        }
    }
}
