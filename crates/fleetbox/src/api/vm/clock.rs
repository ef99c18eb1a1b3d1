//! Owns the guest's wall clock: jumps, and setting it right after the machine has stood still. It must not know how a
//! backend pauses a machine.

use std::sync::LazyLock;
use std::time::{SystemTime, UNIX_EPOCH};

use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::Vm;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::timeouts;
use crate::control::message::MemberAction;
use crate::model::upkeep::PACKAGE_TIMERS;
use crate::ssh::{PYTHON, Stdio};

/// The largest jump: a hundred years.
pub(crate) const JUMP_MS_MAX: u64 = 100 * 366 * 24 * 3600 * 1000;

/// Shell commands that stop what would undo a jump, or be fired by it.
pub(crate) static BEFORE_JUMP: LazyLock<String> = LazyLock::new(|| {
    format!("timedatectl set-ntp false 2>/dev/null; systemctl stop {PACKAGE_TIMERS} 2>/dev/null; ")
});

/// Writes down how far the guest's clock is ahead of the host's. Like [`SET_RIGHT`], this program first reports that it
/// runs, and then reads the host's time, so that its own start takes no part in the result.
const NOTE_LEAD: &str = "import sys, time
print(flush=True)
now = float(sys.stdin.readline())
with open('/run/fleetbox-clock', 'w') as file:
    file.write(repr(time.time() - now))";
/// Sets the clock as far ahead of the host's as it was then.
const SET_RIGHT: &str = "import os, sys, time
with open('/run/fleetbox-clock') as file:
    lead = float(file.read())
os.unlink('/run/fleetbox-clock')
print(flush=True)
time.clock_settime(time.CLOCK_REALTIME, float(sys.stdin.readline()) + lead)";

impl Vm {
    /// Steps the guest's wall clock by `by_ms` milliseconds, as a bad time correction would. Negative values move it
    /// backwards. Monotonic clocks are not affected.
    ///
    /// systemd's time service is disabled first (`timedatectl set-ntp false`) so that it cannot undo the jump. Other
    /// services, such as chrony, may still correct the clock if they can reach a time server. The distribution's
    /// package update timers are stopped until the next boot, because a jump would trigger them during the test.
    ///
    /// The clock is set by Python running as root in the guest, so the jump is only accurate to a few milliseconds. It
    /// lasts until the next jump, or until the next boot resets the clock to the host's time.
    ///
    /// # Errors
    /// - [`ErrorKind::InvalidSpec`] if the jump is larger than a hundred years (checked up front).
    /// - [`ErrorKind::Unsupported`] if the backend lacks [`Capabilities::clock`](crate::Capabilities) (checked up
    ///   front).
    /// - [`ErrorKind::CommandFailed`] if the guest refuses the new time.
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
        // One process reads and sets the clock. With a `date` for each, a busy guest's clock would lose the seconds that
        // pass between the two.
        let script = format!(
            "import time; time.clock_settime(time.CLOCK_REALTIME, time.time() + {by_ms} / 1000)"
        );
        let line = format!("{}{PYTHON}", *BEFORE_JUMP);
        self.command("sh").args(["-c", &line, &script]).sudo().run().await?;
        self.note_jump(by_ms).await
    }

    /// Puts a jump on the timeline.
    pub(crate) async fn note_jump(&self, by_ms: i64) -> Result<()> {
        self.act(MemberAction::NoteClockJump { by_ms }).await
    }

    /// Prepares the guest for [`Vm::set_clock_right`], before the machine stands still.
    pub(super) async fn note_clock(&self) {
        self.with_time(NOTE_LEAD).await;
    }

    /// Moves the guest's clock forward by the time for which the machine stood still, if the clock stood still, too.
    /// Jumps that the clock had made before stay.
    pub(super) async fn set_clock_right(&self) {
        self.with_time(SET_RIGHT).await;
    }

    /// Runs a program in the guest's Python, as root, and tells it the host's time. A guest that does not answer may
    /// still be paused and resumed, so a failure is only logged.
    async fn with_time(&self, program: &str) {
        if !self.is_able(|can| can.clock) {
            return;
        }
        let told = async {
            let mut command = self.command("sh");
            command.args(["-c", PYTHON, program]).sudo().stdin(Stdio::Piped).stdout(Stdio::Piped);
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
