//! Owns the order in which states are checked, so that a budget is spent on the most telling ones. It is pure.

use super::states::{BlockLoss, PowerCut, follows_mark};
use crate::model::crash::{CrashModel, DiskEvent};

/// States with a lower priority value are checked first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct StatePriority {
    class: StateClass,
    /// Orders the states of one class.
    rank_in_class: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum StateClass {
    /// Only what was flushed when the program acknowledged something. A missing fsync shows here.
    AtMark,
    /// Everything up to some moment. An update that is not atomic shows here.
    InOrder,
    /// Torn and reordered writes.
    Subset,
    Sample,
}

impl StatePriority {
    /// An order in which the classes take turns.
    pub(super) fn rank_in_class(self) -> usize {
        self.rank_in_class
    }
}

/// The priority of each power cut of one recording. Sorting several recordings by it lets them take turns.
pub(super) fn priorities(
    model: CrashModel,
    events: &[DiskEvent],
    cuts: &[PowerCut],
) -> Vec<StatePriority> {
    let class_of = |cut: &PowerCut| match cut.loss {
        // The eager model has flushed everything by the time of a mark.
        BlockLoss::All if model != CrashModel::Eager && follows_mark(events, cut.point) => {
            StateClass::AtMark
        }
        BlockLoss::All | BlockLoss::None => StateClass::InOrder,
        BlockLoss::Subset(_) | BlockLoss::Only(_) | BlockLoss::AllBut(_) => StateClass::Subset,
        BlockLoss::Sample(_) => StateClass::Sample,
    };
    let mut later_in_class = [0_usize; 4];
    let mut priorities = Vec::new();
    // Count from the end, so that the state at the last mark, which has the most to lose, comes first.
    for class in cuts.iter().rev().map(class_of) {
        let later = &mut later_in_class[class as usize];
        // Reversed bits visit eight states as 0, 4, 2, 6, 1, 5, 3, 7: every beginning is spread over the whole run.
        priorities.push(StatePriority { class, rank_in_class: later.reverse_bits() });
        *later += 1;
    }
    priorities.reverse();
    priorities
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
