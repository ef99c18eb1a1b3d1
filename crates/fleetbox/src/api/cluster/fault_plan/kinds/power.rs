//! Cuts the power of members and boots them again, and checks that the cut worked: the guest's boot ID must change.
//!
//! An *aimed* cut first waits for a trigger, which is either a chosen disk flush or the next write that the server
//! under test acknowledges. A late flush could still save the write. So a cut at a flush stalls the disks there, and a
//! cut after an acknowledgement slows them beforehand, unless that lets no write through.

use std::time::Duration;

use tokio::time::timeout;

use super::evidence::{FaultEffect, FaultView};
use super::storage::slow_flushes;
use crate::api::cluster::fault_plan::clock::PlanClock;
use crate::api::cluster::flush_cut::AIM_TIMEOUT;
use crate::api::cluster::{Cluster, PlanKind, PlanServers, PlannedFault};
use crate::api::fault::FaultGuard;
use crate::api::vm::Vm;
use crate::base::erased::join::join_all;
use crate::base::error::{Error, ErrorKind, Result};
use crate::control::client::{OutageHold, StallHold};
use crate::control::message::Outage;
use crate::model::spec::Name;

/// The flush delays to try while waiting for an acknowledged write. The first is longer than an acknowledgement takes
/// to reach the host. It can make clients time out if the server does wait for its flushes, so the delay shrinks until
/// a write succeeds.
const FLUSH_DELAYS_BEFORE_ACK: [Duration; 2] =
    [Duration::from_millis(250), Duration::from_millis(40)];
const TIME_FOR_EACH_DELAY: Duration = Duration::from_secs(10);

/// Members whose power is cut. The *holder*, the process that runs the cluster's VMs, boots them when this is dropped.
pub(crate) struct MembersOff {
    vms: Vec<Name>,
    outage: OutageHold,
}

/// Cuts the power of the fault's members. `clocks` has one entry for each of them.
pub(super) async fn cut(
    cluster: &Cluster,
    fault: &PlannedFault,
    clocks: &[&PlanClock],
) -> Result<MembersOff> {
    let names = fault.members().into_iter().map(|vm| cluster.member_name(vm));
    let vms = names.collect::<Result<Vec<_>>>()?;
    // Count the cut first, so that a clock request that it interrupts is not reported as a failure.
    for clock in clocks {
        clock.note_power_cut();
    }
    // Either request returns a hold that keeps the members off. The second also supports several members and *torn*
    // writes, where some unflushed blocks survive. Its `true` makes the members boot when the hold ends.
    let outage = if fault.kind() == PlanKind::PowerCut {
        cluster.client().outage(&vms[0], Outage::Off).await?
    } else {
        cluster.client().power_cut(vms.clone(), fault.torn_seed(), true).await?
    };
    Ok(MembersOff { vms, outage })
}

impl MembersOff {
    /// Boots the members, and waits until they respond.
    pub(super) async fn boot(self, cluster: &Cluster) -> Result<()> {
        // Ending the outage would boot the members too, but `Cluster::add` also waits for them and keeps them running.
        let restarts = join_all(self.vms.iter().map(|vm| restart(cluster, vm.as_str()))).await;
        // End the outage even if a restart failed, because the holder then boots that member. A member that was
        // *detached* (running without any handle) before the cut also becomes detached again.
        let outage_ended = self.outage.end().await;
        for result in restarts {
            result?;
        }
        outage_ended
    }
}

async fn restart(cluster: &Cluster, vm: &str) -> Result<Vm> {
    // Fail if the member was removed while it was off, because `add` would recreate it.
    cluster.engine().find(cluster.member_name(vm)?).await?;
    cluster.add(vm).await
}

/// Stalls or delays flushes between the trigger of an aimed cut and the cut itself. Dropping it releases the disks.
#[derive(Default)]
pub(crate) struct HeldDisks {
    stall: Option<StallHold>,
    delays: Vec<FaultGuard>,
}

/// Waits for the event that triggers an aimed cut. Returns immediately for any other fault.
pub(crate) async fn wait_for_trigger(
    cluster: &Cluster,
    fault: &PlannedFault,
    servers: Option<&dyn PlanServers>,
) -> Result<HeldDisks> {
    let mut held = HeldDisks::default();
    match (fault, servers) {
        (PlannedFault::CutAtFlush { vms, nth, from_kib, .. }, _) => {
            let cut = cluster.cut_at_flush(vms, *nth).count_from_kib(*from_kib);
            // The workload runs elsewhere, so there is no work to do while waiting for the flush.
            held.stall = Some(cut.stall(async { Ok(()) }).await?);
        }
        (PlannedFault::CutAfterAck { vms, .. }, Some(servers)) => {
            held.delays = next_acknowledgement(cluster, vms, servers).await?;
        }
        _ => {}
    }
    Ok(held)
}

/// Waits for an acknowledged write, and returns the guards of the flush delays that are still active.
///
/// Without a delay, a server that acknowledges before it flushes could finish the flush before the power is cut.
async fn next_acknowledgement(
    cluster: &Cluster,
    vms: &[String],
    servers: &dyn PlanServers,
) -> Result<Vec<FaultGuard>> {
    for delay in FLUSH_DELAYS_BEFORE_ACK {
        // After a timeout these guards are dropped, which heals this round's delay.
        let mut faults = Vec::new();
        for vm in vms {
            faults.extend(slow_flushes(&cluster.vm(vm)?, delay).await?);
        }
        if timeout(TIME_FOR_EACH_DELAY, servers.next_acknowledgement()).await.is_ok() {
            return Ok(faults);
        }
    }
    // Even the shortest delay let no write through, so wait with the disks at full speed.
    timeout(AIM_TIMEOUT, servers.next_acknowledgement()).await.map_err(|_| {
        Error::new(ErrorKind::TimedOut, "no write was acknowledged, so the power was not cut")
    })?;
    Ok(Vec::new())
}

impl FaultView<'_> {
    /// A power cut worked if the VM's boot IDs before and after the fault differ. They come from *samples*, which a
    /// fault test keeps requesting from each guest. `Unknown` makes it wait for more.
    pub(super) fn power_cut_effect(&self, vm: usize) -> FaultEffect {
        // The VM is off until the healing begins (`ending`), so any later sample must come from its next boot.
        let after = self.samples(vm).find(|sample| sample.asked > self.fault.ending);
        let (Some(before), Some(after)) = (self.last_sample_before(vm), after) else {
            return FaultEffect::Unknown;
        };
        if before.seen.boot == after.seen.boot {
            return FaultEffect::Absent(format!("{} did not boot again", self.label(vm)));
        }
        FaultEffect::Seen
    }
}
