//! Owns the health of a machine: the problems that its console and its logs show since a given moment.
//!
//! `console` and `guest` read the two sources, `scan` collects findings from their lines, and `check` is the health check that
//! tests, crash tests, `run` and `runner` share.

pub(crate) mod check;
mod console;
mod guest;
mod scan;
mod signs;
#[cfg(test)]
mod tests;

use std::fmt;
use std::time::{Duration, SystemTime};

use self::check::AllowedHealth;
use self::console::ConsolePosition;
use self::guest::GuestPosition;
use self::scan::HealthScan;
pub use self::signs::Ailment;
use crate::api::vm::Vm;
use crate::base::error::Result;

/// How long a guest may take to answer questions about its health. A healthy emulated guest answers in a second or two;
/// a guest whose journal is flooded takes longer.
const HEALTH_ANSWER: Duration = Duration::from_mins(5);

/// A problem of a machine, from [`Vm::health`]. `Display` shows it on one line.
#[derive(Debug, Clone, Eq)]
#[non_exhaustive]
pub struct Finding {
    /// The machine's name.
    pub vm: String,
    /// The kind of problem.
    pub ailment: Ailment,
    /// The guest's own message, without its time. Control characters are made visible.
    pub line: String,
    /// When it happened, if the guest's clocks tell.
    pub at: Option<SystemTime>,
    /// The kernel's report from this line on, such as registers and a call trace. Empty if there is none.
    pub trace: String,
}

impl Finding {
    /// Whether this is a panic, an oops, a `BUG` or a sanitizer report, as opposed to a `WARNING` or a problem in user space.
    ///
    /// ```no_run
    /// # async fn example(vm: fleetbox::Vm, mark: fleetbox::HealthMark) -> fleetbox::Result<()> {
    /// assert!(!vm.health(&mark).await?.iter().any(fleetbox::Finding::is_kernel_failure));
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn is_kernel_failure(&self) -> bool {
        match self.ailment {
            Ailment::Panic | Ailment::Oops => true,
            // A stalled work queue is called a BUG, but a busy host is enough to cause one.
            Ailment::Bug => {
                !self.line.contains("WARNING") && !self.line.contains("workqueue lockup")
            }
            _ => false,
        }
    }
}

/// The time is an estimate, and does not count.
impl PartialEq for Finding {
    fn eq(&self, other: &Self) -> bool {
        (&self.vm, self.ailment, &self.line) == (&other.vm, other.ailment, &other.line)
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}: {}", self.vm, self.ailment, self.line)
    }
}

/// A moment in a machine's life, from [`Vm::health_mark`].
#[derive(Debug, Clone)]
pub struct HealthMark {
    at: SystemTime,
    console: ConsolePosition,
    guest: GuestPosition,
}

impl Vm {
    /// Marks the present moment, from which [`Vm::health`] then looks for problems. This runs a command in the guest.
    ///
    /// # Errors
    /// If the guest does not answer. A guest without a journal is no error: its console is still checked.
    ///
    /// ```no_run
    /// # async fn example(vm: fleetbox::Vm) -> fleetbox::Result<()> {
    /// let mark = vm.health_mark().await?;
    /// vm.ssh("sudo modprobe shiny").await?;
    /// for finding in vm.health(&mark).await? {
    ///     eprintln!("{finding}");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn health_mark(&self) -> Result<HealthMark> {
        let at = SystemTime::now();
        let console = console::position(self).await?;
        let guest = guest::position(self).await?;
        Ok(HealthMark { at, console, guest })
    }

    /// Returns the guest's problems since `mark`, as shown by its console and by the lines of the kernel and systemd in
    /// its journal: panics, oopses, lockups, hung tasks, processes killed for lack of memory, crashes, failed units,
    /// ordering cycles, I/O errors and file systems that became read-only. Each problem is reported once, and at most a
    /// hundred are. Failures of the distribution's own upkeep, such as `apt-daily` and `fwupd-refresh`, are left out.
    ///
    /// The console covers every boot since the mark. The journal, or the kernel log of a guest without one, covers the
    /// current boot, and is only read while the guest runs. If a running guest does not answer or cannot read its log,
    /// that is a finding too: [`Ailment::Unreadable`].
    ///
    /// # Errors
    /// [`ErrorKind::Io`](crate::ErrorKind::Io) if the console cannot be read, and the errors of [`Vm::state`].
    pub async fn health(&self, mark: &HealthMark) -> Result<Vec<Finding>> {
        let mut scan = HealthScan::new(self.label(), AllowedHealth::default());
        self.scan_health(mark, HEALTH_ANSWER, &mut scan).await?;
        Ok(scan.findings())
    }

    /// `patience` limits the wait for the guest.
    async fn scan_health(
        &self,
        mark: &HealthMark,
        patience: Duration,
        scan: &mut HealthScan,
    ) -> Result<()> {
        scan.since = Some(mark.at);
        console::read(self, mark, scan).await?;
        if scan.is_dead {
            return Ok(());
        }
        let Some(why) = Box::pin(guest::read(self, &mark.guest, patience, scan)).await? else {
            return Ok(());
        };
        // The kernel may have died while the guest was asked.
        console::read(self, mark, scan).await?;
        // Both of these explain the failure, and are findings that a test has to allow.
        if !scan.is_dead && !scan.has(|finding| finding.ailment == Ailment::IoError) {
            scan.report(Ailment::Unreadable, &why);
        }
        Ok(())
    }
}

/// Fuzzes the search for problems in the lines of a console or journal.
#[cfg(feature = "unstable-fuzz")]
pub(crate) fn fuzz(data: &[u8]) {
    for line in String::from_utf8_lossy(data).lines() {
        if let Some((_, essence)) = signs::sign(line) {
            assert!(line.contains(essence));
        }
    }
}
