//! Reads the measurements that a finding stores in its plan file, so that the plan can run again without a baseline.
//!
//! A *finding* is the stored failure of an earlier test, and the *baseline* is the slow first part of a test, which
//! measures the system to choose its timeouts. Without a baseline, a user who is testing a fix learns quickly if the
//! bug is still there. But the program or the host may have changed since the measurements were taken, so this early
//! run can only fail the test. If it passes, the test starts from the beginning, and only the later runs count toward a
//! pass.

use std::time::Duration;

use serde::Deserialize;

use super::FaultTest;
use super::clients::ClientCommand;
use super::profile::SystemProfile;
use crate::api::cluster::FaultPlan;
use crate::base::erased::json;
use crate::testing::search::parallel::OVERLOAD_ANOMALIES;
use crate::testing::search::report::RunFailure;

/// Measurements that contain a longer time are implausible, and are ignored.
const STORED_TIME_MAX: Duration = Duration::from_hours(1);

/// The JSON in a plan file's `# measured:` line, which `search/page.rs` writes.
#[derive(Deserialize)]
pub(super) struct StoredMeasurements {
    /// The kind of anomaly that was found, such as `lost`.
    finding: String,
    pub system: SystemProfile,
}

impl StoredMeasurements {
    /// Returns the plan's measurements, adjusted to this test's options. Returns `None` if the plan contains none, or
    /// if they are unusable for this test.
    pub(super) fn from_plan(plan: &FaultPlan, test: &FaultTest) -> Option<Self> {
        let text = plan.measurements.as_ref()?;
        let mut stored: Self = json::from_slice(text.as_bytes()).ok()?;
        let system = &mut stored.system;

        let times = [system.start_time, system.formation_time, system.operation_timeout?];
        let is_plausible =
            times.iter().chain(&system.failover).all(|time| *time <= STORED_TIME_MAX);
        // The user may have added or removed `--leader` since the finding. The stored profile would then ignore the new
        // command, or call one that no longer exists.
        let finds_leader_the_same_way =
            test.leader.is_some() == (system.leader == Some(ClientCommand::Leader));
        // A role such as `@leader` can only be replaced with a member if the leader can be identified.
        let can_resolve_roles = system.leader.is_some() || !plan.has_roles();
        if !(is_plausible && finds_leader_the_same_way && can_resolve_roles) {
            return None;
        }

        // Explicit options override what was measured.
        system.operation_timeout = test.operation_timeout.or(system.operation_timeout);
        system.all_answer_reads |= test.requires_all_reads;
        system.apply_availability(test.availability);
        Some(stored)
    }

    /// Whether a failure of the early run counts as a finding. Outdated timeouts can make a correct system look
    /// unavailable, so a failure that depends on a timeout only counts if the stored finding was of the same kind.
    pub(super) fn is_conclusive(&self, failure: &RunFailure) -> bool {
        failure.kind.as_str() == self.finding || !OVERLOAD_ANOMALIES.contains(&failure.kind)
    }
}
