//! Lists the crash states of a recording: the different disks that a power cut could leave. Nothing here does I/O.
//!
//! A power cut keeps every write before the last flush, and any subset of the blocks that were written since. A *crash
//! point* is a moment at which the power is cut, given as the number of events before it. A *unit* is a part of the
//! unflushed data that is lost or kept as a whole. Each block of a file is a unit. The file system's own blocks
//! together form a single unit, because the journal makes their subsets equivalent, and they outnumber a small
//! program's blocks.
//!
//! Different points and subsets often leave the same disk, and each state costs a run of the check. Duplicates are
//! therefore removed, with the help of [`ContentHashes`].
//!
//! A *mark* is a line with which the workload records that the program has acknowledged a change. Marks are events of
//! the recording, like writes and flushes.

use std::collections::HashSet;
use std::ops::Range;

use super::layout::DiskLayout;
use crate::base::splitmix;
use crate::model::crash::{CrashState, DiskEvent};

/// With up to this many units, every subset is a state.
const ALL_SUBSETS_UNITS_MAX: usize = 5;
/// With up to this many units, each one is lost alone and kept alone. More units are divided into this many groups of
/// neighbours, and each group is lost alone and kept alone.
const UNIT_GROUPS_MAX: usize = 64;
/// Bounds the memory of the list. If a recording has more subsets than this, only every n-th crash point gets them.
const SUBSET_STATES_MAX: usize = 500_000;
/// The shares of the unflushed data that random samples keep, in eighths: half, most or little.
const SAMPLE_KEPT_EIGHTHS: [u64; 3] = [4, 7, 1];

/// Which of the unflushed units a power cut loses. Units are numbered in the order of their writes, and the file
/// system's own unit comes last.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum BlockLoss {
    All,
    None,
    /// The units whose bits are set.
    Subset(u8),
    Only(Range<usize>),
    AllBut(Range<usize>),
    /// The seeded random subset with this number. It ignores units, so it can also lose just some of the file system's
    /// own blocks. See [`StateRules::sample_loses`].
    Sample(usize),
}

/// A compact form of a [`CrashState`], which [`StateRules::expand`] turns into one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct PowerCut {
    /// The number of events before the power cut.
    pub point: usize,
    pub loss: BlockLoss,
}

pub(super) struct StateEnumeration {
    /// The earliest power cut for each distinct pair of disk content and marks, in chronological order. This includes
    /// the uncrashed disk, the one with every write. It has been checked before the search, but without a restart.
    pub cuts: Vec<PowerCut>,
    /// Whether the list contains every subset at every crash point.
    pub is_complete: bool,
}

/// The settings that determine which states a recording has.
#[derive(Clone, Copy)]
pub(super) struct StateRules<'a> {
    /// The number of random subsets at a point that has too many to try them all. With 0, no subsets are tried at all.
    pub samples: usize,
    pub seed: u64,
    /// Whether writes are torn into sectors instead of blocks.
    pub by_sector: bool,
    /// The file system's own blocks, which count as one unit.
    pub layout: &'a DiskLayout,
}

/// Identifies the possible disk contents at one crash point, without building them.
///
/// Each piece of a write, such as one block, gets a hash of its event's index and its offset. The hash of a disk is the
/// XOR of all its pieces. XOR undoes itself, so the hash after a loss is `whole` XOR the lost pieces, and the hash of a
/// range of units is the XOR of two prefixes. The written data plays no part, and can stay on the engine's host.
struct ContentHashes {
    /// The hash of the disk with every write so far.
    whole: u64,
    /// Element n is the hash of the first n unflushed units. The file system's own unit is not included.
    prefixes: Vec<u64>,
    /// The hash of the file system's own unflushed blocks, if there are any. They are the last unit.
    metadata: Option<u64>,
    /// For each sample, the hash of the pieces that it loses.
    samples: Vec<u64>,
}

impl ContentHashes {
    fn with_all_flushed(whole: u64, samples: usize) -> Self {
        Self { whole, prefixes: vec![0], metadata: None, samples: vec![0; samples] }
    }

    fn unit_count(&self) -> usize {
        let data_units = self.prefixes.len() - 1;
        data_units + usize::from(self.metadata.is_some())
    }

    /// The hash of all unflushed units except the file system's own.
    fn hash_of_data_units(&self) -> u64 {
        self.prefixes[self.prefixes.len() - 1]
    }

    fn hash_of_first_units(&self, count: usize) -> u64 {
        match self.prefixes.get(count) {
            Some(hash) => *hash,
            None => self.hash_of_data_units() ^ self.metadata.unwrap_or(0),
        }
    }

    fn hash_of_units(&self, units: &Range<usize>) -> u64 {
        self.hash_of_first_units(units.start) ^ self.hash_of_first_units(units.end)
    }

    /// The hash of the disk that this loss leaves.
    fn hash_after_loss(&self, loss: &BlockLoss) -> u64 {
        let all_units = 0..self.unit_count();
        let lost = match loss {
            BlockLoss::All => self.hash_of_units(&all_units),
            BlockLoss::None => 0,
            BlockLoss::Subset(bits) => {
                let mut hash = 0;
                for unit in all_units {
                    if is_bit_set(*bits, unit) {
                        hash ^= self.hash_of_units(&(unit..unit + 1));
                    }
                }
                hash
            }
            BlockLoss::Only(units) => self.hash_of_units(units),
            BlockLoss::AllBut(units) => self.hash_of_units(&all_units) ^ self.hash_of_units(units),
            BlockLoss::Sample(number) => self.samples[*number],
        };
        self.whole ^ lost
    }
}

impl StateRules<'_> {
    /// Lists the distinct crash states of a recording.
    pub(super) fn enumerate(&self, events: &[DiskEvent]) -> StateEnumeration {
        let stride = self.subset_stride(events);
        let mut cuts = Vec::new();
        let mut is_complete = true;
        let mut seen_contents = HashSet::new();
        let mut points_with_subsets = 0_usize;

        self.for_each_crash_point(events, |point, hashes| {
            // The same disk with one more mark is another state. The mark may demand more of the disk, but it may also
            // excuse a loss, as when it says that a job was taken from a queue.
            if follows_mark(events, point) {
                seen_contents.clear();
            }

            let units = hashes.unit_count();
            // Of several losses that leave the same disk, the first is kept. With nothing unflushed that is `All`,
            // which the search checks early if it follows a mark.
            let mut losses = vec![BlockLoss::All, BlockLoss::None];
            if units > 1 {
                if points_with_subsets.is_multiple_of(stride) {
                    losses.extend(self.subsets(units));
                }
                points_with_subsets += 1;

                // n units have 2^n subsets, including `All` and `None`.
                let has_all_subsets = units <= ALL_SUBSETS_UNITS_MAX && losses.len() == 1 << units;
                is_complete &= has_all_subsets;
            }

            for loss in losses {
                let is_new = seen_contents.insert(hashes.hash_after_loss(&loss));
                if is_new {
                    cuts.push(PowerCut { point, loss });
                }
            }
        });
        StateEnumeration { cuts, is_complete }
    }

    /// The n for which trying subsets at every n-th crash point gives about [`SUBSET_STATES_MAX`] states at most.
    fn subset_stride(&self, events: &[DiskEvent]) -> usize {
        let mut subset_states = 0_usize;
        self.for_each_crash_point(events, |_, hashes| {
            subset_states += self.subsets(hashes.unit_count()).len();
        });
        subset_states.div_ceil(SUBSET_STATES_MAX).max(1)
    }

    /// The ways to lose some of this many units, but not all.
    fn subsets(&self, units: usize) -> Vec<BlockLoss> {
        if self.samples == 0 {
            return Vec::new();
        }
        if units <= ALL_SUBSETS_UNITS_MAX {
            let all_bits = (1_u8 << units) - 1;
            return (1..all_bits).map(BlockLoss::Subset).collect();
        }

        let mut losses = Vec::new();
        let group_count = units.min(UNIT_GROUPS_MAX);
        for index in 0..group_count {
            let start = index * units / group_count;
            let end = (index + 1) * units / group_count;
            losses.push(BlockLoss::Only(start..end));
            losses.push(BlockLoss::AllBut(start..end));
        }
        losses.extend((0..self.samples).map(BlockLoss::Sample));
        losses
    }

    /// Replays the events in one pass, and calls `visit` with each crash point and the hashes at that point.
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

            match event {
                DiskEvent::Flush => {
                    hashes = ContentHashes::with_all_flushed(hashes.whole, self.samples);
                }
                // A write with FUA (force unit access) is durable at once, but does not flush earlier writes.
                DiskEvent::Fua(offset, _) => hashes.whole ^= piece_hash(index, *offset),
                _ => (),
            }
            for piece in event.pieces(self.by_sector) {
                self.add_unflushed_piece(&mut hashes, index, piece.start);
            }
        }
        visit(events.len(), &hashes);
    }

    fn add_unflushed_piece(&self, hashes: &mut ContentHashes, event: usize, offset: u64) {
        // No mount would show this block yet, so disks with and without it count as equal.
        if self.layout.is_invisible(offset) {
            return;
        }

        let hash = piece_hash(event, offset);
        hashes.whole ^= hash;
        if self.is_metadata(offset) {
            *hashes.metadata.get_or_insert(0) ^= hash;
        } else {
            let prefix = hashes.hash_of_data_units() ^ hash;
            hashes.prefixes.push(prefix);
        }

        for (sample, lost) in hashes.samples.iter_mut().enumerate() {
            if self.sample_loses(sample, event, offset) {
                *lost ^= hash;
            }
        }
    }

    /// Whether this is one of the file system's own blocks.
    fn is_metadata(&self, offset: u64) -> bool {
        self.layout.purpose(offset).is_some()
    }

    /// Whether a random sample loses the piece at `offset` of the write with the index `event`.
    ///
    /// The answer does not depend on the crash point. So two points with no write between them get equal samples, which
    /// are then removed as duplicates.
    fn sample_loses(&self, sample: usize, event: usize, offset: u64) -> bool {
        // Even samples tear writes, by deciding for each piece. Odd samples ignore the offset, so they lose whole
        // writes.
        let tears_writes = sample.is_multiple_of(2);
        let position = if tears_writes { offset } else { 0 };
        let kept_eighths = SAMPLE_KEPT_EIGHTHS[sample / 2 % SAMPLE_KEPT_EIGHTHS.len()];

        // These inputs must stay as they are, including the `+ 2`. Otherwise a user's seed would select other samples.
        let sample_seed = splitmix::after(self.seed, sample as u64 + 2);
        let write_seed = splitmix::after(sample_seed, event as u64);
        let random = splitmix::after(write_seed, position);
        random % 8 >= kept_eighths
    }

    /// Turns a power cut into a crash state, which lists each lost piece.
    pub(super) fn expand(&self, events: &[DiskEvent], cut: &PowerCut) -> CrashState {
        let whole = CrashState::whole(cut.point, self.by_sector);

        // The units must be numbered as in `ContentHashes`: the data pieces in order, and then the metadata.
        let metadata_unit =
            whole.unflushed(events).filter(|piece| !self.is_metadata(piece.range.start)).count();
        let mut next_data_unit = 0;

        let mut lost = Vec::new();
        for (index, piece) in whole.unflushed(events).enumerate() {
            let is_metadata = self.is_metadata(piece.range.start);
            let unit = if is_metadata { metadata_unit } else { next_data_unit };
            if !is_metadata {
                next_data_unit += 1;
            }

            let is_lost = match &cut.loss {
                BlockLoss::All => true,
                BlockLoss::None => false,
                BlockLoss::Subset(bits) => is_bit_set(*bits, unit),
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

fn piece_hash(event: usize, offset: u64) -> u64 {
    splitmix::after(splitmix::after(0, event as u64), offset)
}

fn is_bit_set(bits: u8, index: usize) -> bool {
    (bits >> index) & 1 == 1
}

/// Whether the power is cut after this many events: during each flush, before and after each mark, and at the end. A
/// cut at any other time leaves a state that can also occur at the next of these points.
pub(super) fn is_crash_point(events: &[DiskEvent], point: usize) -> bool {
    let Some(next) = events.get(point) else { return true };
    next.is_barrier() || next.mark().is_some() || follows_mark(events, point)
}

/// Whether the last event before this point is a mark.
pub(super) fn follows_mark(events: &[DiskEvent], point: usize) -> bool {
    point > 0 && events.get(point - 1).is_some_and(|event| event.mark().is_some())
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
