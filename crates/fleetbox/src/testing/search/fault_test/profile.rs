//! The *profile* of the system under test: what the test has measured about it before any plan runs (the *baseline*),
//! and what follows from that.
//!
//! Later runs take their timeouts and fault durations from the profile. They also only require what the healthy system
//! has shown that it can do. If followers refuse reads even without faults, for example, they need not answer reads
//! after the faults either. The report lists each check that is skipped for such a reason.

use std::sync::OnceLock;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::Availability;
use super::clients::ClientCommand;
use super::storage::StorageProfile;
use crate::api::cluster::PlanKind;
use crate::testing::search::server_state::ServerProfile;

const FAULT_LENGTH_MIN_S: u64 = 4;

/// The default profile assumes nothing about the system. A stored failure (a *finding*) includes the serialized fields
/// in its plan file, so that the plan can run again without a baseline (`rerun`).
#[derive(Clone, Default, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "the facts are independent")]
pub(super) struct SystemProfile {
    /// The labels of the VMs that run servers.
    pub members: Vec<String>,
    /// One entry for each of the `members`.
    #[serde(skip)]
    pub servers: Vec<ServerProfile>,
    /// The kinds of fault that work with these VMs and servers.
    #[serde(skip)]
    pub kinds: Vec<PlanKind>,
    /// Whether the cluster can be saved while its servers run, so that runs need not start their own servers.
    #[serde(skip)]
    pub can_be_saved: bool,
    /// The time from starting the servers until the cluster accepted writes and reads.
    pub start_time: Duration,
    /// How long the baseline's servers had been running before their first fault. A run that starts its own servers
    /// waits as long, unless the test has a ready command.
    pub formation_time: Duration,
    /// `None` until it has been measured.
    pub operation_timeout: Option<Duration>,
    /// Every member answers reads, and must therefore do so again after the faults.
    pub all_answer_reads: bool,
    /// Every member accepts writes, and must therefore do so again after the faults.
    pub all_accept_writes: bool,
    /// The command that only succeeds on the leader, or `None` if the leader cannot be identified.
    pub leader: Option<ClientCommand>,
    /// How long the cluster took to replace an isolated leader. `None` if it never did, or if that was not measured.
    pub failover: Option<Duration>,
    /// Writes must succeed during a fault if a majority of the members can communicate.
    #[serde(skip)]
    pub needs_majority_progress: bool,
    /// An isolated member has acknowledged a write, so writes do not depend on any other member.
    pub writes_alone: bool,
    /// Whether a healthy cluster can write with any *bare majority*, which is just over half of its members. This is
    /// only tested once a run has failed to do so (`FaultTest::run_plan`).
    #[serde(skip)]
    pub works_with_bare_majority: OnceLock<bool>,
    /// Whether pausing a VM stops its clocks. This is only measured if the test's scenarios or plan depend on it.
    pub pause_stops_clocks: Option<bool>,
    #[serde(skip)]
    pub storage: StorageProfile,
}

impl SystemProfile {
    /// Decides whether writes must succeed during faults. Call this after the failover has been measured.
    pub(super) fn apply_availability(&mut self, availability: Availability) {
        self.needs_majority_progress = match availability {
            Availability::Auto => self.failover.is_some(),
            Availability::Majority => true,
            Availability::Healed => false,
        };
    }

    pub(super) fn has_durable_disks(&self) -> bool {
        // A *durable* disk loses its unflushed writes in a power cut. The baseline only lists torn cuts, which keep
        // some of those writes, if every member has such a disk.
        self.kinds.contains(&PlanKind::TornCut)
    }

    /// Returns why this system cannot be tested with the *rejoin proof* (`run/proof.rs`), which shows that a member is
    /// back by making a write depend on it.
    pub(super) fn rejoin_proof_obstacle(&self) -> Option<&'static str> {
        if !self.needs_majority_progress {
            Some("that needs --availability majority")
        } else if self.writes_alone {
            Some("an isolated member acknowledges writes by itself")
        } else if self.works_with_bare_majority.get() == Some(&false) {
            Some("a bare majority cannot write even without earlier faults")
        } else {
            None
        }
    }

    /// Describes each check that the test skips because of how the system behaves, for the report.
    pub(super) fn not_tested(&self, availability: Availability) -> Vec<String> {
        let mut gaps = Vec::new();
        // All of these checks concern replication.
        if self.members.len() < 2 {
            return gaps;
        }
        if availability == Availability::Auto && !self.needs_majority_progress {
            gaps.push("writes during faults, as no failover was seen; --availability majority requires them".to_owned());
        }
        if !self.all_answer_reads {
            gaps.push("reads on every member, as some refuse them without faults, so their data was only checked while they led; --require-all-reads requires them".to_owned());
        }
        if let Some(reason) = self.rejoin_proof_obstacle() {
            gaps.push(format!("whether each member takes part in writes again, as {reason}"));
        }
        if self.pause_stops_clocks == Some(false) {
            gaps.push("pause-isolated and leases across a pause, as clocks run on in a paused VM; use --backend qemu".to_owned());
        }
        gaps
    }

    /// Returns the usual duration of a fault, in whole seconds. It is long enough for a failover, and for the same time
    /// again under the new leader. Without a failover, the operation timeout takes its place.
    pub(super) fn fault_length(&self) -> Duration {
        let reaction_time = self.failover.or(self.operation_timeout).unwrap_or_default();
        let length_s = (reaction_time * 2).as_secs() + 1;
        Duration::from_secs(length_s.max(FAULT_LENGTH_MIN_S))
    }
}
