//! Judges a run by its history, its servers and its guests' health.

use super::{RunStop, TestRun};
use crate::api::health::check::AllowedHealth;
use crate::base::erased::task;
use crate::base::error::{Error, Result};
use crate::base::mutex::unpoisoned;
use crate::testing::search::check::register::{self, RegisterVerdict};
use crate::testing::search::check::set;
use crate::testing::search::explore::RunResult;
use crate::testing::search::fault_test::clients::Clients;
use crate::testing::search::forks::{ForkHealth, SearchPart, member_logs, run_check};
use crate::testing::search::report::{Anomaly, RunFailure, SearchWarning, SearchWarningKind};
use crate::testing::search::servers::ServerTrouble;

impl TestRun<'_> {
    /// Also judges the history of a run that has ended early. Of several failures, the likely cause is reported.
    pub(in crate::testing::search::fault_test) async fn judge(
        &self,
        stop: Option<RunStop>,
        check: SearchPart<'_>,
    ) -> Result<RunResult> {
        let Clients { servers, history, .. } = &self.clients;
        let health = ForkHealth::of(
            self.fork,
            &AllowedHealth::new(&self.test.settings.allowed)?,
            &self.damaged_members(),
        )
        .await?;
        servers.flush().await;
        let crash = |why| RunStop::Failed(RunFailure::new(Anomaly::Crash, why));
        let unhealthy = |why| RunStop::Inconclusive(ForkHealth::warning(why));
        let trouble = servers.trouble().map(|trouble| match trouble {
            ServerTrouble::Crashed(why) => crash(why),
            ServerTrouble::CannotRun(why) => ServerTrouble::start_error(&why).into(),
            ServerTrouble::AgentLost(why) => unhealthy(why),
        });
        let anomaly = self.check_history().await.err();
        let unavailable = unpoisoned(&self.state).unavailable.take().map(RunStop::Failed);
        let stops = [
            health.kernel.map(RunStop::Failed),
            trouble,
            health.crashes.map(crash),
            anomaly,
            stop,
            unavailable,
            health.unreadable.map(unhealthy),
        ];

        let mut result = RunResult::of(history.clone());
        result.warnings.extend(health.reports);
        result.leader_changes = unpoisoned(&self.state).leader_changes;
        for stop in stops.into_iter().flatten() {
            match stop {
                RunStop::Failed(failure) => {
                    result.failure = Some(failure);
                    result.inconclusive = None;
                    break;
                }
                RunStop::Inconclusive(why) => _ = result.inconclusive.get_or_insert(why),
                RunStop::Error(error) => return Err(error),
            }
        }
        if result.failure.is_none() && result.inconclusive.is_none() {
            match run_check(check, self.fork, history, self.test.check_timeout).await? {
                Some(late) if late.kind == Anomaly::Timeout => {
                    result.inconclusive = Some(unfinished_check(&late.message));
                }
                failure => result.failure = failure,
            }
        }
        for damage in std::mem::take(&mut unpoisoned(&self.state).damage) {
            if let Some(failure) = &mut result.failure {
                failure.message = format!("{}\n{}", failure.message, damage.description);
            }
            result.damaged_files.push(damage.path);
        }
        if result.failure.is_some() {
            result.logs = member_logs(self.fork, Some(servers)).await;
        }
        Ok(result)
    }

    async fn check_history(&self) -> Result<(), RunStop> {
        let history = self.clients.history.clone();
        if !self.test.has_register() {
            let final_from = unpoisoned(&self.state).final_from.unwrap_or(usize::MAX);
            return set::check(&history.log(), final_from, self.test.rules)
                .map_err(RunStop::Failed);
        }
        let deadline = std::time::Instant::now() + self.test.check_timeout;
        let verdict =
            task::spawn_blocking(move || register::check(&history.log().operations, deadline))
                .await;
        match verdict.map_err(|e| Error::from(std::io::Error::other(e)))? {
            RegisterVerdict::Linearizable => Ok(()),
            RegisterVerdict::Violation(failure) => Err(RunStop::Failed(failure)),
            RegisterVerdict::Undecided => Err(RunStop::Inconclusive(unfinished_check(
                "the linearizability checker ran out of time or memory",
            ))),
        }
    }
}

fn unfinished_check(message: &str) -> SearchWarning {
    SearchWarning::new(
        SearchWarningKind::Unfinished,
        message,
        "use fewer clients, or raise --check-timeout",
    )
}
