//! Measures a *failover*: how long the other members need to accept writes again after the leader has been isolated.
//!
//! This is part of the *baseline*, which measures the system before any plan runs, and stores the results in its
//! *profile*. The failover time determines how long the faults of each *scenario*, a built-in plan, last. By default it
//! also decides whether writes must succeed during faults, because a system with a fixed primary makes no such promise.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout_at};

use super::clients::{ClientCommand, ClientProgress, RETRY_INTERVAL};
use super::profile::SystemProfile;
use super::run::TestRun;
use super::{FaultScenario, FaultTest};
use crate::api::cluster::PlannedFault;
use crate::base::erased::join::join_all;
use crate::base::error::Result;

/// An isolated member gets at least this long to acknowledge a write by itself.
const ISOLATED_WRITE_TIME: Duration = Duration::from_secs(1);

impl FaultTest {
    /// Whether any plan depends on the failover time. A power cut of all members does not, and skipping the measurement
    /// saves a whole recovery timeout if the system never fails over.
    pub(super) fn needs_failover_time(&self) -> bool {
        use FaultScenario::{Blackout, CutAfterAck, CutAtFlush};

        if self.settings.plans_max > 0 || self.settings.plan.is_some() {
            return true;
        }
        let Some(chosen) = &self.scenarios else { return true };
        chosen.iter().any(|scenario| !matches!(scenario, Blackout | CutAfterAck | CutAtFlush))
    }

    /// Returns the failover time, or `None` if there is no failover within the recovery timeout. It also sets the
    /// profile's `writes_alone` if an isolated member acknowledges a write. The clients must be writing.
    ///
    /// If the leader is unknown, each member is isolated in turn, and the longest time counts. Isolating a follower
    /// causes no failover, so that time belongs to the real leader.
    pub(super) async fn measure_failover(
        &self,
        run: &TestRun<'_>,
        profile: &mut SystemProfile,
    ) -> Result<Option<Duration>> {
        let clients = &run.clients;
        let mut longest = Duration::ZERO;
        for isolated in possible_leaders(run, profile).await {
            let label = run.vms[isolated].label().to_owned();
            let isolation = run.fork.isolate(&label).await?;
            let began = Instant::now();
            let fault = PlannedFault::Isolate { vm: label };
            clients.history.fault_began(&fault, None);

            let has_other_member_written = |progress: &ClientProgress| {
                let mut members = progress.members.iter().enumerate();
                members.any(|(index, member)| index != isolated && member.has_write_since(began))
            };
            let has_failed_over =
                clients.wait_for(self.recovery_timeout, has_other_member_written).await;
            longest = longest.max(began.elapsed());

            // Followers that acknowledge writes by themselves would make the failover look instant, so the election of
            // a new leader counts too.
            if has_failed_over && let Some(command) = profile.leader {
                let election = wait_for_new_leader(run, isolated, command);
                if let Ok(elected_at) = timeout_at(began + self.recovery_timeout, election).await {
                    longest = longest.max(elected_at - began);
                }
            }

            // Check whether the isolated member accepts writes too. If the system needs no failover, the others have
            // written almost at once, and this member may just be a little slower, so it gets a minimum time.
            let has_isolated_member_written =
                |progress: &ClientProgress| progress.members[isolated].has_write_since(began);
            let time_left = ISOLATED_WRITE_TIME.saturating_sub(began.elapsed());
            if clients.wait_for(time_left, has_isolated_member_written).await {
                profile.writes_alone = true;
            }

            isolation.heal().await?;
            clients.history.fault_healed(&fault);
            if !has_failed_over {
                return Ok(None);
            }
        }
        Ok(Some(longest))
    }
}

/// Returns the indexes of the members that claim to be the leader, or of all members if the leader is unknown.
pub(super) async fn possible_leaders(run: &TestRun<'_>, profile: &SystemProfile) -> Vec<usize> {
    let leaders = match profile.leader {
        Some(command) => run.clients.probe(command).await,
        None => Vec::new(),
    };
    if leaders.is_empty() { (0..run.vms.len()).collect() } else { leaders }
}

/// Polls the other members until `leader_command` succeeds on one of them, and returns when that poll began.
async fn wait_for_new_leader(
    run: &TestRun<'_>,
    old_leader: usize,
    leader_command: ClientCommand,
) -> Instant {
    loop {
        let asked_at = Instant::now();
        let others = (0..run.vms.len()).filter(|member| *member != old_leader);
        let claims =
            join_all(others.map(|member| run.clients.probe_one(member, leader_command))).await;
        if claims.contains(&true) {
            return asked_at;
        }
        sleep(RETRY_INTERVAL).await;
    }
}
