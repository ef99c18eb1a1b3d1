//! Runs the user's commands for the `run` steps of a plan.

use tokio::time::{Instant, sleep};

use super::{RunStop, TestRun};
use crate::api::cluster::PlanKind;
use crate::base::mutex::unpoisoned;
use crate::testing::search::fault_test::clients::{HeldClients, RETRY_INTERVAL};
use crate::testing::search::history::{AwaitedState, RunEvent};
use crate::testing::search::report::ACKNOWLEDGEMENTS_MIN;

pub(super) struct FailedStep {
    pub vm: String,
    pub name: String,
    pub why: String,
}

impl TestRun<'_> {
    pub(super) async fn try_step(&self, vm: &str, name: &str) -> Result<(), String> {
        let member = self.clients.servers.member(vm).ok_or("the VM has no agent")?;
        let number = self.test.load.steps.iter().position(|step| step.name == name);
        let command = format!("step_{}", number.ok_or("it has no command")?);
        let result =
            self.clients.run_command(member, &command, self.recovery_limit * 2).await.map(drop);
        member.state().add_note(&match &result {
            Ok(()) => format!("step {name} has succeeded"),
            Err(why) => format!("step {name} has failed: {why}"),
        });
        result
    }

    /// A restart often comes next. It would cure a server that the step has wedged, and have no new write to lose.
    pub(super) async fn require_progress_after_step(&self) -> Result<(), RunStop> {
        if self.may_stay_down() {
            return Ok(());
        }
        for _ in 0..ACKNOWLEDGEMENTS_MIN {
            if !self.clients.await_write(self.recovery_limit).await {
                return Err(self.no_recovery_stop("after the step"));
            }
        }
        // On a busy host, the load alone can make the reads of a large set time out.
        let _load = self.clients.hold(HeldClients::All, |_| true);
        let reads = self.read_round(Instant::now() + self.recovery_limit).await;
        reads.map(drop).map_err(|why| RunStop::stalled(AwaitedState::Recovery, why))
    }

    /// A system may well refuse a step during a fault, or while it recovers from one. But the rest of the plan counts on it.
    pub(super) async fn repeat_failed_steps(
        &self,
        failed: Vec<FailedStep>,
        were_during_faults: bool,
    ) -> Result<(), RunStop> {
        let had_faults = unpoisoned(&self.state).faults.iter().any(|it| it.kind() != PlanKind::Run);
        for FailedStep { vm, name, why } in failed {
            let mut result = Err(why.clone());
            if had_faults {
                self.await_recovery().await?;
                let deadline = Instant::now() + self.recovery_limit;
                while result.is_err() && Instant::now() < deadline {
                    sleep(RETRY_INTERVAL * 5).await;
                    result = self.try_step(&vm, &name).await;
                }
            }
            match result {
                Ok(()) if were_during_faults => self.log_event(RunEvent::NotTested(format!(
                    "step {name} during the faults, as it failed until they were healed: {why}"
                ))),
                Ok(()) => {}
                Err(why) => {
                    self.log_event(RunEvent::StepFailed(format!(
                        "step {name} failed on {vm}: {why}"
                    )));
                }
            }
        }
        Ok(())
    }
}
