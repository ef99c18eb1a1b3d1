//! The steps of a plan that work together with the program's storage: damage, and the wait of an aimed power cut.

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

/// The first is longer than an acknowledgement needs to reach the host. A program that does wait for its flushes may then
/// miss its clients' timeouts, so the delay shrinks until a write succeeds.
const FLUSH_DELAYS_BEFORE_ACK: [Duration; 2] =
    [Duration::from_millis(250), Duration::from_millis(40)];
const TIME_FOR_EACH_DELAY: Duration = Duration::from_secs(10);

/// Keeps the disks from flushing between the moment of an aimed cut and the cut itself.
#[derive(Default)]
pub(super) struct HeldDisks {
    stall: Option<StallHold>,
    delays: Vec<FaultGuard>,
}

/// Waits for the moment of an aimed cut. Any other fault's moment is now.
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

/// Returns the slow flushes that are still in force.
async fn next_acknowledgement(
    cluster: &Cluster,
    vms: &[String],
    servers: &dyn PlanServers,
) -> Result<Vec<FaultGuard>> {
    for delay in FLUSH_DELAYS_BEFORE_ACK {
        let mut faults = Vec::new();
        for vm in vms {
            faults.extend(slow_flushes(&cluster.vm(vm)?, delay).await?);
        }
        if timeout(TIME_FOR_EACH_DELAY, servers.next_acknowledgement()).await.is_ok() {
            return Ok(faults);
        }
    }
    timeout(AIM_TIMEOUT, servers.next_acknowledgement()).await.map_err(|_| {
        Error::new(ErrorKind::TimedOut, "no write was acknowledged, so the power was not cut")
    })?;
    Ok(Vec::new())
}

pub(super) async fn slow_flushes(vm: &Vm, by: Duration) -> Result<Vec<FaultGuard>> {
    let disks = vm.durable_disks(None).await?;
    try_join_all(disks.iter().map(|disk| vm.disk(disk).flush_delay(by).apply())).await
}

/// Prepares a member's first damage before the plan starts. A busy guest may need longer for that than the files keep
/// changing.
pub(super) async fn prepare_ahead(
    cluster: &Cluster,
    plan: &FaultPlan,
    step: &PlanStep,
) -> Result<Option<PreparedDamage>> {
    let PlannedFault::Damage { vm, .. } = &step.fault else { return Ok(None) };
    // A power cut would end the prepared program.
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

/// `None` for any other fault.
pub(super) async fn prepare_damage(
    cluster: &Cluster,
    fault: &PlannedFault,
) -> Result<Option<PreparedDamage>> {
    let PlannedFault::Damage { vm, pattern, kind, seed } = fault else { return Ok(None) };
    Box::pin(cluster.vm(vm)?.damage(pattern, *kind).seed(*seed).prepare()).await.map(Some)
}

/// Returns the faults that are left to heal.
pub(super) async fn damage(
    vm: Vm,
    mut prepared: PreparedDamage,
    servers: Option<&dyn PlanServers>,
) -> Result<Vec<FaultGuard>> {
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
