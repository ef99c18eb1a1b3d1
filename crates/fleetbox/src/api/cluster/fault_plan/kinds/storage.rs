//! Injects slow disk flushes and *damage*, the deliberate corruption of a file, and checks that they worked.
//!
//! A slow flush shows in the guest's `/proc/diskstats`, which counts completed flushes and their total time. A fault
//! test keeps reading those totals in *samples*. Damage is confirmed by the guest program that applies it, which reads
//! the file back.

use std::time::Duration;

use super::evidence::{FaultEffect, FaultView, SILENCE_MIN};
use crate::api::cluster::{Cluster, FaultPlan, PlanKind, PlanServers, PlanStep, PlannedFault};
use crate::api::fault::FaultGuard;
use crate::api::vm::Vm;
use crate::api::vm::damage::PreparedDamage;
use crate::base::erased::join::try_join_all;
use crate::base::error::Result;

/// The number of flushes that must complete during a fault before their mean time counts as evidence. The first one may
/// have begun before the fault, and so may not be delayed.
const FLUSHES_FOR_MEAN_MIN: u64 = 3;

/// Delays the flushes of all the VM's *durable* disks, which are the disks whose write cache fleetbox simulates.
pub(super) async fn slow_flushes(vm: &Vm, by: Duration) -> Result<Vec<FaultGuard>> {
    let disks = vm.durable_disks(None).await?;
    try_join_all(disks.iter().map(|disk| vm.disk(disk).flush_delay(by).apply())).await
}

/// Prepares a member's first damage step before the plan starts. Returns `None` for any other step.
///
/// Preparation is slow in a busy guest. If it began at the step's start time, the files might have stopped changing by
/// the time it finished, and `old-block` damage, which puts a block's earlier contents back, would find none.
pub(crate) async fn prepare_ahead(
    cluster: &Cluster,
    plan: &FaultPlan,
    step: &PlanStep,
) -> Result<Option<PreparedDamage>> {
    let PlannedFault::Damage { vm, .. } = &step.fault else { return Ok(None) };
    // A power cut would kill the guest program that the preparation starts. A step that follows a power cut or other
    // damage on the same member is therefore prepared at its own start time.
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
    /// Decides whether the VM's flushes really took `delay` longer. Half of the delay is enough to count.
    ///
    /// A server may not flush at all during the fault, so missing evidence is `Unobservable`, which lets the test pass.
    /// Only `Absent` makes the run inconclusive.
    pub(super) fn slow_flush_effect(&self, vm: usize, delay: Duration) -> FaultEffect {
        let first = self.samples_during(vm).next();
        let last = self.samples_during(vm).next_back();
        let (Some(first), Some(last)) = (first, last) else { return FaultEffect::Unobservable };
        // A boot resets the totals, and a pause distorts the times.
        if self.was_paused_or_off(vm) {
            return FaultEffect::Unobservable;
        }

        let count = last.seen.flushes.count.saturating_sub(first.seen.flushes.count);
        let total_ms = last.seen.flushes.ms.saturating_sub(first.seen.flushes.ms);
        if count < FLUSHES_FOR_MEAN_MIN {
            // A long delay lets few flushes complete, so look for a single slow one instead.
            if delay >= SILENCE_MIN && self.has_stalled_flush(vm, delay) {
                return FaultEffect::Seen;
            }
            return FaultEffect::Unobservable;
        }

        // The guest reports whole milliseconds, so rounding down could hide a short delay.
        let mean_rounded_up = Duration::from_millis(total_ms / count + 1);
        if mean_rounded_up >= delay / 2 {
            FaultEffect::Seen
        } else if Duration::from_millis(total_ms) < delay {
            // Even one delayed flush would have taken longer than all of these together.
            FaultEffect::Absent(format!("{count} flushes took {total_ms} ms in all"))
        } else {
            // The totals cover all disks, so the fast flushes may belong to one that is not durable, and not delayed.
            FaultEffect::Unobservable
        }
    }

    /// Whether the guest's total flush time grew by half of `delay` between two consecutive samples.
    fn has_stalled_flush(&self, vm: usize, delay: Duration) -> bool {
        // The guest only counts a flush when it completes, which may be up to `delay` after the fault was healed.
        let latest_completion = self.fault.healed.saturating_add(delay);
        for (earlier, later) in self.samples(vm).zip(self.samples(vm).skip(1)) {
            let overlaps_fault =
                later.asked > self.fault.began && earlier.asked < latest_completion;
            let flush_ms = later.seen.flushes.ms.saturating_sub(earlier.seen.flushes.ms);
            if overlaps_fault && Duration::from_millis(flush_ms) >= delay / 2 {
                return true;
            }
        }
        false
    }

    /// Damage worked if the guest with this label has read it back.
    pub(super) fn damage_effect(&self, label: &str) -> FaultEffect {
        if self.evidence.damaged.iter().any(|damaged| damaged == label) {
            FaultEffect::Seen
        } else {
            FaultEffect::Absent("no file has changed".to_owned())
        }
    }
}
