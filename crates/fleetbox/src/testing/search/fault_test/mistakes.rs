//! Tells the user's mistakes from the system's bugs, in the run without faults.

use super::FaultTest;
use super::run::TestRun;
use crate::base::error::{Error, Result};
use crate::testing::search::history::OperationRecord;
use crate::testing::search::report::Anomaly;
use crate::testing::search::run_result::RunResult;
use crate::testing::search::server_state::{ServerKind, client_error, start_error};

impl FaultTest {
    /// These remain findings, because a bulk load may well trigger a bug.
    pub(super) fn add_preload_hint(&self, result: &mut RunResult) {
        if let Some(failure) = &mut result.failure
            && self.load.preload_command.is_some()
            && matches!(failure.kind, Anomaly::Lost | Anomaly::Duplicated)
        {
            failure.message = format!(
                "{}\nthe clients write the values from {} up, which the preload command must neither store nor delete",
                failure.message,
                self.first_value()
            );
        }
    }

    /// Without faults, most failures mean that a command is wrong. Lost, stale and duplicated values remain findings.
    pub(super) fn reject_wrong_commands(
        &self,
        run: &TestRun<'_>,
        result: &RunResult,
        has_formed: bool,
    ) -> Result<()> {
        let refuse = |why: &str, hint: &str| {
            Err(Error::refused("the run without faults fails", hint).detail(why))
        };
        if let Some(failure) = &result.failure {
            match failure.kind {
                Anomaly::Crash if !has_formed => {
                    return Err(start_error(&failure.message));
                }
                Anomaly::Unexpected if self.load.preload_command.is_some() => {
                    let hint = format!(
                        "reads must only return written values, and the preload's must be below {}",
                        self.first_value()
                    );
                    return refuse(&failure.message, &hint);
                }
                Anomaly::Unexpected if self.load.client.is_some() => {
                    return Err(client_error(&failure.message));
                }
                Anomaly::Unexpected => {
                    return refuse(
                        &failure.message,
                        "--read must print only the values that were written, one on each line",
                    );
                }
                Anomaly::Check => {
                    return refuse(
                        &failure.message,
                        "make sure that the check passes on a healthy cluster",
                    );
                }
                _ => {}
            }
        }
        if let Some(why) = result.inconclusive.as_ref().filter(|_| !has_formed) {
            let has_lost_client = run.clients.progress.borrow().unanswered_request.is_some();
            let hint = if has_lost_client {
                "the client must print and flush a reply to each request; try it in a VM"
            } else {
                &why.hint
            };
            let member = &run.clients.servers.members[0];
            let state =
                if member.kind() == ServerKind::Nothing { "is not running" } else { "is running" };
            return refuse(
                &format!(
                    "{}\nthe server on {} {state}{}",
                    why.message,
                    member.label,
                    member.state().output_tail()
                ),
                hint,
            );
        }
        let has_read_nothing =
            !result.history.log().operations.iter().any(OperationRecord::has_read_a_value);
        if has_formed && result.failure.is_some() && has_read_nothing && self.load.client.is_none()
        {
            return refuse(
                "no read returned any value",
                "--write must store $FLEETBOX_VALUE; use single quotes, so that your own shell does not expand it",
            );
        }
        Ok(())
    }
}
