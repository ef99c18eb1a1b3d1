//! Recognizes mistakes in the user's commands from the result of the run without faults.
//!
//! If a test goes wrong before any fault, a wrong command is more likely than a bug in the system. Such a result
//! becomes an error with a hint, instead of a *finding*, a reported bug. Lost, stale and duplicated values remain
//! findings.

use super::FaultTest;
use super::run::TestRun;
use crate::base::error::{Error, Result};
use crate::testing::search::history::OperationRecord;
use crate::testing::search::report::{Anomaly, RunFailure, SearchWarning};
use crate::testing::search::run_result::RunResult;
use crate::testing::search::server_state::{ServerKind, client_error, start_error};

impl FaultTest {
    /// Adds a hint to a lost or duplicated value, because the user's *preload* command, which stores data before any
    /// fault, may have caused it. It remains a finding, because a bulk load may just as well have triggered a real bug.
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

    /// Returns an error if the result points to a wrong command. `has_formed` says whether the cluster ever accepted
    /// writes and reads.
    pub(super) fn reject_wrong_commands(
        &self,
        run: &TestRun<'_>,
        result: &RunResult,
        has_formed: bool,
    ) -> Result<()> {
        if let Some(failure) = &result.failure
            && let Some(error) = self.command_error_for(failure, has_formed)
        {
            return Err(error);
        }

        if !has_formed && let Some(reason) = &result.inconclusive {
            return Err(never_formed_error(run, reason));
        }

        // Writes were acknowledged, but no read ever returned a value. The write command has probably not stored the
        // value, for example because the user's own shell expanded `$FLEETBOX_VALUE` to nothing. A long-lived client
        // (`load.client`) gets its values on standard input instead.
        let has_read_nothing =
            !result.history.log().operations.iter().any(OperationRecord::has_read_a_value);
        if has_formed && result.failure.is_some() && has_read_nothing && self.load.client.is_none()
        {
            return Err(baseline_error(
                "no read returned any value",
                "--write must store $FLEETBOX_VALUE; use single quotes, so that your own shell does not expand it",
            ));
        }
        Ok(())
    }

    /// Returns the error for the command that has probably caused this failure, or `None` if it looks like a real bug.
    fn command_error_for(&self, failure: &RunFailure, has_formed: bool) -> Option<Error> {
        let detail = &failure.message;
        let error = match failure.kind {
            // A server that ends before the cluster has ever worked was probably started wrongly. Once it has worked,
            // the start command is evidently right, and a crash is a bug.
            Anomaly::Crash if !has_formed => start_error(detail),
            // A read has returned something that no write explains. The suspects are the preload command, which stores
            // values of its own, and otherwise whichever program does the reading.
            Anomaly::Unexpected if self.load.preload_command.is_some() => {
                let hint = format!(
                    "reads must only return written values, and the preload's must be below {}",
                    self.first_value()
                );
                baseline_error(detail, &hint)
            }
            Anomaly::Unexpected if self.load.client.is_some() => client_error(detail),
            Anomaly::Unexpected => baseline_error(
                detail,
                "--read must print only the values that were written, one on each line",
            ),
            Anomaly::Check => {
                baseline_error(detail, "make sure that the check passes on a healthy cluster")
            }
            _ => return None,
        };
        Some(error)
    }
}

/// The error for a cluster that never began to work. It includes the state and the output of the first member's server.
fn never_formed_error(run: &TestRun<'_>, reason: &SearchWarning) -> Error {
    let has_unanswered_request = run.clients.progress.borrow().unanswered_request.is_some();
    let hint = if has_unanswered_request {
        "the client must print and flush a reply to each request; try it in a VM"
    } else {
        &reason.hint
    };

    let member = &run.clients.servers.members[0];
    let status = if member.kind() == ServerKind::Nothing { "is not running" } else { "is running" };
    let output_tail = member.state().output_tail();
    let detail =
        format!("{}\nthe server on {} {status}{output_tail}", reason.message, member.label);
    baseline_error(&detail, hint)
}

fn baseline_error(detail: &str, hint: &str) -> Error {
    Error::refused("the run without faults fails", hint).detail(detail)
}
