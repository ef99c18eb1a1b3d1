//! Narrows a confirmed failure down to what matters: the fewest lost blocks, and the first mark whose change is
//! missing.
//!
//! Both searches run the check many times, so they use reused forks. A reused fork can fail because of what an earlier
//! check has left in it. So each result is verified in a new fork, and if it does not hold there, the search is
//! repeated with new forks only.
//!
//! The failure is a *crash state*, a disk that a power cut could leave, on which the user's check fails. A *mark* is a
//! line with which the workload records that the program has acknowledged a change. A *fork* is a copy of the VM,
//! restored from a snapshot.

use std::time::{Duration, Instant};

use super::CrashFailure;
use super::forks::{CheckInput, ForkPool, HealthTiming};
use super::groups::FindingKey;
use super::search::ConfirmedFailure;
use crate::base::error::Result;
use crate::model::crash::CrashState;
use crate::testing::shrink::{ShrinkAttempt, shrink, without_runs};

/// The time limit for shrinking. After it, the smallest failing state so far is reported.
const SHRINK_TIME: Duration = Duration::from_mins(5);

/// Shrinks `found` by restoring lost blocks for as long as the state fails in the same way. Returns whether the result
/// is minimal, which means that no further block can be restored.
///
/// With `keeps_group`, a smaller state must also fail with a similar message. A test that reports all findings needs
/// that, or one finding could shrink into another.
pub(super) async fn lose_fewest_blocks(
    pool: &ForkPool<'_, '_>,
    found: &mut ConfirmedFailure<'_>,
    keeps_group: bool,
) -> Result<bool> {
    let deadline = Instant::now() + SHRINK_TIME;
    // A deferred health check would not show whether a smaller state has this problem too.
    if found.failure.kind == CrashFailure::Health {
        pool.stop_deferring_health().await;
    }

    loop {
        let attempt = async |state: &CrashState| {
            if Instant::now() >= deadline {
                return Ok(ShrinkAttempt::OutOfBudget);
            }
            try_smaller_state(pool, found, state, keeps_group).await
        };
        let shrunk = shrink(found.state.clone(), states_losing_fewer_blocks, attempt).await?;
        if shrunk.smallest == found.state {
            return Ok(shrunk.is_minimal);
        }

        let input = CheckInput::new(found.run, shrunk.smallest);
        let fork = pool.fresh_fork().await?;
        if let Some(failure) = pool.check(fork, &input, HealthTiming::Now).await? {
            found.state = input.state;
            found.failure = failure;
            return Ok(shrunk.is_minimal);
        }

        // The smaller state passes in a new fork. If reused forks cannot be the reason, keep the original state.
        // Otherwise shrink once more without them.
        if !pool.reuses_forks() {
            return Ok(false);
        }
        pool.stop_reusing_forks().await;
    }
}

/// Checks a candidate. One that fails in another way than `found` counts as passing.
async fn try_smaller_state(
    pool: &ForkPool<'_, '_>,
    found: &ConfirmedFailure<'_>,
    state: &CrashState,
    keeps_group: bool,
) -> Result<ShrinkAttempt> {
    let input = CheckInput::new(found.run, state.clone());
    let fork = pool.any_fork().await?;
    let Some(failure) = pool.check(fork, &input, HealthTiming::Deferred).await? else {
        return Ok(ShrinkAttempt::Passes);
    };

    if failure.kind != found.failure.kind {
        return Ok(ShrinkAttempt::Passes);
    }
    if keeps_group && FindingKey::new(found.key.mode, &failure, input.marks.last()) != found.key {
        return Ok(ShrinkAttempt::Passes);
    }
    Ok(ShrinkAttempt::Fails)
}

/// The candidates for shrinking: the state with all its lost blocks restored, then each half, each quarter, and so on.
fn states_losing_fewer_blocks(state: &CrashState) -> Box<dyn Iterator<Item = CrashState> + '_> {
    Box::new(without_runs(state.lost()).map(|lost| state.losing(lost)))
}

/// Finds the first mark that makes the check fail, by checking the same disk with fewer marks. Returns that mark and
/// all later ones before the crash. The list is empty if the check also fails without any mark.
pub(super) async fn find_lost_marks(
    pool: &ForkPool<'_, '_>,
    found: &ConfirmedFailure<'_>,
) -> Result<Vec<String>> {
    // Only the check's own verdict says whether the disk lives up to the marks.
    if found.failure.kind != CrashFailure::Check {
        return Ok(Vec::new());
    }

    let input = CheckInput::new(found.run, found.state.clone());
    let mut count = fewest_failing_marks(pool, &input).await?;
    if count < input.marks.len() && pool.reuses_forks() {
        // The failure with fewer marks has only been seen in a reused fork so far.
        let with_fewer_marks = input.with_first_marks(count);
        let fork = pool.fresh_fork().await?;
        if pool.check(fork, &with_fewer_marks, HealthTiming::Now).await?.is_none() {
            pool.stop_reusing_forks().await;
            count = fewest_failing_marks(pool, &input).await?;
        }
    }

    if count == 0 {
        return Ok(Vec::new());
    }
    Ok(input.marks[count - 1..].to_vec())
}

/// Bisects for the smallest number of marks with which the check fails. It is known to fail with all of them.
async fn fewest_failing_marks(pool: &ForkPool<'_, '_>, input: &CheckInput) -> Result<usize> {
    // The check passes with fewer than `low` marks, and fails with `high` marks.
    let mut low = 0;
    let mut high = input.marks.len();
    while low < high {
        // Usually only the last mark is lost, so the first step leaves out just that one. This also avoids a false
        // result from a check that rejects a disk which is far ahead of its marks.
        let is_first_step = high == input.marks.len();
        let count = if is_first_step { high - 1 } else { usize::midpoint(low, high) };

        let fork = pool.any_fork().await?;
        let with_fewer_marks = input.with_first_marks(count);
        if pool.check(fork, &with_fewer_marks, HealthTiming::Deferred).await?.is_some() {
            high = count;
        } else {
            low = count + 1;
        }
    }
    Ok(high)
}
