//! Owns [`Vm::boot_report`]. It must not interpret the console: `diagnose` does.

use super::Vm;
use crate::base::error::Result;
use crate::base::outcome::boot::BootReport;
use crate::engine::diagnose::{self, Units};

/// The most that is read of the console's end, in bytes. The messages of a boot are far shorter.
const CONSOLE_BYTES_MAX: u64 = 4 * 1024 * 1024;

impl Vm {
    /// Reports how the guest booted: the stages with the times of the guest's own clock, and the slowest units. The
    /// stages come from the console, even if the guest does not answer. The units come from the guest's systemd and are
    /// missing without it.
    ///
    /// # Errors
    /// [`ErrorKind::Io`](crate::ErrorKind::Io) if the console cannot be read.
    ///
    /// ```no_run
    /// # async fn example(vm: fleetbox::Vm) -> fleetbox::Result<()> {
    /// for stage in vm.boot_report().await?.stages {
    ///     println!("{} {:?}", stage.stage, stage.guest_clock);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn boot_report(&self) -> Result<BootReport> {
        self.report_boot(Units::All).await
    }

    /// [`Vm::boot_report`], limited to the units that the caller asks for.
    pub(crate) async fn report_boot(&self, units: Units) -> Result<BootReport> {
        let console = self.console_end(CONSOLE_BYTES_MAX)?;
        let from_snapshot = self.record().machine_id.is_some();
        Ok(diagnose::report(&console, self.session(), units, from_snapshot).await)
    }
}
