//! *Preloads* the cluster with data before any fault, so that the test covers a store that has already grown and
//! compacted its files.
//!
//! The data comes from the clients' own writes (`--preload`), from a command of the user's (`--preload-command`), or
//! from both. The command writes behind the clients' backs, so its values are added to the history afterwards as
//! acknowledged writes. The checkers then require them like any other value.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::{RunStop, TestRun};
use crate::base::error::Error;
use crate::testing::search::fault_test::clients::{ClientCommand, HeldClients, RETRY_INTERVAL};

const COMMAND_TIMEOUT: Duration = Duration::from_hours(1);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

impl TestRun<'_> {
    /// Whether this run has to preload its cluster. A cluster restored from the test's snapshot (`saved`) already
    /// contains the data.
    pub(crate) fn needs_preload(&self) -> bool {
        self.saved.is_none()
            && (self.test.load.preload > 0 || self.test.load.preload_command.is_some())
    }

    /// Preloads a cluster that has formed. Returns a `not tested` line for the report if values could have been lost
    /// unnoticed.
    pub(crate) async fn preload(&self) -> Result<Option<String>, RunStop> {
        // The writers work at full speed. The readers are stopped, since each read would add the whole growing set to
        // the history.
        let clients = &self.clients;
        clients.progress.send_modify(|progress| progress.is_preloading = true);
        let reader_hold = clients.hold(HeldClients::Readers, |_| true);
        clients.with_load(self.await_preload_writes()).await?;
        drop(reader_hold);
        clients.progress.send_modify(|progress| progress.is_preloading = false);

        if self.test.load.preload_command.is_none() {
            return Ok(None);
        }
        self.run_preload_command().await
    }

    /// Waits until enough writes have been acknowledged. That may take any time, as long as they keep succeeding.
    async fn await_preload_writes(&self) -> Result<(), RunStop> {
        let clients = &self.clients;
        let wanted = self.test.load.preload;
        let mut next_message_at = Instant::now();
        loop {
            let count = clients.progress.borrow().acknowledged;
            if count >= wanted {
                clients.drain().await;
                return Ok(());
            }
            if Instant::now() >= next_message_at {
                self.test.settings.progress.say(&format!("preloading: {count} of {wanted} writes"));
                next_message_at += PROGRESS_INTERVAL;
            }
            if !clients
                .wait_for(self.recovery_limit, |progress| progress.acknowledged > count)
                .await
            {
                return Err(self.no_recovery_stop(&format!("after {count} writes of the preload")));
            }
        }
    }

    /// Runs the user's command on one member, and records the values that it has stored.
    async fn run_preload_command(&self) -> Result<Option<String>, RunStop> {
        // Prefer the leader, and otherwise any member that accepts writes.
        let clients = &self.clients;
        let writers = clients.probe(ClientCommand::Write).await;
        let leader = self.find_leader().await?;
        let member_index = leader.or(writers.first().copied()).unwrap_or(0);
        let member = &clients.servers.members[member_index];
        let command_error = |detail: String| {
            let message = format!("the preload command failed on {}", member.label);
            Error::refused(message, "try it in a VM").detail(detail)
        };

        self.test.settings.progress.say("running the preload command");
        let output =
            clients.run_command(member, "preload", COMMAND_TIMEOUT).await.map_err(command_error)?;

        // There are two sources for the command's values: the lines that it has printed, and what reads show now. Only
        // the printed lines can reveal a value that was lost while the command ran. A test of a single value (a
        // *register*) keeps just the last one, so the lines are ignored there.
        let first_client_value = self.test.first_value();
        let printed = if self.test.has_register() {
            BTreeSet::new()
        } else {
            parse_stored_values(&output, first_client_value).map_err(command_error)?
        };
        let Some(mut visible) = self.values_after_loading().await else {
            return Err(command_error("no member answers a read after it".to_owned()).into());
        };
        // The clients' own values, which count up from `first_client_value`, are already in the history.
        visible.retain(|value| *value < first_client_value);
        for value in visible.union(&printed) {
            clients.record_preloaded(*value);
        }

        if !printed.is_empty() || self.test.has_register() {
            return Ok(None);
        }
        Ok(Some(format!(
            "losses during the preload command, as it printed no line `stored VALUE`; reads showed {} of its values",
            visible.len()
        )))
    }

    /// Returns the values that reads show after the command has ended, or `None` if no member answers.
    ///
    /// If reads may be stale, they may not show the command's last values yet. Those values would appear later without
    /// a recorded write, and be reported as unexpected. So this makes new writes as markers, and reads until one of
    /// them is visible. If none appears within the time allowed for a recovery, it returns the latest result anyway.
    async fn values_after_loading(&self) -> Option<BTreeSet<u32>> {
        let clients = &self.clients;
        let allows_stale = self.test.rules.allows_stale;
        let first_marker = clients.next_value.load(Ordering::Relaxed);
        let deadline = Instant::now() + self.recovery_limit;
        loop {
            if allows_stale {
                clients.probe(ClientCommand::Write).await;
            }
            let values = clients.visible_values().await;

            let is_up_to_date = match &values {
                Some(values) if allows_stale => {
                    // The clients' values only grow, so any value from `first_marker` up was written after the command.
                    values.last().is_some_and(|largest| *largest >= first_marker)
                }
                Some(_) => true,
                None => false,
            };
            if is_up_to_date || Instant::now() >= deadline {
                return values;
            }
            sleep(RETRY_INTERVAL).await;
        }
    }
}

/// Returns the values in the command's lines `stored VALUE`, which must all be below `limit`. A line such as
/// `stored 100 rows` is ordinary output.
fn parse_stored_values(output: &str, limit: u32) -> Result<BTreeSet<u32>, String> {
    let mut values = BTreeSet::new();
    for line in output.lines() {
        if let Some(text) = line.trim().strip_prefix("stored ")
            && let Ok(value) = text.parse::<u32>()
        {
            values.insert(value);
        }
    }

    if let Some(largest) = values.last()
        && *largest >= limit
    {
        return Err(format!("it has stored {largest}, but its values must be below {limit}"));
    }
    Ok(values)
}
