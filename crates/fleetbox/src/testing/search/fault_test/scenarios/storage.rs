//! The plans of the scenarios that damage files, or cut the power of all members.

use super::maker::{AT_ONCE, BRIEF, PlanDraft, PlanMaker};
use crate::api::cluster::EndCondition;
use crate::api::vm::damage::DamageKind;

/// How many files of a pattern are damaged.
const FILES_PER_PATTERN_MAX: u64 = 3;
/// On ext4, these are two commits with an `fsync` each, and a rare operation with three.
const USUAL_FLUSH_CUTS: u64 = 4;
const RARE_FLUSH_CUTS: u64 = 6;
/// A rare size must have occurred this often, or a cut might wait for it in vain.
const OCCURRENCES_MIN: usize = 3;

pub(super) fn blackout(maker: &PlanMaker) -> PlanDraft {
    PlanDraft::starting_with(BRIEF, format!("blackout {}", maker.members.join(" ")))
}

/// After an ordinary blackout, the old leader tends to win again, and repairs whatever its followers had not stored.
pub(super) fn leader_last(maker: &PlanMaker) -> PlanDraft {
    let followers = format!("blackout {}", maker.followers().join(" "));
    let leader = format!("power-cut {} {}", maker.leader(), EndCondition::OthersBack);
    PlanDraft::starting_with(BRIEF, followers).add(AT_ONCE, BRIEF + maker.recovery_time(), leader)
}

pub(super) fn cut_after_ack(maker: &PlanMaker) -> PlanDraft {
    PlanDraft::starting_with(BRIEF, format!("cut-after-ack {}", maker.members.join(" ")))
}

/// There are too many flushes to try each, but most repeat the same commit. A flush that stores more than usual begins
/// something else, such as a checkpoint or a new log file. Counting from a size also lets a rerun hit the same flush.
pub(super) fn cut_at_flush(maker: &PlanMaker) -> Vec<PlanDraft> {
    let mut sizes = maker.storage.flush_sizes_kib.clone();
    sizes.sort_unstable();
    if sizes.len() < USUAL_FLUSH_CUTS as usize * OCCURRENCES_MIN {
        return Vec::new();
    }
    let members = maker.members.join(" ");
    let cut = |nth, from_kib| format!("cut-at-flush {members} --nth {nth} --from-kib {from_kib}");
    // Up to half of the flushes only store a journal's commit block.
    let usual = sizes[sizes.len() * 2 / 3];
    let mut cuts = Vec::new();
    for nth in 1..=USUAL_FLUSH_CUTS {
        let torn =
            if nth > USUAL_FLUSH_CUTS / 2 { format!(" --torn {nth}") } else { String::new() };
        cuts.push(cut(nth, usual) + &torn);
    }
    // A commit that crosses into a new block is a little larger, but nothing new.
    let mut rare = sizes
        .chunk_by(u64::eq)
        .filter(|same| same[0] * 2 > usual * 3 && same.len() >= OCCURRENCES_MIN);
    let largest = Some(sizes[sizes.len() - OCCURRENCES_MIN]).filter(|size| *size > usual);
    if let Some(size) = rare.next().map(|same| same[0]).or(largest) {
        cuts.extend((1..=RARE_FLUSH_CUTS).map(|nth| cut(nth, size)));
    }
    cuts.into_iter().map(|fault| PlanDraft::starting_with(BRIEF, fault)).collect()
}

/// The damaged minority gets a head start after all servers were killed, and so its best chance to lead.
pub(super) fn damage_leader(maker: &PlanMaker) -> Vec<PlanDraft> {
    let (damaged, healthy) = maker.roles.split_at(maker.minority_size());
    let add_kills = |plan: PlanDraft| {
        plan.add_each(maker.fault_length, BRIEF, healthy, |vm| format!("kill {vm}"))
    };
    damage_plans(maker, damaged).into_iter().map(add_kills).collect()
}

/// The damaged leader can only form a majority with followers that lack the latest writes. It must wait for the
/// others, instead of spreading its loss.
pub(super) fn damage_lagging(maker: &PlanMaker) -> Vec<PlanDraft> {
    let (lagging, current) = maker.followers().split_at(maker.minority_size());
    let isolate = |vm: &str| format!("isolate {vm}");
    let add_isolations = |plan: PlanDraft| {
        let plan = plan.add_each(AT_ONCE, maker.fault_length + BRIEF, lagging, isolate);
        plan.add_each(
            maker.fault_length,
            maker.recovery_time() + maker.fault_length,
            current,
            isolate,
        )
    };
    damage_plans(maker, &maker.roles[..1]).into_iter().map(add_isolations).collect()
}

/// A plan for each file and each kind of damage, which these members all suffer at once.
fn damage_plans(maker: &PlanMaker, members: &[String]) -> Vec<PlanDraft> {
    let mut plans = Vec::new();
    for seed in 0..FILES_PER_PATTERN_MAX {
        for target in &maker.storage.targets {
            // The first bit flip is aimed at a value, so even a single file gets a second one elsewhere.
            let is_new = |kind: &&DamageKind| {
                seed < target.files || (seed == 1 && **kind == DamageKind::FlipBit)
            };
            for kind in maker.storage.damage_kinds.iter().filter(is_new) {
                let damage = |vm: &str| {
                    format!("damage {vm} {} --kind {kind} --seed {seed}", target.pattern)
                };
                let length = maker.recovery_time();
                plans.push(PlanDraft::default().add_each(
                    maker.fault_length,
                    length,
                    members,
                    damage,
                ));
            }
        }
    }
    plans
}
