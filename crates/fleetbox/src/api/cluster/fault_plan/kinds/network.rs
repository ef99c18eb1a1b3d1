//! Cuts, partitions and impaired links. Their witness is the beacons that the agents send each other.

use std::collections::BTreeSet;
use std::time::Duration;

use super::evidence::{FaultEffect, FaultView, combined_effect};
use crate::api::cluster::{Cluster, FaultPlan, Link, PlanKind, PlannedFault};
use crate::api::fault::FaultGuard;
use crate::base::error::Result;
use crate::guest::cluster::KEEP_NEIGHBOURS;
use crate::model::impairment::Impairment;

const PREPARATION_TIMEOUT: Duration = Duration::from_mins(5);
/// A lossy link may let all beacons pass by chance. If that is less likely than this, the loss was not applied.
const NO_LOSS_PROBABILITY_MIN: f64 = 1e-6;

pub(super) async fn inject(cluster: &Cluster, fault: &PlannedFault) -> Result<FaultGuard> {
    match fault {
        PlannedFault::Cut { from, to } => cluster.cut(from, to).await,
        PlannedFault::Partition { groups } => cluster.partition(groups).await,
        PlannedFault::Isolate { vm } => cluster.isolate(vm).await,
        PlannedFault::Link { vm, peer, impairment, seed } => {
            let mut link = Link::new(cluster.clone(), vm, peer.as_deref());
            link.impairment = *impairment;
            link.seed = *seed;
            link.apply().await
        }
        _ => unreachable!("`{fault}` is no network fault"),
    }
}

impl Cluster {
    /// A member that no longer hears a peer must still be able to send to it, so it must not forget that peer's MAC address.
    pub(crate) async fn prepare_cuts(&self, phase: &FaultPlan) -> Result<()> {
        for vm in self {
            let mut unheard = Vec::new();
            for step in phase.steps() {
                if let PlannedFault::Cut { from, to } = &step.fault
                    && to == vm.label()
                {
                    unheard.push(self.vm(from)?.address().to_string());
                }
            }
            if !unheard.is_empty() {
                let mut command = vm.script(KEEP_NEIGHBOURS);
                command
                    .args(unheard)
                    .sudo()
                    .prefer_agent()
                    .timeout(PREPARATION_TIMEOUT)
                    .run()
                    .await?;
            }
        }
        Ok(())
    }
}

impl FaultView<'_> {
    pub(super) fn cut_effect(&self, from: usize, to: usize) -> FaultEffect {
        let sent: BTreeSet<_> = self.samples_during(from).map(|sample| sample.beacon).collect();
        // A beacon that waits for ARP may still arrive after the healing, so only earlier reports count.
        let mut reports = self.samples(to).filter(|it| it.answered < self.fault.ending);
        if reports.any(|report| report.seen.heard.iter().any(|beacon| sent.contains(beacon))) {
            return FaultEffect::Absent(format!(
                "{} still heard {}",
                self.label(to),
                self.label(from)
            ));
        }
        let first_sent =
            self.samples_during(from).next().map_or(Duration::MAX, |sample| sample.answered);
        let has_listened = self.samples_during(to).any(|sample| sample.asked > first_sent);
        if has_listened && self.evidence.vms[to].ever_heard.contains(&from) {
            FaultEffect::Seen
        } else {
            self.effect_without_samples(&[from, to])
        }
    }

    pub(super) fn isolation_effect(&self, vm: usize) -> FaultEffect {
        let both_ways = |peer| [self.cut_effect(vm, peer), self.cut_effect(peer, vm)];
        combined_effect(self.peers_of(vm).flat_map(both_ways))
    }

    /// `members` are the VMs of all groups.
    pub(super) fn partition_effect(
        &self,
        groups: &[Vec<String>],
        members: &[usize],
    ) -> FaultEffect {
        let group_of =
            |vm: usize| groups.iter().position(|it| it.contains(&self.evidence.vms[vm].label));
        let pairs = members.iter().flat_map(|from| members.iter().map(|to| [*from, *to]));
        let separated = pairs.filter(|[from, to]| group_of(*from) != group_of(*to));
        combined_effect(separated.map(|[from, to]| self.cut_effect(from, to)))
    }

    /// Without `only_peer`, the fault impairs all links of the VM.
    pub(super) fn link_fault_effect(
        &self,
        vm: usize,
        only_peer: Option<usize>,
        impairment: &Impairment,
    ) -> FaultEffect {
        let peers = self.peers_of(vm).filter(|peer| only_peer.is_none_or(|only| only == *peer));
        combined_effect(peers.map(|peer| self.link_effect(vm, peer, impairment)))
    }

    /// Whether another fault has cut the VM off during this one, or has stopped it.
    fn may_lose_packets(&self, vm: usize) -> bool {
        let cuts = [PlanKind::Cut, PlanKind::Partition, PlanKind::Isolate];
        let mut overlapping = self.other_faults(vm).filter(|it| it.healed > self.fault.began);
        self.was_paused_or_off(vm)
            || overlapping.any(|other| cuts.contains(&other.step.fault.kind()))
    }

    fn peers_of(&self, vm: usize) -> impl Iterator<Item = usize> {
        (0..self.evidence.vms.len()).filter(move |peer| *peer != vm)
    }

    /// A round trip passes the link once in each direction.
    fn link_effect(&self, vm: usize, peer: usize, impairment: &Impairment) -> FaultEffect {
        let sent: BTreeSet<_> = self.samples_during(vm).map(|sample| sample.beacon).collect();
        let echoes = self.samples_during(vm).flat_map(|sample| &sample.seen.echoes);
        let echoes: Vec<_> =
            echoes.filter(|it| it.peer == peer && sent.contains(&it.beacon)).collect();

        let least_s = impairment.latency.saturating_sub(impairment.jitter).as_secs_f64();
        let has_other_link_fault =
            self.evidence.faults.iter().filter(|it| it.step.fault.kind() == PlanKind::Link).count()
                > 1;
        // A fast echo only disproves the latency if no frame is reordered, which skips its delay, and if no pause has
        // stopped the guest's clock.
        if least_s > 0.0
            && impairment.reorder == 0.0
            && !self.was_paused_or_off(vm)
            && !echoes.is_empty()
        {
            return match echoes.iter().find(|echo| echo.seconds < least_s / 2.0) {
                None => FaultEffect::Seen,
                Some(_) if has_other_link_fault => FaultEffect::Unobservable,
                Some(fast) => FaultEffect::Absent(format!(
                    "a round trip took {:.0} ms",
                    fast.seconds * 1000.0
                )),
            };
        }

        let passing = (1.0 - impairment.loss) * (1.0 - impairment.corrupt);
        let returned: BTreeSet<_> = echoes.iter().map(|echo| echo.beacon).collect();
        // The echoes of the last two may still be on their way.
        let due = sent.len().saturating_sub(2);
        if sent.iter().take(due).any(|beacon| !returned.contains(beacon)) {
            let is_lossy = passing < 1.0 && self.evidence.vms[peer].ever_heard.contains(&vm);
            let has_other_cause = self.may_lose_packets(vm) || self.may_lose_packets(peer);
            if is_lossy && !has_other_cause { FaultEffect::Seen } else { FaultEffect::Unobservable }
        } else if !has_other_link_fault
            && passing.powi(due.try_into().unwrap_or(i32::MAX)) < NO_LOSS_PROBABILITY_MIN
        {
            FaultEffect::Absent(format!("none of {due} packets was lost"))
        } else {
            FaultEffect::Unobservable
        }
    }
}
