//! Owns [`Vm::boot_report`]. It must not interpret the console: `diagnose` does.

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
        let mut times = String::new();
        if self.is_able(|can| can.guest) && self.state().await? == State::Running {
            let answer = boot_units::query_times(self.session()).await;
            times =
                answer.map_err(|e| self.mine(e.within("cannot query the guest's boot times")))?;
        }
        self.boot_report_with(&times).await
    }

    /// The report from the console and from `times`, which is the output of a command in [`boot_units`] or empty.
    pub(crate) async fn boot_report_with(&self, times: &str) -> Result<BootReport> {
        let shown = self.engine().boot_report(self.id()).await.map_err(|e| self.mine(e))?;
        let (asked, units) = boot_units::parse(times);
        if asked.is_empty() {
            return Ok(shown);
        }
        let mut stages = shown.stages;
        // systemd knows the times of stages for which the console shows none.
        for known in asked {
            match stages.iter_mut().find(|stage| stage.stage == known.stage) {
                Some(stage) => stage.guest_clock = known.guest_clock,
                None => stages.push(known),
            }
        }
        stages.order_by_key(|stage| stage.stage);
        // The console of a restored VM lacks the beginning of the boot.
        let begins_here = stages.iter().any(|stage| stage.stage == Stage::Kernel);
        let restored = self.record().machine_id.is_some() && !begins_here;
        Ok(BootReport { stages, units, cause: None, evidence: None, restored })
    }
}
