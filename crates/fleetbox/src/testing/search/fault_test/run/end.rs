//! Finishes a run: adds the guests' health and the servers' last events to the history, and gets the verdict.
//!
//! This happens even if the run has stopped early, because a crashed kernel or server is often the reason for the stop.
//! The user's own check only runs if everything else has passed.
//!
//! The verdict comes from the *judge*, a pure function of the history.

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
    /// Completes the history and returns the run's result. `outcome` is the result of the run's stages.
    ///
    /// `check` is `None` for a run that only prepares or measures the cluster. Such a run can pass without final reads
    /// or any other evidence.
    pub(crate) async fn finish(
        &self,
        outcome: Result<()>,
        check: Option<SearchCallback<'_>>,
    ) -> Result<RunResult> {
        log::debug!("judging the run");
        self.complete_history(outcome.is_ok()).await?;

        // A failure of the system under test takes precedence over an error from the stages, so that no bug goes
        // unreported.
        let needs_evidence = check.is_some();
        let mut result = self.judge(needs_evidence).await?;
        if result.failure.is_none() {
            outcome?;
        }

        if let Some(check) = check
            && result.has_passed()
        {
            let _lock = self.test.check_lock.lock().await;
            let history = &self.clients.history;
            if let Some(failure) =
                run_check(check, self.fork, history, self.test.check_timeout).await?
            {
                // Only the judge produces a verdict, so log the check's result and ask it again.
                self.log_event(match failure.kind {
                    Anomaly::Timeout => RunEvent::CheckTimedOut(failure.message),
                    _ => RunEvent::CheckFailed(failure.message),
                });
                result = self.judge(true).await?;
            }
        }

        if result.failure.is_some() {
            result.logs = member_logs(self.fork, Some(&self.clients.servers)).await;
        }
        Ok(result)
    }

    /// Logs the servers' pending exits, the guests' health and the `End` event.
    async fn complete_history(&self, ended_without_error: bool) -> Result<()> {
        let servers = &self.clients.servers;
        let allowed = AllowedHealth::new(&self.test.settings.allowed)?;
        // A member whose files the test has corrupted is allowed to crash.
        let health = guest_health(self.fork, &allowed, &self.damaged_members()).await?;

        // A missing program only counts as a crash if the run has got past its recovery. In a run that was cut short, a
        // killed server may not have been restarted yet. A server's *trouble*, such as a crash, also cuts a run short,
        // and a failed kernel has already decided the verdict. In those cases, `Tick` just makes the agents in the
        // guests send their pending events.
        let has_healed = ended_without_error && !unpoisoned(&self.state).is_cut_short;
        if has_healed && !servers.has_trouble() && health.kernel_failures.is_none() {
            servers.check_programs_running().await;
        } else {
            servers.call_all(ServerCall::Tick).await;
        }

        self.log_event(RunEvent::Health(health));
        servers.log_output_tail();
        self.log_event(RunEvent::End);
        // The sample for the judge's tests is recorded from this line.
        log::trace!("the log of the run: {}", serde_json::json!(*self.clients.history.log()));
        Ok(())
    }

    /// Judges the history as it is now. With `needs_evidence`, the run only passes if the history shows the effect of
    /// each planned fault, and final reads after them.
    pub(crate) async fn judge(&self, needs_evidence: bool) -> Result<RunResult> {
        let history = self.clients.history.clone();
        let settings = JudgeSettings {
            is_register: self.test.has_register(),
            rules: self.test.rules,
            check_timeout: self.test.check_timeout,
            faults: needs_evidence.then_some(self.plan.steps().len()),
        };
        // A checker can take minutes, and parallel runs share this thread.
        let joined = task::spawn_blocking(move || judge(&history, settings)).await;
        joined.map_err(|e| Error::from(std::io::Error::other(e)))?
    }
}
