//! Injects cuts, partitions, isolations and link impairments, and checks that they affected the traffic. A *cut* blocks
//! the traffic from one VM to another.
//!
//! The servers' own traffic cannot show whether a fault worked, because an idle link looks like a cut one. The checks
//! use *beacons* instead: numbered UDP packets that the agent in each VM sends to all its peers whenever the test asks
//! it for a *sample* of what it observes. A cut worked if none of its beacons arrived, although the receiver was
//! listening and hears that sender at other times. In a *phase* (a group of overlapping faults) with a link fault, the
//! peers also send each beacon back as an *echo*, which reveals latency and loss.

use std::collections::BTreeSet;
use std::time::Duration;

use super::evidence::{BeaconEcho, FaultEffect, FaultView, combined_effect};
use crate::api::cluster::{Cluster, FaultPlan, Link, PlanKind, PlannedFault};
use crate::api::fault::FaultGuard;
use crate::base::error::Result;
use crate::guest::cluster::KEEP_NEIGHBOURS;
use crate::model::impairment::Impairment;

const PREPARATION_TIMEOUT: Duration = Duration::from_mins(5);
/// A lossy link may deliver every beacon by chance. If the probability of that is below this value, the loss counts as
/// not applied.
const NO_LOSS_PROBABILITY_MIN: f64 = 1e-6;
/// How many of the latest beacons do not count as lost, because their echoes may still be on their way.
const BEACONS_IN_FLIGHT: usize = 2;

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
    /// Pins the ARP entries that the phase's one-way cuts depend on.
    ///
    /// The receiver of a cut also loses the sender's ARP replies. Its ARP entry would expire within a minute, so it
    /// could no longer send either, and the cut would become a partition.
    pub(crate) async fn prepare_cuts(&self, phase: &FaultPlan) -> Result<()> {
        for vm in self {
            let mut blocked_senders = Vec::new();
            for step in phase.steps() {
                if let PlannedFault::Cut { from, to } = &step.fault
                    && to == vm.label()
                {
                    blocked_senders.push(self.vm(from)?.address().to_string());
                }
            }
            if !blocked_senders.is_empty() {
                let mut command = vm.script(KEEP_NEIGHBOURS);
                command
                    .args(blocked_senders)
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
    /// Decides whether the traffic from one VM to another was really blocked.
    pub(super) fn cut_effect(&self, from: usize, to: usize) -> FaultEffect {
        let sent = self.beacons_sent_during(from);
        // A beacon can wait in the sender's ARP queue and arrive once the cut is healed, so ignore later samples.
        for sample in self.samples(to).filter(|sample| sample.answered < self.fault.ending) {
            if sample.seen.heard.iter().any(|beacon| sent.contains(beacon)) {
                let message = format!("{} still heard {}", self.label(to), self.label(from));
                return FaultEffect::Absent(message);
            }
        }

        // No beacon arrived. That only proves the cut if the receiver was sampled after one had been sent, and if
        // beacons do travel this way at other times.
        let Some(first_sent) = self.samples_during(from).next() else {
            return self.effect_without_samples(&[from, to]);
        };
        let has_listened = self.samples_during(to).any(|sample| sample.asked > first_sent.answered);
        if has_listened && self.evidence.vms[to].ever_heard.contains(&from) {
            FaultEffect::Seen
        } else {
            self.effect_without_samples(&[from, to])
        }
    }

    /// An isolation is a cut in both directions between the VM and each of its peers.
    pub(super) fn isolation_effect(&self, vm: usize) -> FaultEffect {
        let both_ways = |peer| [self.cut_effect(vm, peer), self.cut_effect(peer, vm)];
        combined_effect(self.peers_of(vm).flat_map(both_ways))
    }

    /// A partition is a cut from each VM to every VM in another group. `members` are the VMs of all groups.
    pub(super) fn partition_effect(
        &self,
        groups: &[Vec<String>],
        members: &[usize],
    ) -> FaultEffect {
        let group_of = |vm: usize| {
            groups.iter().position(|group| group.contains(&self.evidence.vms[vm].label))
        };
        let mut effects = Vec::new();
        for &from in members {
            for &to in members {
                if group_of(from) != group_of(to) {
                    effects.push(self.cut_effect(from, to));
                }
            }
        }
        combined_effect(effects.into_iter())
    }

    /// Checks the link from `vm` to `only_peer`, or all of the VM's links if that is `None`.
    pub(super) fn link_fault_effect(
        &self,
        vm: usize,
        only_peer: Option<usize>,
        impairment: &Impairment,
    ) -> FaultEffect {
        let peers = self.peers_of(vm).filter(|peer| only_peer.is_none_or(|only| only == *peer));
        combined_effect(peers.map(|peer| self.link_effect(vm, peer, impairment)))
    }

    /// Checks one link by the echoes of the beacons that `vm` sent during the fault. It checks the latency if possible,
    /// because a single echo shows that, whereas loss only shows by chance.
    ///
    /// Weak evidence is normal here, so it gives `Unobservable`, which lets the test pass. `Absent` makes the run
    /// inconclusive, and needs proof.
    fn link_effect(&self, vm: usize, peer: usize, impairment: &Impairment) -> FaultEffect {
        let sent = self.beacons_sent_during(vm);
        let echoes: Vec<_> = self
            .samples_during(vm)
            .flat_map(|sample| &sample.seen.echoes)
            .filter(|echo| echo.peer == peer && sent.contains(&echo.beacon))
            .collect();

        // A fast echo only disproves the latency if no frame is reordered, which skips its delay, and if no pause has
        // stopped the guest's clock.
        let latency_min_s = impairment.latency.saturating_sub(impairment.jitter).as_secs_f64();
        let can_check_latency = latency_min_s > 0.0
            && impairment.reorder == 0.0
            && !self.was_paused_or_off(vm)
            && !echoes.is_empty();
        if can_check_latency {
            return self.latency_effect(&echoes, latency_min_s);
        }

        let echoed: BTreeSet<_> = echoes.iter().map(|echo| echo.beacon).collect();
        let due_count = sent.len().saturating_sub(BEACONS_IN_FLIGHT);
        let has_lost_beacon = sent.iter().take(due_count).any(|beacon| !echoed.contains(beacon));
        // The agents discard a corrupted beacon, so corruption counts as loss.
        let delivery_probability = (1.0 - impairment.loss) * (1.0 - impairment.corrupt);

        if has_lost_beacon {
            // The loss is only evidence if this fault can cause it, and nothing else explains it.
            let is_lossy = delivery_probability < 1.0;
            let link_has_worked = self.evidence.vms[peer].ever_heard.contains(&vm);
            let has_other_cause = self.may_lose_packets(vm) || self.may_lose_packets(peer);
            if is_lossy && link_has_worked && !has_other_cause {
                return FaultEffect::Seen;
            }
            return FaultEffect::Unobservable;
        }

        // Every beacon came back, which only disproves the fault if that is too unlikely to be luck.
        let no_loss_probability =
            delivery_probability.powi(due_count.try_into().unwrap_or(i32::MAX));
        if no_loss_probability < NO_LOSS_PROBABILITY_MIN && !self.has_other_link_fault() {
            FaultEffect::Absent(format!("none of {due_count} packets was lost"))
        } else {
            FaultEffect::Unobservable
        }
    }

    /// A round trip crosses the link once in each direction, so it takes at least the link's minimum latency, even if
    /// only one direction is impaired. To leave a margin, only an echo that took less than half of that counts as not
    /// delayed.
    fn latency_effect(&self, echoes: &[&BeaconEcho], latency_min_s: f64) -> FaultEffect {
        match echoes.iter().find(|echo| echo.seconds < latency_min_s / 2.0) {
            None => FaultEffect::Seen,
            Some(_) if self.has_other_link_fault() => FaultEffect::Unobservable,
            Some(fast) => {
                FaultEffect::Absent(format!("a round trip took {:.0} ms", fast.seconds * 1000.0))
            }
        }
    }

    fn beacons_sent_during(&self, vm: usize) -> BTreeSet<usize> {
        self.samples_during(vm).map(|sample| sample.beacon).collect()
    }

    /// Whether the phase contains a link fault besides this one, on any VM. If so, this fault is never declared absent.
    fn has_other_link_fault(&self) -> bool {
        let faults = self.evidence.faults.iter();
        faults.filter(|fault| fault.step.fault.kind() == PlanKind::Link).count() > 1
    }

    /// Whether another fault cut off, paused or powered off the VM during this one.
    fn may_lose_packets(&self, vm: usize) -> bool {
        let cuts = [PlanKind::Cut, PlanKind::Partition, PlanKind::Isolate];
        let mut overlapping = self.other_faults(vm).filter(|other| other.healed > self.fault.began);
        self.was_paused_or_off(vm)
            || overlapping.any(|other| cuts.contains(&other.step.fault.kind()))
    }

    fn peers_of(&self, vm: usize) -> impl Iterator<Item = usize> {
        (0..self.evidence.vms.len()).filter(move |peer| *peer != vm)
    }
}
