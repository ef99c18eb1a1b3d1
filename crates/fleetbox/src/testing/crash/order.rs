//! Ranks the crash states of a recording, so that the states most likely to expose a bug are checked first.
//!
//! A budget may end the search at any time. So the states are ranked by class first, and within a class in an order
//! that covers the whole workload early. Nothing here does I/O.
//!
//! A *recording* is the log of a workload's disk requests and marks. A *mark* is a line with which the workload notes
//! that the program has acknowledged a change. A *crash state* is one of the disk contents that a power cut could
//! leave.

use super::states::{BlockLoss, PowerCut, follows_mark};
use crate::model::crash::{CrashModel, DiskEvent};

/// States with a lower priority value are checked first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct StatePriority {
    class: StateClass,
    rank_in_class: usize,
}

/// The kinds of crash state, in the order in which they are checked.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum StateClass {
    /// The power is cut right after a mark, and all unflushed writes are lost. This exposes a missing `fsync`.
    AtMark,
    /// The disk contains exactly the writes up to some moment. This exposes an update that is not atomic.
    InOrder,
    /// A systematically chosen part of the unflushed blocks is lost, which tears and reorders writes.
    Subset,
    /// A random part of the unflushed blocks is lost.
    Sample,
}

const CLASS_COUNT: usize = 4;

impl StatePriority {
    /// A sort key that ignores the class, for callers that want a mix of all classes, as when they choose the states
    /// whose recovery is tested.
    pub(super) fn rank_in_class(self) -> usize {
        self.rank_in_class
    }
}

/// The priority of each power cut of one recording. Sorting the states of several recordings by it interleaves them.
pub(super) fn priorities(
    model: CrashModel,
    events: &[DiskEvent],
    cuts: &[PowerCut],
) -> Vec<StatePriority> {
    let mut class_counts = [0_usize; CLASS_COUNT];
    let mut priorities = Vec::new();

    // Count from the end, so that the state at the last mark, which has the most to lose, comes first.
    for cut in cuts.iter().rev() {
        let class = classify(model, events, cut);
        let index_from_end = class_counts[class as usize];
        class_counts[class as usize] += 1;

        // Sorting by the reversed bits visits eight states as 0, 4, 2, 6, 1, 5, 3, 7. Wherever the search stops, the
        // states that it has checked are spread over the whole run.
        priorities.push(StatePriority { class, rank_in_class: index_from_end.reverse_bits() });
    }
    priorities.reverse();
    priorities
}

fn classify(model: CrashModel, events: &[DiskEvent], cut: &PowerCut) -> StateClass {
    match cut.loss {
        // The eager model syncs after every system call. It has flushed everything by the time of a mark, so it cannot
        // expose a missing `fsync`.
        BlockLoss::All if model != CrashModel::Eager && follows_mark(events, cut.point) => {
            StateClass::AtMark
        }
        // Losing every unflushed block leaves the disk as it was at the last flush, which is in order too.
        BlockLoss::All | BlockLoss::None => StateClass::InOrder,
        BlockLoss::Subset(_) | BlockLoss::Only(_) | BlockLoss::AllBut(_) => StateClass::Subset,
        BlockLoss::Sample(_) => StateClass::Sample,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::crash::layout::DiskLayout;
    use crate::testing::crash::states::StateRules;

    #[test]
    fn a_small_budget_goes_to_marks_from_the_whole_run() {
        let commit = [DiskEvent::Flush, DiskEvent::Write(0, 8192), DiskEvent::Mark(String::new())];
        let events: Vec<_> = commit.iter().cycle().take(3 * 64).cloned().collect();
        let rules =
            StateRules { samples: 4, seed: 0, by_sector: false, layout: &DiskLayout::default() };
        let cuts = rules.enumerate(&events).cuts;
        let mut ordered: Vec<_> =
            priorities(CrashModel::Lazy, &events, &cuts).into_iter().zip(cuts).collect();
        ordered.sort_by_key(|(priority, _)| *priority);
        let first: Vec<_> = ordered.into_iter().take(4).map(|(_, cut)| cut).collect();
        assert_eq!(
            first,
            [64, 32, 48, 16].map(|mark| PowerCut { point: 3 * mark, loss: BlockLoss::All })
        );
    }
}
