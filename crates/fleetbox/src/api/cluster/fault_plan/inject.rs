//! Owns causing and healing a single planned fault. Dropping an [`ActivePlanFault`] also heals the fault, as far as
//! that is possible without waiting. It must not know when a fault begins or ends.

use super::PlannedFault;
use super::clock::PlanClock;
use super::storage::slow_flushes;
use crate::api::cluster::{Cluster, Link};
use crate::api::fault::FaultGuard;
use crate::api::vm::Vm;
use crate::base::erased::join::{join_all, try_join_all};
use crate::base::error::Result;
use crate::control::client::OutageHold;
use crate::control::message::Outage;
use crate::model::spec::Name;

/// A fault that is active.
pub(super) enum ActivePlanFault {
    Guarded(Vec<FaultGuard>),
    Paused(OutageHold),
    /// Members whose power is cut. The holder boots them when this is dropped.
    Off {
        vms: Vec<Name>,
        outage: OutageHold,
    },
    Clock(ShiftedClock),
}

/// Causes the fault, and returns when it is active. `clocks` are those of its members.
pub(super) async fn begin(
    cluster: &Cluster,
    fault: &PlannedFault,
    clocks: &[&PlanClock],
) -> Result<ActivePlanFault> {
    let clock = clocks[0];
    let network_fault = match fault {
        PlannedFault::Cut { from, to } => cluster.cut(from, to).await?,
        PlannedFault::Partition { groups } => cluster.partition(groups).await?,
        PlannedFault::Isolate { vm } => cluster.isolate(vm).await?,
        PlannedFault::Link { vm, peer, impairment, seed } => {
            let mut link = Link::new(cluster.clone(), vm, peer.as_deref());
            (link.impairment, link.seed) = (*impairment, *seed);
            link.apply().await?
        }
        PlannedFault::Pause { vm } => {
            let outage = cluster.client().outage(&cluster.member(vm)?, Outage::Paused).await?;
            return Ok(ActivePlanFault::Paused(outage));
        }
        PlannedFault::PowerCut { vm } => {
            clock.note_power_cut();
            let vm = cluster.member(vm)?;
            let outage = cluster.client().outage(&vm, Outage::Off).await?;
            return Ok(ActivePlanFault::Off { vms: vec![vm], outage });
        }
        PlannedFault::TornCut { .. }
        | PlannedFault::Blackout { .. }
        | PlannedFault::CutAtFlush { .. }
        | PlannedFault::CutAfterAck { .. } => {
            let vms = fault
                .members()
                .into_iter()
                .map(|vm| cluster.member(vm))
                .collect::<Result<Vec<_>>>()?;
            clocks.iter().copied().for_each(PlanClock::note_power_cut);
            let outage = cluster.client().power_cut(vms.clone(), fault.torn_seed(), true).await?;
            return Ok(ActivePlanFault::Off { vms, outage });
        }
        PlannedFault::SlowFlush { vm, by } => {
            return slow_flushes(&cluster.vm(vm)?, *by).await.map(ActivePlanFault::Guarded);
        }
        PlannedFault::Damage { .. } => unreachable!("`storage::damage` injects it"),
        // The plan's `PlanServers` inject and heal these.
        PlannedFault::Kill { .. }
        | PlannedFault::PauseProcess { .. }
        | PlannedFault::Run { .. } => {
            return Ok(ActivePlanFault::Guarded(Vec::new()));
        }
        PlannedFault::ClockJump { vm, by_ms } => {
            let vm = cluster.vm(vm)?;
            let power_cuts = clock.power_cuts();
            clock.jump(&vm, *by_ms, power_cuts).await?;
            return Ok(ActivePlanFault::Clock(ShiftedClock {
                vm,
                by_ms: *by_ms,
                power_cuts,
                is_shifted: true,
            }));
        }
    };
    Ok(ActivePlanFault::Guarded(vec![network_fault]))
}

impl ActivePlanFault {
    /// Heals the fault and returns when that is done. A member that was off then answers again.
    pub(super) async fn heal(self, cluster: &Cluster, clocks: &[&PlanClock]) -> Result<()> {
        match self {
            Self::Guarded(faults) => {
                try_join_all(faults.into_iter().map(FaultGuard::heal)).await.map(drop)
            }
            Self::Paused(outage) => outage.end().await,
            Self::Off { vms, outage } => {
                let restarts = join_all(vms.iter().map(|vm| restart(cluster, vm.as_str()))).await;
                // The holder detaches the member again if it was detached before, and boots it if the restart failed.
                let outage_ended = outage.end().await;
                restarts.into_iter().try_for_each(|vm| vm.map(drop)).and(outage_ended)
            }
            Self::Clock(mut shifted) => {
                clocks[0].jump(&shifted.vm, -shifted.by_ms, shifted.power_cuts).await?;
                shifted.is_shifted = false;
                Ok(())
            }
        }
    }
}

async fn restart(cluster: &Cluster, vm: &str) -> Result<Vm> {
    // `add` would create a member again that was removed meanwhile.
    cluster.engine().find(cluster.member(vm)?).await?;
    cluster.add(vm).await
}

/// A guest whose clock was moved. Dropping this moves the clock back.
pub(super) struct ShiftedClock {
    vm: Vm,
    by_ms: i64,
    /// The power cuts before the jump.
    power_cuts: u64,
    is_shifted: bool,
}

impl Drop for ShiftedClock {
    fn drop(&mut self) {
        if !self.is_shifted {
            return;
        }
        // Without a runtime the clock cannot be moved back.
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        let (vm, by_ms) = (self.vm.clone(), self.by_ms);
        runtime.spawn(async move {
            if let Err(e) = vm.clock_jump(-by_ms).await {
                log::warn!("failed to move the clock back: {}", e.report());
            }
        });
    }
}
