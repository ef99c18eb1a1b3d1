//! Owns the health of a VM: the problems that its console and its logs show since a given moment.
//!
//! `console` and `guest` read the two sources, and `scan` collects findings from their lines: `signs` knows their wording,
//! and `reports` their structure. `check` is the health check that tests, crash tests, `run` and `runner` share. It also
//! lets `builds` verify that the guest runs the caller's kernel and modules.

mod builds;
pub(crate) mod check;
mod console;
#[cfg(feature = "unstable-fuzz")]
pub(crate) mod fuzz;
mod guest;
pub(crate) mod hang;
mod kmsg;
mod reports;
mod scan;
mod sections;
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
const ANSWER_TIMEOUT: Duration = Duration::from_mins(5);

/// A problem in a guest, found by [`Vm::health`]. `Display` formats it on one line.
///
/// ```no_run
/// # async fn example(vm: fleetbox::Vm) -> fleetbox::Result<()> {
/// let mark = vm.health_mark().await?;
/// vm.ssh("sudo modprobe dummy").await?;
/// for finding in vm.health(&mark).await? {
///     eprintln!("{finding}\n{}", finding.trace);
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone, Eq)]
#[non_exhaustive]
pub struct Finding {
    /// The VM's [label](Vm::label).
    pub vm: String,
    /// The kind of problem.
    pub ailment: Ailment,
    /// The guest's log message, without its timestamp and with control characters escaped.
    pub line: String,
    /// When the problem occurred, if that can be determined from the guest's clocks.
    pub at: Option<SystemTime>,
    /// The kernel report that this line belongs to, such as registers and a call trace. Empty if there is none.
    pub trace: String,
}

impl Finding {
    /// Whether this is a panic, an oops, a `BUG`, a sanitizer report or a wrong build, as opposed to a `WARNING` or a
    /// problem in user space.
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
            Ailment::Panic | Ailment::Oops | Ailment::WrongBuild => true,
            // A stalled work queue is called a BUG, but a busy host is enough to cause one.
            Ailment::Bug => {
                !self.line.contains("WARNING") && !self.line.contains("workqueue lockup")
            }
            _ => false,
        }
    }

    /// A boot on a busy host often stalls, and its units are not the test's. Other kernel reports count, and
    /// so do resets.
    pub(crate) fn counts_during_boot(&self) -> bool {
        matches!(
            self.ailment,
            Ailment::Oops | Ailment::Bug | Ailment::KernelReport | Ailment::UnexpectedReset
        ) && !self.line.contains("workqueue lockup")
    }
}

/// Ignores the trace and the timestamp, which is only an estimate.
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

/// The point in time that a health check starts from, returned by [`Vm::health_mark`].
///
/// ```no_run
/// # async fn example(vm: fleetbox::Vm) -> fleetbox::Result<()> {
/// let mark = vm.health_mark().await?;
/// vm.ssh("sudo systemctl restart nginx").await?;
/// assert!(vm.health(&mark).await?.is_empty());
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct HealthMark {
    at: SystemTime,
    console: ConsolePosition,
    guest: GuestPosition,
}

impl Vm {
    /// Marks the current time as the starting point for [`Vm::health`]. This runs a command in the guest.
    ///
    /// # Errors
    /// Fails if the guest does not respond. A missing journal is not an error; the console is still checked.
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
        self.take_health_mark(false).await
    }

    async fn take_health_mark(&self, is_new: bool) -> Result<HealthMark> {
        let at = SystemTime::now();
        let console = console::position(self).await?;
        let guest = guest::position(self, is_new).await?;
        Ok(HealthMark { at, console, guest })
    }

    /// Returns the problems that have occurred in the guest since `mark`.
    ///
    /// This scans the console and the journal's kernel and systemd messages for kernel reports of any kind,
    /// OOM kills, crashes, failed units, ordering cycles, I/O errors, file systems that became read-only, a
    /// container that has exited, and a reset that nobody asked for. Each
    /// problem is reported once, up to 100 in total. Failures of the distribution's maintenance jobs, such as
    /// `apt-daily` and `fwupd-refresh`, are ignored.
    ///
    /// The console covers every boot since the mark. The journal, or the kernel log of a guest without one, covers the
    /// current boot, and is only read while the guest runs. If a running guest does not respond or cannot read its log,
    /// that is a finding too: [`Ailment::Unreadable`].
    ///
    /// # Errors
    /// [`ErrorKind::Io`](crate::ErrorKind::Io) if the console cannot be read, or any error from [`Vm::state`].
    pub async fn health(&self, mark: &HealthMark) -> Result<Vec<Finding>> {
        let mut scan = HealthScan::new(self.label(), AllowedHealth::default());
        self.scan_health(mark, ANSWER_TIMEOUT, &mut scan).await?;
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
        let read_bytes = console::read(self, mark, scan).await?;
        if scan.is_dead {
            return Ok(());
        }
        let Some(why) = Box::pin(guest::read(self, &mark.guest, patience, scan)).await? else {
            // If the guest has reset meanwhile, the answer came from its next boot, whose logs show nothing of that.
            return console::find_reset(self, read_bytes, scan).await;
        };
        // The kernel may have died while the guest was asked.
        console::read(self, mark, scan).await?;
        // Both of these explain the failure, and are findings that a test has to allow.
        if !scan.is_dead && !scan.any_finding(|finding| finding.ailment == Ailment::IoError) {
            scan.report(Ailment::Unreadable, &why);
        }
        Ok(())
    }
}

/// Whether the health check knows this kernel message by its wording.
#[cfg(feature = "unstable-bench")]
#[must_use]
pub fn is_known_heading(message: &str) -> bool {
    signs::recognize(message).is_some()
}
