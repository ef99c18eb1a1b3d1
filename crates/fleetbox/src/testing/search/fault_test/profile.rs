//! What the baseline has learned about the system, and which checks that turns off.

use std::sync::OnceLock;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::Availability;
use super::clients::ClientCommand;
use super::storage::StorageProfile;
use crate::api::cluster::PlanKind;
use crate::testing::search::server_state::ServerProfile;

/// The default assumes nothing. A finding stores the fields that a rerun of its plan needs (`rerun`).
#[derive(Clone, Default, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "the facts are independent")]
pub(super) struct SystemProfile {
    pub members: Vec<String>,
    #[serde(skip)]
    pub servers: Vec<ServerProfile>,
    /// The faults that work with these VMs and servers.
    #[serde(skip)]
    pub kinds: Vec<PlanKind>,
    /// Whether runs can be forks of running servers.
    #[serde(skip)]
    pub can_be_saved: bool,
    pub start_time: Duration,
    /// How long the servers had been running before their first fault.
    pub formation_time: Duration,
    pub operation_timeout: Option<Duration>,
    /// If so, they must all do these again after the faults.
    pub all_answer_reads: bool,
    pub all_accept_writes: bool,
    /// The command that only succeeds on the leader.
    pub leader: Option<ClientCommand>,
    pub failover: Option<Duration>,
    #[serde(skip)]
    pub needs_majority_progress: bool,
    /// An isolated member has acknowledged a write, so no other member is ever necessary.
    pub writes_alone: bool,
    /// Whether any bare majority of a healthy cluster can write. That is only tried once a run has raised the question.
    #[serde(skip)]
    pub works_with_bare_majority: OnceLock<bool>,
    /// Only known if a plan needs it.
    pub pause_stops_clocks: Option<bool>,
    #[serde(skip)]
    pub storage: StorageProfile,
}

impl SystemProfile {
    /// The failover must have been measured.
    pub(super) fn apply_availability(&mut self, availability: Availability) {
        self.needs_majority_progress = match availability {
            Availability::Auto => self.failover.is_some(),
            chosen => chosen == Availability::Majority,
        };
    }

    pub(super) fn has_durable_disks(&self) -> bool {
        self.kinds.contains(&PlanKind::TornCut)
    }

    /// Why a member cannot be made necessary for a write.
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

    /// What the system's own behaviour has kept from being checked.
    pub(super) fn not_tested(&self, availability: Availability) -> Vec<String> {
        let mut gaps = Vec::new();
        if self.members.len() < 2 {
            return gaps;
        }
        if availability == Availability::Auto && !self.needs_majority_progress {
            gaps.push("writes during faults, as no failover was seen; --availability majority requires them".to_owned());
        }
        if !self.all_answer_reads {
            gaps.push("reads on every member, as some refuse them without faults, so their data was only checked while they led; --require-all-reads requires them".to_owned());
        }
        if let Some(why) = self.rejoin_proof_obstacle() {
            gaps.push(format!("whether each member takes part in writes again, as {why}"));
        }
        if self.pause_stops_clocks == Some(false) {
            gaps.push("pause-isolated and leases across a pause, as clocks run on in a paused VM; use --backend qemu".to_owned());
        }
        gaps
    }

    /// Long enough for a failover, and for as much work again under the new leader.
    pub(super) fn fault_length(&self) -> Duration {
        let reaction = self.failover.or(self.operation_timeout).unwrap_or_default();
        Duration::from_secs(((reaction * 2).as_secs() + 1).max(4))
    }
}
