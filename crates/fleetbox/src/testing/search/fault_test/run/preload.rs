//! Ages the cluster's data before any fault, with writes of the clients or with the user's command.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::{RunStop, TestRun};
use crate::base::error::Error;
use crate::testing::search::fault_test::clients::{ClientCommand, RETRY_INTERVAL};
use crate::testing::search::report::Anomaly;

const COMMAND_TIMEOUT: Duration = Duration::from_hours(1);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

impl TestRun<'_> {
    /// A fork of the running cluster has the data already.
    pub(in crate::testing::search::fault_test) fn needs_preload(&self) -> bool {
        self.saved.is_none()
            && (self.test.load.preload > 0 || self.test.load.preload_command.is_some())
    }

    /// The cluster must have formed.
    pub(in crate::testing::search::fault_test) async fn preload(&self) -> Result<(), RunStop> {
        let clients = &self.clients;
        clients.progress.send_modify(|progress| progress.is_preloading = true);
        clients.during(self.await_writes()).await?;
        clients.progress.send_modify(|progress| progress.is_preloading = false);
        if self.test.load.preload_command.is_some() {
            self.run_preload_command().await?;
        }
        Ok(())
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
            if !clients.wait_for(self.patience, |progress| progress.acknowledged > count).await {
                return Err(RunStop::Failed(self.no_writes(
                    Anomaly::NoRecovery,
                    &format!("after {count} writes of the preload"),
                )));
            }
        }
    }

    async fn run_preload_command(&self) -> Result<(), RunStop> {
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
        clients.run_command(member, "preload", COMMAND_TIMEOUT).await.map_err(refuse)?;
        let deadline = Instant::now() + self.patience;
        while !clients.learn_values().await {
            if Instant::now() >= deadline {
                return Err(refuse("no member answers a read after it".to_owned()).into());
            }
            sleep(RETRY_INTERVAL).await;
        }
        Ok(())
    }
}
