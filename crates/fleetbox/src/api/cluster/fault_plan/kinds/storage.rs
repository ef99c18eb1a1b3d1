//! Slow flushes and damaged files. Their witnesses are the guest's disk statistics, and reading the damage back.

use std::time::Duration;

use super::evidence::{FaultEffect, FaultView, SILENCE_MIN};
use crate::api::cluster::{Cluster, FaultPlan, PlanKind, PlanServers, PlanStep, PlannedFault};
use crate::api::fault::FaultGuard;
use crate::api::vm::Vm;
use crate::api::vm::damage::PreparedDamage;
use crate::base::erased::join::try_join_all;
use crate::base::error::Result;

/// Delays the flushes of all the VM's durable disks.
pub(super) async fn slow_flushes(vm: &Vm, by: Duration) -> Result<Vec<FaultGuard>> {
    let disks = vm.durable_disks(None).await?;
    try_join_all(disks.iter().map(|disk| vm.disk(disk).flush_delay(by).apply())).await
}

/// Prepares a member's first damage step before the plan starts. Returns `None` for any other step.
///
/// Preparation is slow in a busy guest. If it began at the step's start time, the files might have stopped changing by
/// the time it finished, and `old-block` damage would find no older content.
pub(crate) async fn prepare_ahead(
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
pub(crate) async fn prepare_damage(
    cluster: &Cluster,
    fault: &PlannedFault,
) -> Result<Option<PreparedDamage>> {
    let PlannedFault::Damage { vm, pattern, kind, seed } = fault else { return Ok(None) };
    Box::pin(cluster.vm(vm)?.damage(pattern, *kind).seed(*seed).prepare()).await.map(Some)
}

/// Applies the damage, and returns the faults to heal when the step ends. Only a read error leaves one.
pub(crate) async fn damage(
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

impl FaultView<'_> {
    pub(super) fn slow_flush_effect(&self, vm: usize, by: Duration) -> FaultEffect {
        let (Some(first), Some(last)) =
            (self.samples_during(vm).next(), self.samples_during(vm).next_back())
        else {
            return FaultEffect::Unobservable;
        };
        let count = last.seen.flushes.count.saturating_sub(first.seen.flushes.count);
        let total_ms = last.seen.flushes.ms.saturating_sub(first.seen.flushes.ms);
        // A stalled flush only counts once it has ended, which may be up to `by` after the fault.
        let has_stalled = self.samples(vm).zip(self.samples(vm).skip(1)).any(|(one, next)| {
            let flushed_ms = next.seen.flushes.ms.saturating_sub(one.seen.flushes.ms);
            next.asked > self.fault.began
                && one.asked < self.fault.healed.saturating_add(by)
                && by >= SILENCE_MIN
                && Duration::from_millis(flushed_ms) >= by / 2
        });
        // The first flush may have begun before the fault.
        if count < 3 && has_stalled && !self.was_paused_or_off(vm) {
            FaultEffect::Seen
        } else if count < 3 || self.was_paused_or_off(vm) {
            FaultEffect::Unobservable
        } else if Duration::from_millis(total_ms / count + 1) >= by / 2 {
            FaultEffect::Seen
        } else if Duration::from_millis(total_ms) < by {
            FaultEffect::Absent(format!("{count} flushes took {total_ms} ms in all"))
        } else {
            // The quick ones may be those of a disk that is not durable.
            FaultEffect::Unobservable
        }
    }

    pub(super) fn damage_effect(&self, label: &str) -> FaultEffect {
        if self.evidence.damaged.iter().any(|damaged| damaged == label) {
            FaultEffect::Seen
        } else {
            FaultEffect::Absent("no file has changed".to_owned())
        }
    }
}
