//! Takes a *mark*, which records where a VM's logs end, and later scans everything that was logged after it.
//!
//! There are two sources. The serial console is a file on the host, so it survives a panic or a reboot. The journal and
//! the kernel log show more, but only a running guest can read them, and only for its current boot.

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

    /// `is_new` says that the VM has only just started. If it was restored from a snapshot, it can then reuse the mark
    /// that was saved there, which is faster than asking its journal.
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

    /// Adds the problems since the mark to `scan`. `timeout` limits the wait for the guest's answer.
    pub(super) async fn scan_health(
        &self,
        mark: &HealthMark,
        timeout: Duration,
        scan: &mut HealthScan,
    ) -> Result<()> {
        scan.since = Some(mark.at);
        let console_end = console::read(self, mark.console, mark.guest.booted, scan).await?;
        // The console is read first because it shows a panic. Such a kernel cannot answer, so asking it would only use
        // up the timeout.
        if scan.is_dead {
            return Ok(());
        }

        let failure = Box::pin(guest::read(self, &mark.guest, timeout, scan)).await?;
        let Some(reason) = failure else {
            // The guest may have been reset after the console was read. The answer then came from its next boot, whose
            // logs show nothing of the reset.
            return console::find_reset(self, console_end, scan).await;
        };

        // The guest's logs could not be read. Its kernel may have died in the meantime, so read the console again.
        // `scan` merges equal findings, so nothing is reported twice.
        console::read(self, mark.console, mark.guest.booted, scan).await?;
        // A panic or an I/O error explains the failure, and is a finding already. A test that expects it need not allow
        // a second one.
        let is_explained =
            scan.is_dead || scan.any_finding(|finding| finding.ailment == Ailment::IoError);
        if !is_explained {
            scan.report(Ailment::Unreadable, &reason);
        }
        Ok(())
    }
}
