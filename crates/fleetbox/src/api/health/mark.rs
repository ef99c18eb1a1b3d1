//! Marks the current end of a VM's logs, and scans the logs from such a mark on.

use std::time::{Duration, SystemTime};

use super::allowed::AllowedHealth;
use super::console::{self, ConsolePosition};
use super::finding::{Ailment, Finding};
use super::guest::{self, ANSWER_TIMEOUT, GuestPosition};
use super::scan::HealthScan;
use crate::api::vm::Vm;
use crate::base::error::Result;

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
    pub(super) at: SystemTime,
    pub(super) console: ConsolePosition,
    pub(super) guest: GuestPosition,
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

    pub(super) async fn take_health_mark(&self, is_new: bool) -> Result<HealthMark> {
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
    pub(super) async fn scan_health(
        &self,
        mark: &HealthMark,
        patience: Duration,
        scan: &mut HealthScan,
    ) -> Result<()> {
        scan.since = Some(mark.at);
        let read_bytes = console::read(self, mark.console, mark.guest.booted, scan).await?;
        if scan.is_dead {
            return Ok(());
        }
        let Some(why) = Box::pin(guest::read(self, &mark.guest, patience, scan)).await? else {
            // If the guest has reset meanwhile, the answer came from its next boot, whose logs show nothing of that.
            return console::find_reset(self, read_bytes, scan).await;
        };
        // The kernel may have died while the guest was asked.
        console::read(self, mark.console, mark.guest.booted, scan).await?;
        // Both of these explain the failure, and are findings that a test has to allow.
        if !scan.is_dead && !scan.any_finding(|finding| finding.ailment == Ailment::IoError) {
            scan.report(Ailment::Unreadable, &why);
        }
        Ok(())
    }
}
