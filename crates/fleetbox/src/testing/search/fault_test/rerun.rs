//! Uses the measurements that a finding has stored with its plan, to try that plan before anything is measured again.
//!
//! The program or the host may have changed since. So this early run can only show that the bug is still there. If it does
//! not, the test starts from the beginning, and only its later runs count toward a pass.

use std::time::Duration;

use serde::Deserialize;

use super::FaultTest;
use super::clients::ClientCommand;
use super::profile::SystemProfile;
use crate::api::cluster::FaultPlan;
use crate::base::erased::json;
use crate::testing::search::parallel::OVERLOAD_ANOMALIES;
use crate::testing::search::report::RunFailure;

const STORED_TIME_MAX: Duration = Duration::from_hours(1);

/// `page` writes this into the plan's file.
#[derive(Deserialize)]
pub(super) struct StoredMeasurements {
    /// The kind of the finding.
    finding: String,
    pub system: SystemProfile,
}

impl StoredMeasurements {
    /// Returns the plan's measurements, with this test's options applied. `None` if it has none, or if they do not fit.
    pub(super) fn from_plan(plan: &FaultPlan, test: &FaultTest) -> Option<Self> {
        let mut stored: Self = json::from_slice(plan.measurements.as_ref()?.as_bytes()).ok()?;
        let system = &mut stored.system;
        let times = [system.start_time, system.formation_time, system.operation_timeout?];
        let is_plausible = times.iter().chain(&system.failover).all(|it| *it <= STORED_TIME_MAX);
        let finds_leader_alike =
            test.leader.is_some() == (system.leader == Some(ClientCommand::Leader));
        let has_needed_leader = system.leader.is_some() || !plan.has_roles();
        system.operation_timeout = test.operation_timeout.or(system.operation_timeout);
        system.all_answer_reads |= test.requires_all_reads;
        system.apply_availability(test.availability);
        (is_plausible && finds_leader_alike && has_needed_leader).then_some(stored)
    }

    /// Outdated timeouts can make a system look unavailable, so an outage only counts if the stored finding was one too.
    pub(super) fn is_conclusive(&self, failure: &RunFailure) -> bool {
        failure.kind.as_str() == self.finding || !OVERLOAD_ANOMALIES.contains(&failure.kind)
    }
}
