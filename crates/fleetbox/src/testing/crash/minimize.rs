//! Owns making a failure smaller: the fewest lost blocks, and the first mark that the check misses.

use std::time::{Duration, Instant};

use super::CrashFailure;
use super::forks::{CheckInput, ForkPool, HealthTiming};
use super::groups::FindingKey;
use super::search::ConfirmedFailure;
use crate::base::error::Result;
use crate::model::crash::CrashState;
use crate::testing::shrink::{ShrinkAttempt, shrink, without_runs};

/// After this time a finding is reported as small as it is then.
const SHRINK_TIME: Duration = Duration::from_mins(5);

/// Gives lost blocks back for as long as the state fails in the same way. Returns whether no further one can be given back.
pub(super) async fn lose_fewest_blocks(
    pool: &ForkPool<'_, '_>,
    found: &mut ConfirmedFailure<'_>,
    keeps_group: bool,
) -> Result<bool> {
    let deadline = Instant::now() + SHRINK_TIME;
    if found.failure.kind == CrashFailure::Health {
        pool.stop_deferring_health().await;
    }
    loop {
        let attempt = async |state: &CrashState| {
            if Instant::now() >= deadline {
                return Ok(ShrinkAttempt::OutOfBudget);
            }
            let input = CheckInput::new(found.run, state.clone());
            let failure =
                pool.check(pool.any_fork().await?, &input, HealthTiming::Deferred).await?;
            // Among several findings, one must not shrink into another.
            let is_of_group = |failure: &_| {
                FindingKey::new(found.key.mode, failure, input.marks.last()) == found.key
            };
            let is_alike = failure.is_some_and(|failure| {
                failure.kind == found.failure.kind && (!keeps_group || is_of_group(&failure))
            });
            Ok(if is_alike { ShrinkAttempt::Fails } else { ShrinkAttempt::Passes })
        };
        let shrunk = shrink(found.state.clone(), states_losing_fewer_blocks, attempt).await?;
        if shrunk.smallest == found.state {
            return Ok(shrunk.is_minimal);
        }
        let input = CheckInput::new(found.run, shrunk.smallest);
        if let Some(failure) =
            pool.check(pool.fresh_fork().await?, &input, HealthTiming::Now).await?
        {
            found.state = input.state;
            found.failure = failure;
            return Ok(shrunk.is_minimal);
        }
        if !pool.reuses_forks() {
            return Ok(false);
        }
        // The smaller state failed only in a used fork, so used forks mislead.
        pool.stop_reusing_forks().await;
    }
}

fn states_losing_fewer_blocks(state: &CrashState) -> Box<dyn Iterator<Item = CrashState> + '_> {
    Box::new(without_runs(state.lost()).map(|lost| state.losing(lost)))
}

/// The marks from the first one that makes the check fail. Empty if it also fails without any mark.
pub(super) async fn find_lost_marks(
    pool: &ForkPool<'_, '_>,
    found: &ConfirmedFailure<'_>,
) -> Result<Vec<String>> {
    if found.failure.kind != CrashFailure::Check {
        return Ok(Vec::new());
    }
    let input = CheckInput::new(found.run, found.state.clone());
    let mut count = fewest_failing_marks(pool, &input).await?;
    if count < input.marks.len() && pool.reuses_forks() {
        // A check may also fail because of what an earlier one has left in its fork.
        let fewer = input.with_first_marks(count);
        if pool.check(pool.fresh_fork().await?, &fewer, HealthTiming::Now).await?.is_none() {
            pool.stop_reusing_forks().await;
            count = fewest_failing_marks(pool, &input).await?;
        }
    }
    Ok(count.checked_sub(1).map_or_else(Vec::new, |first| input.marks[first..].to_vec()))
}

/// The check is known to fail with all of the input's marks.
async fn fewest_failing_marks(pool: &ForkPool<'_, '_>, input: &CheckInput) -> Result<usize> {
    // A bisection: the check passes with fewer than `low` marks, and fails with `high`.
    let mut low = 0;
    let mut high = input.marks.len();
    while low < high {
        // Usually only the last mark is lost. Try that first, also because a check need not accept far too few marks.
        let count = if high == input.marks.len() { high - 1 } else { usize::midpoint(low, high) };
        let failure = pool
            .check(pool.any_fork().await?, &input.with_first_marks(count), HealthTiming::Deferred)
            .await?;
        if failure.is_some() {
            high = count;
        } else {
            low = count + 1;
        }
    }
    Ok(high)
}
