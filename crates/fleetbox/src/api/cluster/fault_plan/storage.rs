//! The steps of a plan that work together with the program's storage: damage, and the wait of an aimed power cut.

use std::time::Duration;

use super::{PlanServers, PlannedFault};
use crate::api::cluster::Cluster;
use crate::api::cluster::flush_cut::AIM_TIMEOUT;
use crate::api::fault::FaultGuard;
use crate::api::vm::Vm;
use crate::api::vm::damage::PreparedDamage;
use crate::base::erased::join::try_join_all;
use crate::base::error::{Error, ErrorKind, Result};
use crate::control::client::StallHold;

/// Longer than an acknowledgement needs to reach the host, but shorter than common election timeouts.
const FLUSH_DELAY_BEFORE_ACK: Duration = Duration::from_millis(250);

/// Keeps the disks from flushing between the moment of an aimed cut and the cut itself.
#[derive(Default)]
pub(super) struct HeldDisks {
    stall: Option<StallHold>,
    delays: Vec<FaultGuard>,
}

/// Waits for the moment of an aimed cut. Any other fault's moment is now.
pub(super) async fn aim(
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
            for vm in vms {
                held.delays.extend(slow_flushes(&cluster.vm(vm)?, FLUSH_DELAY_BEFORE_ACK).await?);
            }
            tokio::time::timeout(AIM_TIMEOUT, servers.next_acknowledgement()).await.map_err(|_| {
                Error::new(ErrorKind::TimedOut, "no write was acknowledged, so the power was not cut")
                    .hint(format!("writes must succeed while each flush takes {FLUSH_DELAY_BEFORE_ACK:?}; raise the clients' timeouts"))
            })?;
        }
        _ => {}
    }
    Ok(held)
}

pub(super) async fn slow_flushes(vm: &Vm, by: Duration) -> Result<Vec<FaultGuard>> {
    let disks = vm.durable_disks(None).await?;
    try_join_all(disks.iter().map(|disk| vm.disk(disk).flush_delay(by).apply())).await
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
