//! The plans of the scenarios that damage files or aim power cuts. Each scenario has several, and each gets a new fork.

use std::time::Duration;

use super::storage::StorageProfile;
use crate::api::cluster::{PlanStep, PlannedFault};
use crate::api::vm::damage::DamageKind;
use crate::base::splitmix;

/// How many files of a pattern are damaged.
const PLACES_MAX: u64 = 3;
/// On ext4, these are two commits with an `fsync` each, and a rare operation with three.
const USUAL_FLUSHES: u64 = 4;
const RARE_FLUSHES: u64 = 6;
/// A rare size must have occurred this often, or a cut might wait for it in vain.
const OCCURRENCES_MIN: usize = 3;
/// The plan prolongs a fault of this length until the damage is done, or the member has booted.
const MOMENT: Duration = Duration::from_secs(1);

pub(super) struct StoragePlans<'a> {
    pub storage: &'a StorageProfile,
    /// The members or roles, beginning with the leader.
    pub cast: &'a [String],
    /// Long enough for a failover.
    pub length: Duration,
    pub start_time: Duration,
}

impl StoragePlans<'_> {
    /// The damaged minority gets a head start after all servers were killed, and so its best chance to lead.
    pub(super) fn damage_leader(&self) -> Vec<Vec<PlanStep>> {
        let (damaged, healthy) = self.cast.split_at((self.cast.len() - 1) / 2);
        let kills = healthy
            .iter()
            .map(|vm| PlanStep::new(self.length, MOMENT, PlannedFault::Kill { vm: vm.clone() }));
        self.with_each_damage(damaged, &kills.collect::<Vec<_>>())
    }

    /// The damaged leader can only form a majority with followers that lack the latest writes. It must wait for the
    /// others, instead of spreading its loss.
    pub(super) fn damage_lagging(&self) -> Vec<Vec<PlanStep>> {
        let (lagging, current) = self.cast[1..].split_at((self.cast.len() - 1) / 2);
        let isolate = |vm: &String, at, length| {
            PlanStep::new(at, length, PlannedFault::Isolate { vm: vm.clone() })
        };
        let before = lagging.iter().map(|vm| isolate(vm, Duration::ZERO, self.length + MOMENT));
        let after =
            current.iter().map(|vm| isolate(vm, self.length, self.recovery_time() + self.length));
        self.with_each_damage(&self.cast[..1], &before.chain(after).collect::<Vec<_>>())
    }

    /// `None` if there is nothing to damage, or if one member is no minority.
    pub(super) fn random_damage(&self, seed: u64) -> Option<PlanStep> {
        fn pick<T>(choices: &[T], number: u64) -> Option<&T> {
            choices.get((number as usize).checked_rem(choices.len())?)
        }
        let fault = PlannedFault::Damage {
            vm: pick(self.cast, splitmix::after(seed, 0))?.clone(),
            pattern: pick(&self.storage.targets, splitmix::after(seed, 1))?.pattern.clone(),
            kind: *pick(&self.storage.damage_kinds, splitmix::after(seed, 2))?,
            seed,
        };
        (self.cast.len() > 2).then(|| PlanStep::new(self.length, self.recovery_time(), fault))
    }

    fn recovery_time(&self) -> Duration {
        self.length + Duration::from_secs(self.start_time.as_secs())
    }

    fn with_each_damage(&self, members: &[String], others: &[PlanStep]) -> Vec<Vec<PlanStep>> {
        let mut plans = Vec::new();
        for seed in 0..PLACES_MAX {
            for target in &self.storage.targets {
                // The first bit flip is aimed at a value, so even a single file gets a second one elsewhere.
                let is_new = |kind: &&DamageKind| {
                    seed < target.files || (seed == 1 && **kind == DamageKind::FlipBit)
                };
                for kind in self.storage.damage_kinds.iter().filter(is_new) {
                    let damage = members.iter().map(|vm| {
                        let fault = PlannedFault::Damage {
                            vm: vm.clone(),
                            pattern: target.pattern.clone(),
                            kind: *kind,
                            seed,
                        };
                        PlanStep::new(self.length, self.recovery_time(), fault)
                    });
                    plans.push(damage.chain(others.iter().cloned()).collect());
                }
            }
        }
        plans
    }

    pub(super) fn cut_after_ack(&self) -> Vec<Vec<PlanStep>> {
        vec![vec![PlanStep::new(
            Duration::ZERO,
            MOMENT,
            PlannedFault::CutAfterAck { vms: self.cast.to_vec(), torn: None },
        )]]
    }

    /// There are too many flushes to try each, but most repeat the same commit. A flush that stores more than usual begins
    /// something else, such as a checkpoint or a new log file. Counting from a size also lets a rerun hit the same flush.
    pub(super) fn cut_at_flush(&self) -> Vec<Vec<PlanStep>> {
        let mut sizes = self.storage.flush_sizes_kib.clone();
        sizes.sort_unstable();
        if sizes.len() < USUAL_FLUSHES as usize * OCCURRENCES_MIN {
            return Vec::new();
        }
        let cut = |nth, from_kib, torn| {
            vec![PlanStep::new(
                Duration::ZERO,
                MOMENT,
                PlannedFault::CutAtFlush { vms: self.cast.to_vec(), nth, from_kib, torn },
            )]
        };
        // Up to half of the flushes only store a journal's commit block.
        let usual = sizes[sizes.len() * 2 / 3];
        let mut plans: Vec<_> = (1..=USUAL_FLUSHES)
            .map(|nth| cut(nth, usual, (nth > USUAL_FLUSHES / 2).then_some(nth)))
            .collect();
        // A commit that crosses into a new block is a little larger, but nothing new.
        let mut rare = sizes
            .chunk_by(u64::eq)
            .filter(|same| same[0] * 2 > usual * 3 && same.len() >= OCCURRENCES_MIN);
        let largest = Some(sizes[sizes.len() - OCCURRENCES_MIN]).filter(|size| *size > usual);
        if let Some(size) = rare.next().map(|same| same[0]).or(largest) {
            plans.extend((1..=RARE_FLUSHES).map(|nth| cut(nth, size, None)));
        }
        plans
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cuts(flush_sizes_kib: Vec<u64>) -> Vec<String> {
        let storage = &StorageProfile { flush_sizes_kib, ..StorageProfile::default() };
        let plans =
            StoragePlans { storage, cast: &["a".to_owned()], length: MOMENT, start_time: MOMENT };
        plans.cut_at_flush().concat().iter().map(|step| step.fault.to_string()).collect()
    }

    #[test]
    fn only_recurring_flushes_are_aimed_at() {
        assert!(cuts(vec![40, 4]).is_empty());
        let round = [[12, 4].repeat(20), vec![28, 4, 40, 4]].concat();
        assert_eq!(
            cuts(round.clone()).last().unwrap(),
            "cut-at-flush a --nth 4 --from-kib 12 --torn 4"
        );
        assert_eq!(cuts(round.repeat(3)).last().unwrap(), "cut-at-flush a --nth 6 --from-kib 28");
    }
}
