//! Runs the user's *steps*: commands such as a compaction, a membership change or an upgrade, which a plan can schedule
//! between or during its faults.
//!
//! A system may refuse a step during a fault, so a failed step is repeated after the healing. The cluster must also
//! still accept writes and reads after each step.
//!
//! A *run* (`TestRun`, `RunStop`) is one execution of a plan. `PlanKind::Run` uses the word differently: it is the kind
//! of plan entry that says "run this step".

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::{RunStop, TestRun};
use crate::api::cluster::PlanKind;
use crate::base::mutex::unpoisoned;
use crate::testing::search::fault_test::clients::HeldClients;
use crate::testing::search::history::{AwaitedState, RunEvent};
use crate::testing::search::report::ACKNOWLEDGEMENTS_MIN;

const STEP_RETRY_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct FailedStep {
    /// The label of the VM in which the step ran.
    pub vm: String,
    pub name: String,
    pub error: String,
}

impl TestRun<'_> {
    /// Runs the step once in the VM with this label, and notes the result in that server's output.
    pub(super) async fn try_step(&self, vm: &str, name: &str) -> Result<(), String> {
        let member = self.clients.servers.member(vm).ok_or("the VM has no agent")?;
        let position = self.test.load.steps.iter().position(|step| step.name == name);
        let number = position.ok_or("it has no command")?;

        // `Clients::new` has defined each step's command under this name.
        let command = format!("step_{number}");
        // `recovery_limit` is how long the cluster may take to recover from a fault. A step that has not ended after
        // twice that time counts as failed.
        let result =
            self.clients.run_command(member, &command, self.recovery_limit * 2).await.map(drop);

        let note = match &result {
            Ok(()) => format!("step {name} has succeeded"),
            Err(error) => format!("step {name} has failed: {error}"),
        };
        member.state().add_note(&note);
        result
    }

    /// Stops the run unless the cluster accepts a few writes and answers reads after a step.
    ///
    /// The plan often restarts the server next. That would cure a server that the step has wedged, and so hide the bug.
    /// The restart can also only expose the loss of writes made after the step if there are such writes.
    pub(super) async fn require_progress_after_step(&self) -> Result<(), RunStop> {
        // No progress is required if the test has corrupted enough files to excuse an outage.
        if self.may_stay_down() {
            return Ok(());
        }
        for _ in 0..ACKNOWLEDGEMENTS_MIN {
            if !self.clients.await_write(self.recovery_limit).await {
                return Err(self.no_recovery_stop("after the step"));
            }
        }

        // The set workload reads back every value written so far. On a busy host, the clients' own traffic can make
        // such a large read time out, so the clients stop for these reads. `HeldClients::All` means both writers and
        // readers, and the closure selects every member.
        let _hold = self.clients.hold(HeldClients::All, |_| true);
        match self.read_round(Instant::now() + self.recovery_limit).await {
            Ok(_) => Ok(()),
            Err(message) => Err(RunStop::stalled(AwaitedState::Recovery, message)),
        }
    }

    /// Repeats the steps that have failed in a *phase*, a group of overlapping faults, now that its faults are healed.
    /// `phase_had_faults` says whether that phase contained anything besides steps.
    ///
    /// A correct system may refuse a step during a fault, or while it recovers from one. But the rest of the plan
    /// relies on the step's effect, so it has to succeed eventually.
    pub(super) async fn repeat_failed_steps(
        &self,
        failed_steps: Vec<FailedStep>,
        phase_had_faults: bool,
    ) -> Result<(), RunStop> {
        // `faults` lists every entry of the plan that has begun. That includes the steps, whose kind is `Run`.
        let run_had_faults =
            unpoisoned(&self.state).faults.iter().any(|fault| fault.kind() != PlanKind::Run);
        for FailedStep { vm, name, error: first_error } in failed_steps {
            // If the run has had no fault at all, nothing excuses the failure, and the step is not repeated.
            let mut result = Err(first_error.clone());
            if run_had_faults {
                self.await_recovery().await?;
                let deadline = Instant::now() + self.recovery_limit;
                while result.is_err() && Instant::now() < deadline {
                    sleep(STEP_RETRY_INTERVAL).await;
                    result = self.try_step(&vm, &name).await;
                }
            }

            // This only logs events, from which the verdict is derived after the run. `StepFailed` makes the run
            // inconclusive. A step that only succeeded now has missed the faults that it was meant to overlap, if its
            // phase had any, so `NotTested` makes the report list that gap.
            if let Err(error) = result {
                self.log_event(RunEvent::StepFailed(format!(
                    "step {name} failed on {vm}: {error}"
                )));
            } else if phase_had_faults {
                self.log_event(RunEvent::NotTested(format!(
                    "step {name} during the faults, as it failed until they were healed: {first_error}"
                )));
            }
        }
        Ok(())
    }
}
