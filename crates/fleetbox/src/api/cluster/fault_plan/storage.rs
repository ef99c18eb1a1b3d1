//! Implements the storage side of a plan: damaging files, delaying flushes, and waiting for the flush or acknowledged
//! write that triggers an aimed power cut.

use std::time::Duration;

use tokio::time::timeout;

use super::{FaultPlan, PlanKind, PlanServers, PlanStep, PlannedFault};
use crate::api::cluster::Cluster;
use crate::api::cluster::flush_cut::AIM_TIMEOUT;
use crate::api::fault::FaultGuard;
use crate::api::vm::Vm;
use crate::api::vm::damage::PreparedDamage;
use crate::base::erased::join::try_join_all;
use crate::base::error::{Error, ErrorKind, Result};
use crate::control::client::StallHold;

/// The flush delays to try while waiting for an acknowledged write. The first is longer than an acknowledgement takes
/// to reach the host. It can make clients time out if the server does wait for its flushes, so the delay shrinks until
/// a write succeeds.
const FLUSH_DELAYS_BEFORE_ACK: [Duration; 2] =
    [Duration::from_millis(250), Duration::from_millis(40)];
const TIME_FOR_EACH_DELAY: Duration = Duration::from_secs(10);

/// Stalls or delays flushes between the trigger of an aimed cut and the cut itself. Dropping it releases the disks.
#[derive(Default)]
pub(super) struct HeldDisks {
    stall: Option<StallHold>,
    delays: Vec<FaultGuard>,
}

/// Waits for the event that triggers an aimed cut. Returns immediately for any other fault.
pub(super) async fn wait_for_trigger(
    cluster: &Cluster,
    fault: &PlannedFault,
    servers: Option<&dyn PlanServers>,
) -> Result<HeldDisks> {
    let mut held = HeldDisks::default();
    match (fault, servers) {
        (PlannedFault::CutAtFlush { vms, nth, from_kib, .. }, _) => {
            let cut = cluster.cut_at_flush(vms, *nth).count_from_kib(*from_kib);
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

/// Delays the flushes of all the VM's durable disks.
pub(super) async fn slow_flushes(vm: &Vm, by: Duration) -> Result<Vec<FaultGuard>> {
    let disks = vm.durable_disks(None).await?;
    try_join_all(disks.iter().map(|disk| vm.disk(disk).flush_delay(by).apply())).await
}

/// Prepares a member's first damage step before the plan starts. Returns `None` for any other step.
///
/// Preparation is slow in a busy guest. If it began at the step's start time, the files might have stopped changing by
/// the time it finished, and `old-block` damage would find no older content.
pub(super) async fn prepare_ahead(
    cluster: &Cluster,
    plan: &FaultPlan,
    step: &PlanStep,
) -> Result<Option<PreparedDamage>> {
    let PlannedFault::Damage { vm, .. } = &step.fault else { return Ok(None) };
    // A power cut would kill the guest program that the preparation starts.
    let comes_between = |other: &PlanStep| {
        let kind = other.fault.kind();
        other.at < step.at
            && (kind.cuts_power() || kind == PlanKind::Damage)
            && other.fault.members().contains(&vm.as_str())
    };
    if plan.steps.iter().any(comes_between) {
        return Ok(None);
    }
    prepare_damage(cluster, &step.fault).await
}

/// Starts the guest program that will apply the damage. Returns `None` for any other kind of fault.
pub(super) async fn prepare_damage(
    cluster: &Cluster,
    fault: &PlannedFault,
) -> Result<Option<PreparedDamage>> {
    let PlannedFault::Damage { vm, pattern, kind, seed } = fault else { return Ok(None) };
    Box::pin(cluster.vm(vm)?.damage(pattern, *kind).seed(*seed).prepare()).await.map(Some)
}

/// Applies the damage, and returns the faults to heal when the step ends. Only a read error leaves one.
pub(super) async fn damage(
    vm: Vm,
    mut prepared: PreparedDamage,
    servers: Option<&dyn PlanServers>,
) -> Result<Vec<FaultGuard>> {
    // Damage that restores older content needs a file to have changed. Wait for that while the server can still
    // write, because `before_damage` kills it.
    prepared.wait_for_change().await?;
    if let Some(servers) = servers {
        servers.before_damage(vm.clone(), &mut prepared).await?;
    }
    let file = prepared.apply().await?;
    log::info!("{}: {file}", vm.label());
    if let Some(servers) = servers {
        servers.after_damage(vm, &file).await?;
    }
    Ok(file.fault.into_iter().collect())
}
