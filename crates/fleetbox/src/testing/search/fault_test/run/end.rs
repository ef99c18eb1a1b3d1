//! Completes a run's log with what its servers and guests have to say, and has it judged.

use super::TestRun;
use crate::api::health::check::AllowedHealth;
use crate::base::erased::task;
use crate::base::error::{Error, Result};
use crate::base::mutex::unpoisoned;
use crate::testing::search::agent::ServerCall;
use crate::testing::search::fault_test::judge::{JudgeSettings, judge};
use crate::testing::search::forks::{SearchCallback, guest_health, member_logs, run_check};
use crate::testing::search::history::RunEvent;
use crate::testing::search::report::Anomaly;
use crate::testing::search::run_result::RunResult;

impl TestRun<'_> {
    /// `outcome` is the error that has ended the run early, if any. A run without a `check` only prepares or measures, and so
    /// needs no final reads.
    pub(crate) async fn finish(
        &self,
        outcome: Result<()>,
        check: Option<SearchCallback<'_>>,
    ) -> Result<RunResult> {
        log::debug!("judging the run");
        let servers = &self.clients.servers;
        let history = &self.clients.history;
        let allowed = AllowedHealth::new(&self.test.settings.allowed)?;
        let health = guest_health(self.fork, &allowed, &self.damaged_members()).await?;
        // In a run that was cut short, a server may not have been restarted yet.
        let has_healed = outcome.is_ok() && !unpoisoned(&self.state).is_cut_short;
        if has_healed && !servers.has_trouble() && health.kernel_failures.is_none() {
            servers.check_programs_running().await;
        } else {
            servers.call_all(ServerCall::Tick).await;
        }
        self.log_event(RunEvent::Health(health));
        servers.log_output_tail();
        self.log_event(RunEvent::End);
        log::trace!("the log of the run: {}", serde_json::json!(*history.log()));

        let mut result = self.judge(check.is_some()).await?;
        if result.failure.is_none() {
            outcome?;
        }
        if let Some(check) = check.filter(|_| result.has_passed()) {
            let _turn = self.test.check_lock.lock().await;
            if let Some(failure) =
                run_check(check, self.fork, history, self.test.check_timeout).await?
            {
                self.log_event(match failure.kind {
                    Anomaly::Timeout => RunEvent::CheckTimedOut(failure.message),
                    _ => RunEvent::CheckFailed(failure.message),
                });
                result = self.judge(true).await?;
            }
        }
        if result.failure.is_some() {
            result.logs = member_logs(self.fork, Some(servers)).await;
        }
        Ok(result)
    }

    /// Judges the log as it is now.
    pub(crate) async fn judge(&self, needs_evidence: bool) -> Result<RunResult> {
        let history = self.clients.history.clone();
        let promises = JudgeSettings {
            is_register: self.test.has_register(),
            rules: self.test.rules,
            check_timeout: self.test.check_timeout,
            faults: needs_evidence.then_some(self.plan.steps().len()),
        };
        // Parallel runs share this thread.
        let judged = task::spawn_blocking(move || judge(&history, promises)).await;
        judged.map_err(|e| Error::from(std::io::Error::other(e)))?
    }
}
