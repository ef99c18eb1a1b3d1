//! What a fault test does for each kind of fault besides injecting it, and how it sees that the fault has had its effect.
//!
//! The plan injects the faults (`api/cluster/fault_plan/inject.rs`). Meanwhile `witness` keeps collecting `evidence`, which
//! each kind judges with a pure function. The kinds are in `network`, `pause` and `machine`, and those that hit the server
//! are here.

mod evidence;
#[cfg(feature = "unstable-fuzz")]
pub(super) mod fuzz;
mod machine;
pub(super) mod network;
pub(super) mod pause;
#[cfg(test)]
mod tests;
mod witness;

use tokio::time::Instant;

use self::evidence::{FaultView, ObservedFault, PhaseEvidence};
pub(super) use self::witness::Witness;
use super::clients::Clients;
use crate::api::cluster::{PlanKind, PlannedFault};
use crate::testing::search::agent::MemberRequest;
use crate::testing::search::history::FaultEffect;

/// Tells a member's clients and its agent that a fault of this kind has begun or ended there.
pub(super) fn announce(clients: &Clients<'_>, member: usize, kind: PlanKind, is_active: bool) {
    clients.progress.send_modify(|progress| {
        let member = &mut progress.members[member];
        if is_active && kind.restarts_server() {
            member.interrupted = Some(Instant::now());
        }
        if kind == PlanKind::Pause {
            member.is_paused = is_active;
        }
    });
    if matches!(kind, PlanKind::Pause | PlanKind::PauseProcess | PlanKind::SlowFlush)
        && let Some(agent) = clients.servers.members[member].agent()
    {
        agent.tell(&MemberRequest::NoteStall { is_stalled: is_active });
    }
}

fn combined(parts: impl Iterator<Item = FaultEffect>) -> FaultEffect {
    parts.max().unwrap_or(FaultEffect::Unobservable)
}

impl PhaseEvidence {
    fn effect(&self, fault: &ObservedFault) -> FaultEffect {
        let place_of = |label: &str| self.vms.iter().position(|vm| vm.label == label);
        let places: Option<Vec<_>> = fault.step.fault.members().into_iter().map(place_of).collect();
        let Some(places) = places else { return FaultEffect::Unknown };
        let first = places[0];
        let others = || (0..self.vms.len()).filter(|other| *other != first);
        let view = FaultView { evidence: self, fault };
        match &fault.step.fault {
            PlannedFault::Kill { .. } | PlannedFault::PauseProcess { .. } => view.of_server(first),
            // Its exit code is the evidence, and a failure has its own report.
            PlannedFault::Run { .. } => FaultEffect::Seen,
            _ if !self.are_guests_real => FaultEffect::Unobservable,
            PlannedFault::Cut { .. } => view.of_cut(first, places[1]),
            PlannedFault::Isolate { .. } => combined(
                others().flat_map(|other| [view.of_cut(first, other), view.of_cut(other, first)]),
            ),
            PlannedFault::Partition { groups } => {
                let group_of =
                    |place: usize| groups.iter().position(|it| it.contains(&self.vms[place].label));
                let pairs = places.iter().flat_map(|from| places.iter().map(|to| [*from, *to]));
                combined(
                    pairs
                        .filter(|[from, to]| group_of(*from) != group_of(*to))
                        .map(|[from, to]| view.of_cut(from, to)),
                )
            }
            PlannedFault::Link { impairment, .. } => {
                let peers = others().filter(|other| places.get(1).is_none_or(|peer| peer == other));
                combined(peers.map(|peer| view.of_link(first, peer, impairment)))
            }
            PlannedFault::Pause { .. } => view.of_pause(first),
            #[expect(clippy::cast_precision_loss, reason = "a hundred years have 42 bits")]
            PlannedFault::ClockJump { by_ms, .. } => view.of_jump(first, *by_ms as f64 / 1000.0),
            PlannedFault::SlowFlush { by, .. } => view.of_slow_flush(first, *by),
            PlannedFault::Damage { vm, .. } if self.damaged.contains(vm) => FaultEffect::Seen,
            PlannedFault::Damage { .. } => FaultEffect::Absent("no file has changed".to_owned()),
            PlannedFault::PowerCut { .. }
            | PlannedFault::TornCut { .. }
            | PlannedFault::Blackout { .. }
            | PlannedFault::CutAtFlush { .. }
            | PlannedFault::CutAfterAck { .. } => {
                combined(places.iter().map(|vm| view.of_power_cut(*vm)))
            }
        }
    }
}

impl FaultView<'_> {
    fn of_server(&self, vm: usize) -> FaultEffect {
        if self.within(vm).any(|sample| sample.seen.is_server_active) {
            return FaultEffect::Absent(format!("the server on {} was running", self.label(vm)));
        }
        self.within(vm).next().map_or(FaultEffect::Unknown, |_| FaultEffect::Seen)
    }
}
