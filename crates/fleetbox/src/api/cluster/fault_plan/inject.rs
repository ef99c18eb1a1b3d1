//! Injects and heals a single planned fault. `run` decides when.
//!
//! Dropping an [`ActivePlanFault`] also heals the fault, as far as that is possible without waiting, so a cancelled
//! plan cleans up after itself.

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

/// An injected fault, with the state needed to heal it.
pub(super) enum ActivePlanFault {
    /// Network or disk faults. Empty if the step leaves nothing for this module to heal.
    Guarded(Vec<FaultGuard>),
    Paused(OutageHold),
    /// Members whose power is cut. The holder boots them when this is dropped.
    Off {
        vms: Vec<Name>,
        outage: OutageHold,
    },
    Clock(ShiftedClock),
}

/// Injects the fault, and returns once it is active. `clocks` has one entry for each of `fault.members()`, in order.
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
            link.impairment = *impairment;
            link.seed = *seed;
            link.apply().await?
        }
        PlannedFault::Pause { vm } => {
            let outage = cluster.client().outage(&cluster.member(vm)?, Outage::Paused).await?;
            return Ok(ActivePlanFault::Paused(outage));
        }
        PlannedFault::PowerCut { vm } => {
            // Count the cut first, so that a clock request that it interrupts is not reported as a failure.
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
            for clock in clocks {
                clock.note_power_cut();
            }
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
    /// Heals the fault. After a power cut, this waits until the members respond again.
    pub(super) async fn heal(self, cluster: &Cluster, clocks: &[&PlanClock]) -> Result<()> {
        match self {
            Self::Guarded(faults) => {
                try_join_all(faults.into_iter().map(FaultGuard::heal)).await.map(drop)
            }
            Self::Paused(outage) => outage.end().await,
            Self::Off { vms, outage } => {
                let restarts = join_all(vms.iter().map(|vm| restart(cluster, vm.as_str()))).await;
                // End the outage even if a restart failed, because the holder then boots that member. It also detaches
                // the members that were detached before the cut.
                let outage_ended = outage.end().await;
                for result in restarts {
                    result?;
                }
                outage_ended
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
    // Fail if the member was removed while it was off, because `add` would recreate it.
    cluster.engine().find(cluster.member(vm)?).await?;
    cluster.add(vm).await
}

/// A guest whose clock was moved. Dropping this moves the clock back.
pub(super) struct ShiftedClock {
    vm: Vm,
    by_ms: i64,
    /// The member's power cut count at the time of the jump, which identifies the boot that the jump applies to.
    power_cuts: u64,
    /// Cleared by `heal`, so that `drop` does not reverse the jump a second time.
    is_shifted: bool,
}

impl Drop for ShiftedClock {
    fn drop(&mut self) {
        if !self.is_shifted {
            return;
        }
        // Without a runtime the clock cannot be moved back.
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        let vm = self.vm.clone();
        let by_ms = self.by_ms;
        runtime.spawn(async move {
            if let Err(e) = vm.clock_jump(-by_ms).await {
                log::warn!("failed to move the clock back: {}", e.report());
            }
        });
    }
}
