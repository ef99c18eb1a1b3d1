//! Injects and heals each kind of fault, and checks whether a fault really affected the guests.
//!
//! A fault test must not pass merely because its faults did nothing. So each file here contains both the code that
//! injects its kinds of fault, and the rule that looks for their effect in samples taken from the guests.
//!
//! 1. When a step is due, `run.rs` calls [`begin`], and later [`ActivePlanFault::heal`].
//! 2. Meanwhile, a fault test keeps sampling every guest. `evidence` defines those samples.
//! 3. The test calls [`PhaseEvidence::effect`] for each fault. That function does no I/O.
//!
//! The functions in this file only dispatch to `network`, `power`, `pause`, `clock_jump`, `storage` or `server`.

mod clock_jump;
pub(crate) mod evidence;
#[cfg(feature = "unstable-fuzz")]
pub(crate) mod fuzz;
mod network;
mod pause;
pub(super) mod power;
pub(super) mod server;
pub(super) mod storage;
#[cfg(test)]
mod tests;

use self::clock_jump::ShiftedClock;
use self::evidence::{FaultEffect, FaultView, ObservedFault, PhaseEvidence, combined_effect};
use self::power::MembersOff;
use super::PlannedFault;
use super::clock::PlanClock;
use crate::api::cluster::Cluster;
use crate::api::fault::FaultGuard;
use crate::base::erased::join::try_join_all;
use crate::base::error::Result;
use crate::control::client::OutageHold;

/// An injected fault, with the state needed to heal it.
///
/// Dropping it also heals the fault, as far as that is possible without waiting, so a cancelled plan cleans up after
/// itself.
pub(super) enum ActivePlanFault {
    /// Network or disk faults. Empty if the step leaves nothing for this module to heal.
    Guarded(Vec<FaultGuard>),
    /// A connection to the cluster's background process, which keeps the VM paused for as long as it is open.
    Paused(OutageHold),
    Off(MembersOff),
    Clock(ShiftedClock),
}

/// Injects the fault, and returns once it is active. `clocks` has one entry for each of `fault.members()`, in order.
pub(super) async fn begin(
    cluster: &Cluster,
    fault: &PlannedFault,
    clocks: &[&PlanClock],
) -> Result<ActivePlanFault> {
    use ActivePlanFault::{Clock, Guarded, Off, Paused};
    Ok(match fault {
        PlannedFault::Cut { .. }
        | PlannedFault::Partition { .. }
        | PlannedFault::Isolate { .. }
        | PlannedFault::Link { .. } => Guarded(vec![network::inject(cluster, fault).await?]),
        PlannedFault::Pause { vm } => Paused(pause::pause(cluster, vm).await?),
        PlannedFault::PowerCut { .. }
        | PlannedFault::TornCut { .. }
        | PlannedFault::Blackout { .. }
        | PlannedFault::CutAtFlush { .. }
        | PlannedFault::CutAfterAck { .. } => Off(power::cut(cluster, fault, clocks).await?),
        PlannedFault::ClockJump { vm, by_ms } => {
            Clock(clock_jump::jump(cluster.vm(vm)?, *by_ms, clocks[0]).await?)
        }
        PlannedFault::SlowFlush { vm, by } => {
            Guarded(storage::slow_flushes(&cluster.vm(vm)?, *by).await?)
        }
        PlannedFault::Damage { .. } => unreachable!("`storage::damage` injects it"),
        // `run.rs` passes these to the fault test's `PlanServers`, so there is nothing to inject or heal here.
        PlannedFault::Kill { .. }
        | PlannedFault::PauseProcess { .. }
        | PlannedFault::Run { .. } => Guarded(Vec::new()),
    })
}

impl ActivePlanFault {
    /// Heals the fault. After a power cut, this waits until the members respond again.
    pub(super) async fn heal(self, cluster: &Cluster, clocks: &[&PlanClock]) -> Result<()> {
        match self {
            Self::Guarded(faults) => {
                try_join_all(faults.into_iter().map(FaultGuard::heal)).await.map(drop)
            }
            Self::Paused(outage) => outage.end().await,
            Self::Off(members) => members.boot(cluster).await,
            Self::Clock(shifted) => shifted.move_back(clocks[0]).await,
        }
    }
}

impl PhaseEvidence {
    /// Decides from the samples collected so far whether this fault had its effect. `Unknown` makes the test wait for
    /// more samples, whereas `Unobservable` says that none could tell.
    pub(crate) fn effect(&self, fault: &ObservedFault) -> FaultEffect {
        // The rules identify a VM by its index in `self.vms`.
        let mut members = Vec::new();
        for label in fault.step.fault.members() {
            let Some(index) = self.vms.iter().position(|vm| vm.label == label) else {
                return FaultEffect::Unknown;
            };
            members.push(index);
        }

        let first = members[0];
        let view = FaultView { evidence: self, fault };
        match &fault.step.fault {
            PlannedFault::Kill { .. } | PlannedFault::PauseProcess { .. } => {
                view.server_effect(first)
            }
            // The command's exit code shows that it ran, and a failure is reported separately.
            PlannedFault::Run { .. } => FaultEffect::Seen,
            // The remaining rules depend on a guest's own network, boot, clocks or disks. The fake guests of fleetbox's
            // own tests have none of those.
            _ if !self.are_guests_real => FaultEffect::Unobservable,
            PlannedFault::Cut { .. } => view.cut_effect(first, members[1]),
            PlannedFault::Partition { groups } => view.partition_effect(groups, &members),
            PlannedFault::Isolate { .. } => view.isolation_effect(first),
            PlannedFault::Link { impairment, .. } => {
                view.link_fault_effect(first, members.get(1).copied(), impairment)
            }
            PlannedFault::Pause { .. } => view.pause_effect(first),
            PlannedFault::PowerCut { .. }
            | PlannedFault::TornCut { .. }
            | PlannedFault::Blackout { .. }
            | PlannedFault::CutAtFlush { .. }
            | PlannedFault::CutAfterAck { .. } => {
                combined_effect(members.iter().map(|vm| view.power_cut_effect(*vm)))
            }
            PlannedFault::ClockJump { by_ms, .. } => view.clock_jump_effect(first, *by_ms),
            PlannedFault::SlowFlush { by, .. } => view.slow_flush_effect(first, *by),
            PlannedFault::Damage { vm, .. } => view.damage_effect(vm),
        }
    }
}
