//! Builds the plans of the scenarios that test what the members keep on disk, by cutting the power of all members (a
//! *blackout*) or by *damaging* (corrupting) files. A *scenario* is a built-in sequence of faults.
//!
//! The table in `mod.rs` maps each scenario to its function. The sizes of the server's flushes and the files to damage
//! come from the *baseline*, which measures the system before any plan runs (`fault_test/storage.rs`).

use super::maker::{AT_ONCE, BRIEF, PlanDraft, PlanMaker};
use crate::api::cluster::EndCondition;
use crate::api::vm::damage::DamageKind;

/// At most this many of the files that match a pattern are damaged, each in its own plans.
const FILES_PER_PATTERN_MAX: u64 = 3;
/// How many consecutive flushes get a cut, starting at an ordinary commit. On ext4, that covers two commits with one
/// `fsync` each.
const USUAL_FLUSH_CUTS: u64 = 4;
/// The same for a rare operation. On ext4, that covers three calls of `fsync`.
const RARE_FLUSH_CUTS: u64 = 6;
/// A flush size must have occurred this often in the baseline. Otherwise a cut might wait for it in vain.
const OCCURRENCES_MIN: usize = 3;

pub(super) fn blackout(maker: &PlanMaker) -> PlanDraft {
    PlanDraft::starting_with(BRIEF, format!("blackout {}", maker.members.join(" ")))
}

/// A blackout after which the leader stays off until the followers have booted and have had time to replace it.
///
/// After an ordinary blackout, the old leader tends to be elected again. It then repairs whatever its followers had
/// failed to store, which hides the loss.
pub(super) fn leader_last(maker: &PlanMaker) -> PlanDraft {
    let cut_followers = format!("blackout {}", maker.followers().join(" "));
    let cut_leader = format!("power-cut {} {}", maker.leader(), EndCondition::OthersBack);
    let leader_downtime = BRIEF + maker.recovery_time();
    PlanDraft::starting_with(BRIEF, cut_followers).add(AT_ONCE, leader_downtime, cut_leader)
}

/// A blackout right after a write has been acknowledged.
pub(super) fn cut_after_ack(maker: &PlanMaker) -> PlanDraft {
    PlanDraft::starting_with(BRIEF, format!("cut-after-ack {}", maker.members.join(" ")))
}

/// Returns blackouts that each strike at a different disk flush, or no plans if the server hardly ever flushes.
///
/// Each cut costs a boot, so there are far too many flushes to try them all. But most flushes belong to the same kind
/// of commit. A flush that stores more data than usual marks something else, such as a checkpoint or a new log file. So
/// the plans cover the first few flushes from one of the usual size, and from one of a rare size. Counting from a size,
/// instead of from a time, also lets a rerun hit the same flush.
pub(super) fn cut_at_flush(maker: &PlanMaker) -> Vec<PlanDraft> {
    let mut sizes_kib = maker.storage.flush_sizes_kib.clone();
    sizes_kib.sort_unstable();
    if sizes_kib.len() < USUAL_FLUSH_CUTS as usize * OCCURRENCES_MIN {
        return Vec::new();
    }
    // Up to half of the flushes only store the commit block of the file system's journal, so the median may be too
    // small. The size two thirds of the way up counts as the usual one.
    let usual_kib = sizes_kib[sizes_kib.len() * 2 / 3];

    // A cut waits for a flush of at least `from_kib`, and strikes at the `nth` flush, counting from that one.
    let members = maker.members.join(" ");
    let cut = |nth: u64, from_kib: u64| {
        format!("cut-at-flush {members} --nth {nth} --from-kib {from_kib}")
    };

    let mut cuts = Vec::new();
    for nth in 1..=USUAL_FLUSH_CUTS {
        // The cuts in the second commit also keep some of the unflushed blocks, with `nth` as the seed.
        if nth > USUAL_FLUSH_CUTS / 2 {
            cuts.push(format!("{} --torn {nth}", cut(nth, usual_kib)));
        } else {
            cuts.push(cut(nth, usual_kib));
        }
    }
    if let Some(rare_kib) = rare_flush_size_kib(&sizes_kib, usual_kib) {
        for nth in 1..=RARE_FLUSH_CUTS {
            cuts.push(cut(nth, rare_kib));
        }
    }
    cuts.into_iter().map(|fault| PlanDraft::starting_with(BRIEF, fault)).collect()
}

/// Returns a flush size that marks a recurring operation other than an ordinary commit, if there is one.
fn rare_flush_size_kib(sorted_sizes_kib: &[u64], usual_kib: u64) -> Option<u64> {
    // An ordinary commit that crosses into a new block is a little larger too. So prefer the smallest recurring size
    // that is more than one and a half times the usual one.
    for equal_sizes in sorted_sizes_kib.chunk_by(u64::eq) {
        let size_kib = equal_sizes[0];
        if size_kib * 2 > usual_kib * 3 && equal_sizes.len() >= OCCURRENCES_MIN {
            return Some(size_kib);
        }
    }

    // Otherwise take the largest size that enough flushes have reached or exceeded.
    let largest_kib = sorted_sizes_kib[sorted_sizes_kib.len() - OCCURRENCES_MIN];
    (largest_kib > usual_kib).then_some(largest_kib)
}

/// Damages a minority that includes the leader, and kills the other servers at the same time. The damaged members
/// restart first, which gives them their best chance to lead.
pub(super) fn damage_leader(maker: &PlanMaker) -> Vec<PlanDraft> {
    let (damaged, healthy) = maker.roles.split_at(maker.minority_size());
    // A run prolongs these brief kills until the damage is done and the damaged servers have been restarted.
    let add_kills = |plan: PlanDraft| {
        plan.add_each(maker.fault_length, BRIEF, healthy, |vm| format!("kill {vm}"))
    };
    damage_plans(maker, damaged).into_iter().map(add_kills).collect()
}

/// Damages the leader while it can only reach followers that lack the latest writes. A correct system waits for the
/// up-to-date followers, instead of forming a majority that spreads the loss.
pub(super) fn damage_lagging(maker: &PlanMaker) -> Vec<PlanDraft> {
    let (lagging, up_to_date) = maker.followers().split_at(maker.minority_size());
    let damage_start = maker.fault_length;
    let isolate = |vm: &str| format!("isolate {vm}");

    let mut plans = Vec::new();
    for plan in damage_plans(maker, &maker.roles[..1]) {
        // One group misses all writes until the damage. The other group is cut off from then on.
        let plan = plan.add_each(AT_ONCE, damage_start + BRIEF, lagging, isolate);
        let isolation_length = maker.recovery_time() + maker.fault_length;
        plans.push(plan.add_each(damage_start, isolation_length, up_to_date, isolate));
    }
    plans
}

/// Returns a plan for each file and each kind of damage. In each plan, all of these members suffer that damage at once,
/// after the clients have written for `maker.fault_length`.
fn damage_plans(maker: &PlanMaker, members: &[String]) -> Vec<PlanDraft> {
    let mut plans = Vec::new();
    // A damage's seed selects the file among those that match the pattern, and the position in that file. It is the
    // outer loop, so every pattern and kind is tried once before any is repeated on another file.
    for seed in 0..FILES_PER_PATTERN_MAX {
        for target in &maker.storage.targets {
            for kind in &maker.storage.damage_kinds {
                // A bit flip with seed 0 is aimed at a written value, so even a single file gets a second flip
                // elsewhere.
                let is_new_file = seed < target.files;
                let is_second_bit_flip = seed == 1 && *kind == DamageKind::FlipBit;
                if is_new_file || is_second_bit_flip {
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
    }
    plans
}
