//! Runs the user's commands for the `run` steps of a plan.

use tokio::time::{Instant, sleep};

use super::{RunStop, TestRun};
use crate::base::mutex::unpoisoned;
use crate::testing::search::fault_test::clients::RETRY_INTERVAL;
use crate::testing::search::report::{SearchWarning, SearchWarningKind};

pub(super) struct FailedStep {
    vm: String,
    name: String,
    why: String,
}

impl TestRun<'_> {
    pub(super) async fn run_step(&self, vm: &str, name: &str) {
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
        let result =
            self.clients.run_command(member, &format!("step_{number}"), self.patience * 2).await;
        member.state().note(&match &result {
            Ok(()) => format!("step {name} has succeeded"),
            Err(why) => format!("step {name} has failed: {why}"),
        });
        result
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
