//! Ages the cluster's data before any fault, with writes of the clients or with the user's command.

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
    /// A fork of the running cluster has the data already.
    pub(crate) fn needs_preload(&self) -> bool {
        self.saved.is_none()
            && (self.test.load.preload > 0 || self.test.load.preload_command.is_some())
    }

    /// The cluster must have formed. Returns what could not be tested.
    pub(crate) async fn preload(&self) -> Result<Option<String>, RunStop> {
        let clients = &self.clients;
        clients.progress.send_modify(|progress| progress.is_preloading = true);
        let readers = clients.hold(HeldClients::Readers, |_| true);
        clients.with_load(self.await_writes()).await?;
        drop(readers);
        clients.progress.send_modify(|progress| progress.is_preloading = false);
        if self.test.load.preload_command.is_none() {
            return Ok(None);
        }
        self.run_preload_command().await
    }

    async fn await_writes(&self) -> Result<(), RunStop> {
        let clients = &self.clients;
        let wanted = self.test.load.preload;
        let mut announce_at = Instant::now();
        loop {
            let count = clients.progress.borrow().acknowledged;
            if count >= wanted {
                clients.drain().await;
                return Ok(());
            }
            if Instant::now() >= announce_at {
                self.test.settings.progress.say(&format!("preloading: {count} of {wanted} writes"));
                announce_at += PROGRESS_INTERVAL;
            }
            if !clients
                .wait_for(self.recovery_limit, |progress| progress.acknowledged > count)
                .await
            {
                return Err(self.no_recovery_stop(&format!("after {count} writes of the preload")));
            }
        }
    }

    async fn run_preload_command(&self) -> Result<Option<String>, RunStop> {
        let clients = &self.clients;
        let writers = clients.probe(ClientCommand::Write).await;
        let member = &clients.servers.members
            [self.find_leader().await?.or(writers.first().copied()).unwrap_or(0)];
        let refuse = |why: String| {
            Error::refused(
                format!("the preload command failed on {}", member.label),
                "try it in a VM",
            )
            .detail(why)
        };
        self.test.settings.progress.say("running the preload command");
        let output =
            clients.run_command(member, "preload", COMMAND_TIMEOUT).await.map_err(refuse)?;
        let limit = self.test.first_value();
        // A register only keeps the last of them.
        let stored = if self.test.has_register() {
            BTreeSet::new()
        } else {
            stored_values(&output, limit).map_err(refuse)?
        };
        let mut values = self
            .values_after_loading()
            .await
            .ok_or_else(|| refuse("no member answers a read after it".to_owned()))?;
        values.retain(|value| *value < limit);
        for value in values.union(&stored) {
            clients.record_preloaded(*value);
        }
        let gap = format!(
            "losses during the preload command, as it printed no line `stored VALUE`; reads showed {} of its values",
            values.len()
        );
        Ok((stored.is_empty() && !self.test.has_register()).then_some(gap))
    }

    /// Where reads may be stale, a later write must show up first. Otherwise the loader's last values would seem to come from nowhere.
    async fn values_after_loading(&self) -> Option<BTreeSet<u32>> {
        let clients = &self.clients;
        let allows_stale = self.test.rules.allows_stale;
        let first_later = clients.next_value.load(Ordering::Relaxed);
        let deadline = Instant::now() + self.recovery_limit;
        loop {
            if allows_stale {
                clients.probe(ClientCommand::Write).await;
            }
            let values = clients.visible_values().await;
            let is_complete =
                |values: &BTreeSet<u32>| !allows_stale || values.last() >= Some(&first_later);
            if values.as_ref().is_some_and(is_complete) || Instant::now() >= deadline {
                return values;
            }
            sleep(RETRY_INTERVAL).await;
        }
    }
}

/// The numbers in the loader's lines `stored VALUE`. A line such as `stored 100 rows` is ordinary output.
fn stored_values(output: &str, limit: u32) -> Result<BTreeSet<u32>, String> {
    let numbers =
        output.lines().filter_map(|line| line.trim().strip_prefix("stored ")?.parse::<u32>().ok());
    let values: BTreeSet<_> = numbers.collect();
    match values.last() {
        Some(last) if *last >= limit => {
            Err(format!("it has stored {last}, but its values must be below {limit}"))
        }
        _ => Ok(values),
    }
}
