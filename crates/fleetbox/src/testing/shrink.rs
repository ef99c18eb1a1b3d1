//! Greedily reduces a failing input to a smaller one that still fails. Crash tests and fault searches each supply their
//! own candidates and a way to try one.

use crate::base::error::Result;

pub(super) enum ShrinkAttempt {
    Fails,
    Passes,
    OutOfBudget,
}

pub(super) struct ShrinkResult<T> {
    pub smallest: T,
    /// Whether every smaller candidate has passed.
    pub is_minimal: bool,
}

/// Lists the candidates that are one step smaller than a value, with the biggest reductions first.
pub(super) type SmallerValues<T> = fn(&T) -> Box<dyn Iterator<Item = T> + '_>;

/// Replaces the failing value with its first smaller candidate that also fails, until none does.
pub(super) async fn shrink<T: PartialEq>(
    failing: T,
    smaller: SmallerValues<T>,
    mut attempt: impl AsyncFnMut(&T) -> Result<ShrinkAttempt>,
) -> Result<ShrinkResult<T>> {
    let mut smallest = failing;
    // An attempt is expensive, and different values have candidates in common.
    let mut passed = Vec::new();
    loop {
        let Some(candidate) = smaller(&smallest).find(|candidate| !passed.contains(candidate))
        else {
            return Ok(ShrinkResult { smallest, is_minimal: true });
        };
        match attempt(&candidate).await? {
            ShrinkAttempt::Fails => smallest = candidate,
            ShrinkAttempt::Passes => passed.push(candidate),
            ShrinkAttempt::OutOfBudget => return Ok(ShrinkResult { smallest, is_minimal: false }),
        }
    }
}

/// The candidates for delta debugging: the empty list, then the list without each half, without each quarter, and so on
/// down to single items. A *run* here is the range of consecutive items that a candidate leaves out.
pub(super) fn without_runs<T: Clone>(items: Vec<T>) -> impl Iterator<Item = Vec<T>> {
    let count = items.len();
    let lengths = std::iter::successors(Some(count.max(1)), |length| {
        (*length > 1).then(|| length.div_ceil(2))
    });
    let runs = lengths.flat_map(move |length| {
        (0..count).step_by(length).map(move |start| start..count.min(start + length))
    });
    runs.map(move |run| [&items[..run.start], &items[run.end..]].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHORTER: SmallerValues<Vec<usize>> = |items| Box::new(without_runs(items.clone()));

    #[tokio::test]
    async fn only_the_items_that_matter_stay() {
        for needed in [vec![], vec![0], vec![3, 4, 998]] {
            let mut attempts = 0;
            let attempt = async |items: &Vec<usize>| {
                attempts += 1;
                let fails = needed.iter().all(|item| items.contains(item));
                Ok(if fails { ShrinkAttempt::Fails } else { ShrinkAttempt::Passes })
            };
            let shrunk = shrink((0..1000).collect(), SHORTER, attempt).await.unwrap();
            assert!(shrunk.is_minimal && shrunk.smallest == needed);
            assert!(attempts < 100, "{attempts}");
        }
    }

    #[tokio::test]
    async fn the_end_of_the_budget_keeps_the_last_failure() {
        let shrunk =
            shrink(vec![1, 2], SHORTER, async |_| Ok(ShrinkAttempt::OutOfBudget)).await.unwrap();
        assert!(!shrunk.is_minimal && shrunk.smallest == [1, 2]);
    }
}
