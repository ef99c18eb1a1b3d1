//! Runs the user's commands for the `run` steps of a plan.

use tokio::time::{Instant, sleep};

use super::{RunStop, TestRun};
use crate::base::mutex::unpoisoned;
use crate::testing::search::fault_test::clients::RETRY_INTERVAL;
use crate::testing::search::report::{
    ACKNOWLEDGEMENTS_MIN, Anomaly, RunFailure, SearchWarning, SearchWarningKind,
};

pub(super) struct FailedStep {
    vm: String,
    name: String,
    why: String,
}

impl TestRun<'_> {
    pub(super) async fn run_step(&self, vm: &str, name: &str) {
        self.await_lag().await;
        if let Err(why) = self.try_step(vm, name).await {
            unpoisoned(&self.state).failed_steps.push(FailedStep {
                vm: vm.to_owned(),
                name: name.to_owned(),
                why,
            });
        }
    }

    async fn try_step(&self, vm: &str, name: &str) -> Result<(), String> {
        let member = self.clients.servers.member(vm).ok_or("the VM has no agent")?;
        let number = self
            .test
            .load
            .steps
            .iter()
            .position(|step| step.name == name)
            .ok_or("it has no command")?;
        let result = self
            .clients
            .run_command(member, &format!("step_{number}"), self.patience * 2)
            .await
            .map(drop);
        member.state().note(&match &result {
            Ok(()) => format!("step {name} has succeeded"),
            Err(why) => format!("step {name} has failed: {why}"),
        });
        result
    }

    /// A restart often comes next. It would cure a server that the step has wedged, and have no new write to lose.
    pub(super) async fn work_after_step(&self) -> Result<(), RunStop> {
        if self.may_stay_down() {
            return Ok(());
        }
        for _ in 0..ACKNOWLEDGEMENTS_MIN {
            let since = Instant::now();
            if !self
                .clients
                .wait_for(self.patience, |progress| progress.has_write_since(since))
                .await
            {
                return Err(RunStop::Failed(self.no_writes(Anomaly::NoRecovery, "after the step")));
            }
        }
        // On a busy host, the load alone can make the reads of a large set time out.
        let reads =
            self.clients.without_load(self.read_round(Instant::now() + self.patience)).await;
        reads.map(drop).map_err(|why| RunStop::Failed(RunFailure::new(Anomaly::NoRecovery, why)))
    }

    /// A system may well refuse a step during a fault, or while it recovers from one. But the rest of the plan counts on it.
    pub(super) async fn repeat_failed_steps(&self, had_faults: bool) -> Result<(), RunStop> {
        let failed = std::mem::take(&mut unpoisoned(&self.state).failed_steps);
        for FailedStep { vm, name, why } in failed {
            let mut result = Err(why.clone());
            if unpoisoned(&self.state).has_had_real_fault {
                self.recover().await?;
                let deadline = Instant::now() + self.patience;
                while result.is_err() && Instant::now() < deadline {
                    sleep(RETRY_INTERVAL * 5).await;
                    result = self.try_step(&vm, &name).await;
                }
            }
            let mut state = unpoisoned(&self.state);
            match result {
                Ok(()) if had_faults => state.not_tested.push(format!(
                    "step {name} during the faults, as it failed until they were healed: {why}"
                )),
                Ok(()) => {}
                Err(why) => {
                    let hint = "a step must work on any member of a healthy cluster, within twice --recovery-timeout";
                    let message = format!("step {name} failed on {vm}: {why}");
                    state.step_failure.get_or_insert(SearchWarning::new(
                        SearchWarningKind::StepFailed,
                        message,
                        hint,
                    ));
                }
            }
        }
        Ok(())
    }
}
