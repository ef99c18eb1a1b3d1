//! Owns enumerating the crash states of a recording. It is pure: it checks nothing.
//!
//! A power cut keeps every write before the last flush, and any subset of the blocks written since. This file calls a block
//! that can be lost by itself a *unit*. The file system's own blocks together are one unit, because its journal makes their
//! subsets equivalent, and they outnumber a small program's blocks.

use std::collections::HashSet;
use std::ops::Range;

use super::layout::DiskLayout;
use crate::base::splitmix;
use crate::model::crash::{CrashState, DiskEvent};

/// Up to this many units, every subset is a state.
const ALL_SUBSETS_UNITS_MAX: usize = 5;
/// Up to this many units, each is lost alone and kept alone. More are divided into this many runs.
const UNIT_GROUPS_MAX: usize = 64;
/// Bounds the memory of the list. A recording with too many crash points gets subsets at every n-th point only.
const SUBSET_STATES_MAX: usize = 500_000;

/// Which of the unflushed blocks a power cut loses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum BlockLoss {
    All,
    None,
    /// The units whose bits are set.
    Subset(u8),
    Only(Range<usize>),
    AllBut(Range<usize>),
    /// The seeded random subset with this number.
    Sample(usize),
}

/// A compact form of a [`CrashState`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct PowerCut {
    /// How many events came before it.
    pub point: usize,
    pub loss: BlockLoss,
}

pub(super) struct StateEnumeration {
    /// The earliest power cut for each distinct pair of disk content and marks, in the order of time. The uncrashed disk is
    /// among them, because the control checks it without a restart.
    pub cuts: Vec<PowerCut>,
    /// Whether these are all states of the recording.
    pub is_complete: bool,
}

#[derive(Clone, Copy)]
pub(super) struct StateRules<'a> {
    /// Random subsets at each point that has too many to try them all. With 0, no subsets are tried at all.
    pub samples: usize,
    pub seed: u64,
    pub by_sector: bool,
    /// The blocks that count as one unit.
    pub layout: &'a DiskLayout,
}

/// Identifies disk contents without building them: the hash of a content is the XOR of the hashes of its written pieces.
struct ContentHashes {
    /// With every write so far.
    whole: u64,
    /// At index n, of the first n unflushed units.
    prefixes: Vec<u64>,
    /// Of the file system's own unflushed blocks, which are the last unit.
    metadata: Option<u64>,
    /// Of what each sample loses.
    samples: Vec<u64>,
}

impl ContentHashes {
    fn with_all_flushed(whole: u64, samples: usize) -> Self {
        Self { whole, prefixes: vec![0], metadata: None, samples: vec![0; samples] }
    }

    fn unit_count(&self) -> usize {
        self.prefixes.len() - 1 + usize::from(self.metadata.is_some())
    }

    fn hash_of_units(&self, units: &Range<usize>) -> u64 {
        let all = self.prefixes[self.prefixes.len() - 1] ^ self.metadata.unwrap_or(0);
        let prefix = |count: usize| self.prefixes.get(count).copied().unwrap_or(all);
        prefix(units.start) ^ prefix(units.end)
    }

    fn hash_after_loss(&self, loss: &BlockLoss) -> u64 {
        let all_units = 0..self.unit_count();
        let lost = match loss {
            BlockLoss::All => self.hash_of_units(&all_units),
            BlockLoss::None => 0,
            BlockLoss::Subset(bits) => all_units
                .filter(|unit| bits >> unit & 1 == 1)
                .fold(0, |hash, unit| hash ^ self.hash_of_units(&(unit..unit + 1))),
            BlockLoss::Only(units) => self.hash_of_units(units),
            BlockLoss::AllBut(units) => self.hash_of_units(&all_units) ^ self.hash_of_units(units),
            BlockLoss::Sample(number) => self.samples[*number],
        };
        self.whole ^ lost
    }
}

impl StateRules<'_> {
    pub(super) fn enumerate(&self, events: &[DiskEvent]) -> StateEnumeration {
        let mut subset_states = 0;
        self.for_each_crash_point(events, |_, hashes| {
            subset_states += self.subsets(hashes.unit_count()).len();
        });
        let stride = subset_states.div_ceil(SUBSET_STATES_MAX).max(1);

        let mut found = StateEnumeration { cuts: Vec::new(), is_complete: true };
        let mut seen = HashSet::new();
        let mut points_with_subsets = 0_usize;
        self.for_each_crash_point(events, |point, hashes| {
            // The same content with other marks is another state: a later mark can excuse a loss, as in a queue.
            if follows_mark(events, point) {
                seen.clear();
            }
            let units = hashes.unit_count();
            let mut losses = vec![BlockLoss::All, BlockLoss::None];
            if units > 1 {
                if points_with_subsets.is_multiple_of(stride) {
                    losses.extend(self.subsets(units));
                }
                points_with_subsets += 1;
                found.is_complete &= units <= ALL_SUBSETS_UNITS_MAX && losses.len() == 1 << units;
            }
            losses.retain(|loss| seen.insert(hashes.hash_after_loss(loss)));
            found.cuts.extend(losses.into_iter().map(|loss| PowerCut { point, loss }));
        });
        found
    }

    /// The ways to lose some of the units, but not all.
    fn subsets(&self, units: usize) -> Vec<BlockLoss> {
        if self.samples == 0 {
            return Vec::new();
        }
        if units <= ALL_SUBSETS_UNITS_MAX {
            return (1..(1 << units) - 1).map(BlockLoss::Subset).collect();
        }
        let count = units.min(UNIT_GROUPS_MAX);
        let runs = (0..count).map(|run| run * units / count..(run + 1) * units / count);
        runs.flat_map(|run| [BlockLoss::Only(run.clone()), BlockLoss::AllBut(run)])
            .chain((0..self.samples).map(BlockLoss::Sample))
            .collect()
    }

    fn for_each_crash_point(
        &self,
        events: &[DiskEvent],
        mut visit: impl FnMut(usize, &ContentHashes),
    ) {
        let mut hashes = ContentHashes::with_all_flushed(0, self.samples);
        for (index, event) in events.iter().enumerate() {
            if is_crash_point(events, index) {
                visit(index, &hashes);
            }
            let hash_at = |offset| splitmix::after(splitmix::after(0, index as u64), offset);
            match event {
                DiskEvent::Flush => {
                    hashes = ContentHashes::with_all_flushed(hashes.whole, self.samples);
                }
                DiskEvent::Fua(offset, _) => hashes.whole ^= hash_at(*offset),
                _ => (),
            }
            for piece in event.pieces(self.by_sector) {
                if self.layout.is_invisible(piece.start) {
                    continue;
                }
                let hash = hash_at(piece.start);
                hashes.whole ^= hash;
                if self.is_metadata(piece.start) {
                    *hashes.metadata.get_or_insert(0) ^= hash;
                } else {
                    hashes.prefixes.push(hashes.prefixes[hashes.prefixes.len() - 1] ^ hash);
                }
                for (sample, lost) in hashes.samples.iter_mut().enumerate() {
                    if self.sample_loses(sample, index, piece.start) {
                        *lost ^= hash;
                    }
                }
            }
        }
        visit(events.len(), &hashes);
    }

    fn is_metadata(&self, offset: u64) -> bool {
        self.layout.purpose(offset).is_some()
    }

    /// The answer does not depend on the crash point, so points without writes between them have equal samples.
    fn sample_loses(&self, sample: usize, event: usize, offset: u64) -> bool {
        // Samples take turns: they tear writes or lose whole ones, and keep half, most or few.
        let place = if sample.is_multiple_of(2) { offset } else { 0 };
        let kept_eighths = [4, 7, 1][sample / 2 % 3];
        // Another numbering would change the samples that a user's seed stands for.
        let drawn =
            [sample as u64 + 2, event as u64, place].into_iter().fold(self.seed, splitmix::after);
        drawn % 8 >= kept_eighths
    }

    pub(super) fn expand(&self, events: &[DiskEvent], cut: &PowerCut) -> CrashState {
        let whole = CrashState::whole(cut.point, self.by_sector);
        let grouped_unit =
            whole.unflushed(events).filter(|piece| !self.is_metadata(piece.range.start)).count();
        let mut next_unit = 0;
        let mut lost = Vec::new();
        for (index, piece) in whole.unflushed(events).enumerate() {
            let mut unit = grouped_unit;
            if !self.is_metadata(piece.range.start) {
                unit = next_unit;
                next_unit += 1;
            }
            let is_lost = match &cut.loss {
                BlockLoss::All => true,
                BlockLoss::None => false,
                BlockLoss::Subset(bits) => bits >> unit & 1 == 1,
                BlockLoss::Only(units) => units.contains(&unit),
                BlockLoss::AllBut(units) => !units.contains(&unit),
                BlockLoss::Sample(number) => {
                    self.sample_loses(*number, piece.event, piece.range.start)
                }
            };
            if is_lost {
                lost.push(index);
            }
        }
        whole.losing(lost)
    }
}

/// The power is cut during each flush, before and after each mark, and at the end. A cut at any other time leaves a state that
/// the next of these points has too.
pub(super) fn is_crash_point(events: &[DiskEvent], point: usize) -> bool {
    events.get(point).is_none_or(|next| next.is_barrier() || next.mark().is_some())
        || follows_mark(events, point)
}

pub(super) fn follows_mark(events: &[DiskEvent], point: usize) -> bool {
    let previous = point.checked_sub(1).and_then(|index| events.get(index));
    previous.is_some_and(|event| event.mark().is_some())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::DiskEvent::{Discard, Flush, Fua, Mark, Write};
    use super::*;

    static NO_LAYOUT: DiskLayout =
        DiskLayout { journal: Vec::new(), metadata: Vec::new(), copy_on_write: Vec::new() };
    static RULES: StateRules<'static> =
        StateRules { samples: 4, seed: 0, by_sector: false, layout: &NO_LAYOUT };

    /// The number of marks, and the event and number of each sector on the disk.
    fn content(state: &CrashState, events: &[DiskEvent]) -> (usize, Vec<(usize, u64)>) {
        let pieces = state.kept(events).into_iter();
        let sectors = pieces
            .flat_map(|piece| piece.range.step_by(512).map(move |at| (piece.event, at / 512)));
        (state.marks(events).len(), sectors.collect())
    }

    fn losses(rules: StateRules<'_>, events: &[DiskEvent]) -> Vec<Vec<usize>> {
        rules.enumerate(events).cuts.iter().map(|cut| rules.expand(events, cut).lost()).collect()
    }

    #[test]
    fn a_flush_keeps_all_before_it_and_fua_only_its_own() {
        let events = [Write(0, 512), Flush, Write(512, 512), Fua(1024, 512), Mark("a".into())];
        let state = RULES.expand(&events, &PowerCut { point: 5, loss: BlockLoss::All });
        assert_eq!(content(&state, &events), (1, vec![(0, 0), (3, 2)]));
    }

    #[test]
    fn a_complete_list_has_every_subset_at_every_moment_exactly_once() {
        let mut complete_lists = 0;
        for seed in 0..300 {
            let event = |number: u64| {
                let [kind, at, length] =
                    [0, 1, 2].map(|part| splitmix::after(seed, number * 3 + part));
                let offset = at % 64 * 512;
                let bytes = (1 + length % 9) as u32 * 512;
                match kind % 9 {
                    0 | 1 => Flush,
                    2 | 3 => Mark(String::new()),
                    4 => Fua(offset, bytes),
                    5 => Discard(offset, bytes),
                    _ => Write(offset, bytes),
                }
            };
            let events: Vec<_> = (0..14).map(event).collect();
            let found = RULES.enumerate(&events);
            let mut listed = BTreeSet::new();
            for cut in &found.cuts {
                assert!(
                    listed.insert(content(&RULES.expand(&events, cut), &events)),
                    "twice, with seed {seed}"
                );
            }
            if !found.is_complete {
                continue;
            }
            complete_lists += 1;
            for whole in (0..=events.len()).map(|point| CrashState::whole(point, false)) {
                let pieces = whole.unflushed(&events).count();
                for bits in 0..1 << pieces {
                    let state = whole.losing((0..pieces).filter(|piece| bits >> piece & 1 == 1));
                    assert!(
                        listed.contains(&content(&state, &events)),
                        "left out, with seed {seed}"
                    );
                }
            }
        }
        assert!((50..300).contains(&complete_lists), "{complete_lists}");
    }

    #[test]
    fn each_of_many_blocks_is_lost_alone_and_kept_alone() {
        let events = [Write(0, 20 * 4096)];
        let losses = losses(RULES, &events);
        for block in 0..20 {
            assert!(losses.contains(&vec![block]));
            assert!(losses.contains(&(0..20).filter(|other| *other != block).collect()));
        }
        assert!(!RULES.enumerate(&events).is_complete);
    }

    #[test]
    fn journal_blocks_are_lost_together() {
        let layout = DiskLayout { journal: vec![0..4096, 4096..8192], ..DiskLayout::default() };
        let rules = StateRules { layout: &layout, ..RULES };
        assert_eq!(
            losses(rules, &[Write(0, 3 * 4096)]),
            [vec![0, 1, 2], vec![], vec![2], vec![0, 1]]
        );
    }

    #[test]
    fn new_tree_blocks_make_no_state_before_their_superblock() {
        let trees = std::iter::once(4096..1 << 20).collect();
        let layout = DiskLayout { copy_on_write: trees, ..DiskLayout::default() };
        let commit = [Write(4096, 65536), Flush, Write(0, 4096), Flush];
        let found =
            StateRules { layout: &layout, ..RULES }.enumerate(&[&commit[..], &commit].concat());
        assert_eq!(found.cuts.iter().map(|cut| cut.point).collect::<Vec<_>>(), [1, 3, 7]);
        assert!(found.is_complete);
    }

    #[test]
    fn a_list_without_subsets_is_not_complete() {
        let found = StateRules { samples: 0, ..RULES }.enumerate(&[Write(0, 8192)]);
        assert!(found.cuts.len() == 2 && !found.is_complete);
    }

    #[test]
    fn one_block_is_torn_only_by_sector() {
        let count =
            |by_sector| losses(StateRules { by_sector, ..RULES }, &[Write(4096, 4096)]).len();
        assert!(count(false) == 2 && count(true) > 16);
    }

    #[test]
    fn ten_thousand_marks_over_unflushed_data_give_a_bounded_list() {
        let mut events = vec![Mark(String::new()); 10_001];
        events[0] = Write(0, 16 << 20);
        let cuts = RULES.enumerate(&events).cuts;
        assert_eq!(cuts.iter().filter(|cut| cut.loss == BlockLoss::All).count(), 10_001);
        assert!(cuts.len() < SUBSET_STATES_MAX + 30_000, "{}", cuts.len());
    }
}
