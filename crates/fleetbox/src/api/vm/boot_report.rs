//! [`Vm::boot_report`], which shows when each stage of a guest's boot began, and which units were slowest.
//!
//! There are two sources. The engine finds the stages in the console log (`engine/diagnose/`), and `boot_units` gets
//! exact times from the guest's systemd. This file merges them.

use super::{State, Vm, boot_units};
use crate::base::erased::sort::Sort;
use crate::base::error::Result;
use crate::base::outcome::boot::BootReport;
use crate::base::progress::Stage;

impl Vm {
    /// Reports the stages of the guest's boot, timed by the guest clock, and its slowest units. Stages are read from
    /// the console and units from systemd. There are no units if the guest does not use systemd or is not running.
    ///
    /// # Errors
    /// [`ErrorKind::Io`](crate::ErrorKind::Io) if the console cannot be read, or any error from
    /// [`Command::run`](crate::Command::run) if a running guest does not respond within five minutes.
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
        // Only the fake backend, which boots nothing, lacks the capability `guest`.
        let can_query_guest =
            self.has_capability(|can| can.guest) && self.state().await? == State::Running;
        let times = if can_query_guest {
            let output = boot_units::query_times(self.session()).await;
            output.map_err(|e| self.label_error(e.within("cannot query the guest's boot times")))?
        } else {
            String::new()
        };
        self.boot_report_with(&times).await
    }

    /// Merges the console's report with `times`, which is the output of a command from [`boot_units`], or empty.
    pub(crate) async fn boot_report_with(&self, times: &str) -> Result<BootReport> {
        let console_report =
            self.engine().boot_report(self.id()).await.map_err(|e| self.label_error(e))?;
        let (systemd_stages, units) = boot_units::parse(times);
        if systemd_stages.is_empty() {
            return Ok(console_report);
        }

        // The console lacks some stages, and shows no time for others. Where systemd knows a time, it takes precedence.
        let mut stages = console_report.stages;
        for from_systemd in systemd_stages {
            match stages.iter_mut().find(|stage| stage.stage == from_systemd.stage) {
                Some(stage) => stage.guest_clock = from_systemd.guest_clock,
                None => stages.push(from_systemd),
            }
        }
        stages.order_by_key(|stage| stage.stage);

        // A VM that is restored from a snapshot is given its machine-id by fleetbox. If its console also lacks the
        // kernel's start, it has not booted since it was restored, and the times describe the boot before the snapshot.
        let has_kernel_stage = stages.iter().any(|stage| stage.stage == Stage::Kernel);
        let restored = self.record().machine_id.is_some() && !has_kernel_stage;
        // `cause` and `evidence` explain a failed boot, whereas this guest has answered a command.
        Ok(BootReport { stages, units, cause: None, evidence: None, restored })
    }
}
