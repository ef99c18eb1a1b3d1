//! Checks the history of a set, to which clients add each number at most once. It takes linear time. A *history* lists
//! the clients' operations. Time in it is an *event index*, a counter that advances at each start and each end of an
//! operation or a fault.
//!
//! A value is *known* from the moment its write is acknowledged or a read returns it, whichever comes first. Every read
//! that begins after that moment must return it. *Final reads* are made on all members after the faults have been
//! healed and the members have had time to catch up; one such read on each member is a *round*. The checker reports the
//! first of these anomalies that it finds:
//!
//! 1. *Unexpected*: a read returns a value whose write never happened, definitely failed, or began after the read.
//!    *Duplicated*: a read returns a value twice.
//! 2. *Lost*: a final read lacks a known value.
//! 3. *Stale*: any other read lacks a known value.
//! 4. *Diverged*: two final reads of the same round differ. At this point, they can only differ in values whose writes
//!    have an unknown outcome.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::ops::Range;

use super::ADD;
use crate::testing::search::history::{HistoryLog, OperationOutcome, OperationRecord, ReadResult};
use crate::testing::search::report::{Anomaly, RunFailure};

/// A message lists at most this many missing values.
const VALUES_SHOWN: usize = 10;

/// The anomalies that the user has chosen to accept.
#[derive(Debug, Clone, Copy, Default)]
pub(in crate::testing::search) struct SetRules {
    pub allows_stale: bool,
    pub allows_duplicates: bool,
    pub allows_divergence: bool,
}

/// The operations that involve one value, as indexes into the history's operations.
#[derive(Clone, Copy)]
struct ValueHistory {
    write: usize,
    /// The operation whose completion made the value known: its acknowledged write, or a read.
    confirmed_by: Option<usize>,
    /// The read in which the checker last saw the value. Seeing it there again reveals a duplicate.
    latest_read: Option<usize>,
}

/// A successful read.
#[derive(Clone, Copy)]
struct SetRead<'a> {
    /// Its index in the history's operations.
    index: usize,
    values: &'a [u32],
}

struct SetCheck<'a> {
    operations: &'a [OperationRecord],
    rules: SetRules,
    /// Indexed by value, and `None` for a value that was never written. Clients count up from a small number, so the
    /// vector has no large gaps.
    by_value: Vec<Option<ValueHistory>>,
}

/// What a round of reads on all members shows. A run uses it to decide whether to wait and read again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::testing::search) enum SetState {
    Correct,
    /// There is an anomaly that waiting cannot change.
    Wrong,
    /// A member lacks known values, but may still receive them.
    CatchingUp,
    /// The members only differ in writes with an unknown outcome, which may have taken effect between two reads.
    Unsettled,
}

/// Checks the history as if the operations in `round` were the final reads.
pub(in crate::testing::search) fn classify_round(
    log: &HistoryLog,
    round: Range<usize>,
    rules: SetRules,
) -> SetState {
    let round_operations = &log.operations[round.clone()];
    let Err(failure) = check(log, &[round], rules) else { return SetState::Correct };
    match failure.kind {
        Anomaly::Diverged => SetState::Unsettled,
        // If stale reads are allowed, the missing values may still arrive. Otherwise the run has failed either way, but
        // if the members differ, waiting shows whether the values are lost for good or one member's read was only
        // stale.
        Anomaly::Lost if rules.allows_stale || reads_differ(round_operations) => {
            SetState::CatchingUp
        }
        _ => SetState::Wrong,
    }
}

/// Whether the successful reads among these operations returned different sets.
fn reads_differ(operations: &[OperationRecord]) -> bool {
    let mut distinct_sets = BTreeSet::new();
    for operation in operations {
        if let Some(ReadResult::Set(values)) = &operation.result {
            distinct_sets.insert(BTreeSet::from_iter(values));
        }
    }
    distinct_sets.len() > 1
}

/// Returns the first anomaly that `rules` do not allow. Each of the `final_rounds` is a range of operation indexes that
/// contains one round of final reads.
pub(in crate::testing::search) fn check(
    log: &HistoryLog,
    final_rounds: &[Range<usize>],
    rules: SetRules,
) -> Result<(), RunFailure> {
    // All writes are indexed first, because a read may return the value of a concurrent write that was invoked later.
    let mut set = SetCheck { operations: &log.operations, rules, by_value: Vec::new() };
    let mut reads = Vec::new();
    for (index, operation) in log.operations.iter().enumerate() {
        match &operation.result {
            Some(ReadResult::Set(values)) => reads.push(SetRead { index, values }),
            // The read printed something other than a list of numbers.
            Some(ReadResult::Json(text)) => return Err(RunFailure::never_written(text, index)),
            None if operation.function == ADD => set.add_write(index),
            None => {}
        }
    }
    for read in &reads {
        set.add_read(*read)?;
    }

    // A lost value also makes reads stale, so the more serious anomaly is looked for first.
    for round in final_rounds {
        set.find_lost(reads_within(&reads, round))?;
    }
    if !rules.allows_stale {
        set.find_stale(&reads, log.indexes)?;
    }
    if !rules.allows_divergence {
        for round in final_rounds {
            set.find_divergence(reads_within(&reads, round))?;
        }
    }
    Ok(())
}

/// Returns the reads whose operation indexes lie in `round`. `reads` must be sorted by index.
fn reads_within<'a, 'b>(reads: &'a [SetRead<'b>], round: &Range<usize>) -> &'a [SetRead<'b>] {
    let start = reads.partition_point(|read| read.index < round.start);
    let end = reads.partition_point(|read| read.index < round.end);
    &reads[start..end]
}

impl SetCheck<'_> {
    fn add_write(&mut self, index: usize) {
        let write = &self.operations[index];
        let value = write.argument.as_u64().unwrap_or_default() as usize;
        if value >= self.by_value.len() {
            self.by_value.resize(value + 1, None);
        }
        self.by_value[value] = Some(ValueHistory {
            write: index,
            confirmed_by: write.is_ok().then_some(index),
            latest_read: None,
        });
    }

    /// Fails if the read returned an unexpected or duplicated value. Otherwise it records which values the read made
    /// known.
    fn add_read(&mut self, read: SetRead<'_>) -> Result<(), RunFailure> {
        let read_end = self.operations[read.index].end_index();
        for value in read.values {
            let Some(Some(history)) = self.by_value.get_mut(*value as usize) else {
                return Err(RunFailure::never_written(value, read.index));
            };

            let write = &self.operations[history.write];
            let evidence = [history.write, read.index];
            let failure = |kind, problem: &str| {
                let message = format!("a read returned {value} {problem}");
                RunFailure::new(kind, message).with_evidence(evidence)
            };
            if write.outcome == OperationOutcome::Failed {
                return Err(failure(
                    Anomaly::Unexpected,
                    "although its write had definitely failed",
                ));
            }
            if write.invoked.index > read_end {
                return Err(failure(Anomaly::Unexpected, "before it was written"));
            }
            if history.latest_read == Some(read.index) && !self.rules.allows_duplicates {
                return Err(failure(Anomaly::Duplicated, "more than once"));
            }
            history.latest_read = Some(read.index);

            // A system that allows stale reads makes no promise about a value that one replica happens to show, so
            // there only an acknowledgement makes a value known.
            let is_earliest_confirmation = history
                .confirmed_by
                .is_none_or(|other| read_end < self.operations[other].end_index());
            if is_earliest_confirmation && !self.rules.allows_stale {
                history.confirmed_by = Some(read.index);
            }
        }
        Ok(())
    }

    /// Returns the index of the event that made the value known, if any did.
    fn known_since(&self, value: usize) -> Option<usize> {
        let history = self.by_value[value]?;
        let confirmation = &self.operations[history.confirmed_by?];
        Some(confirmation.end_index())
    }

    /// Whether the value was already known when the read began.
    fn must_return(&self, read: SetRead<'_>, value: usize) -> bool {
        let read_start = self.operations[read.index].invoked.index;
        self.known_since(value).is_some_and(|event| event < read_start)
    }

    /// Returns the values that the read should have returned, but did not.
    fn missing_values(&self, read: SetRead<'_>) -> BTreeSet<usize> {
        let mut is_present = vec![false; self.by_value.len()];
        for value in read.values {
            is_present[*value as usize] = true;
        }
        (0..self.by_value.len())
            .filter(|value| !is_present[*value] && self.must_return(read, *value))
            .collect()
    }

    /// Fails if any of these final reads lacks a known value.
    fn find_lost(&self, final_reads: &[SetRead<'_>]) -> Result<(), RunFailure> {
        for read in final_reads {
            let lost = self.missing_values(*read);
            let failure =
                self.missing_values_failure(&lost, *read, Anomaly::Lost, "the final read lacks");
            let Some(mut failure) = failure else { continue };

            let mut returned_values = final_reads.iter().flat_map(|other| other.values);
            if returned_values.any(|value| lost.contains(&(*value as usize))) {
                failure.message +=
                    "\nother members return such values, but this one has not caught up with them";
            }
            return Err(failure);
        }
        Ok(())
    }

    /// Fails if two of these final reads differ. A write with an unknown outcome may take effect or not, but in the end
    /// all members must agree on it.
    fn find_divergence(&self, final_reads: &[SetRead<'_>]) -> Result<(), RunFailure> {
        for (first, second) in final_reads.iter().zip(final_reads.iter().skip(1)) {
            let first_values: BTreeSet<u32> = first.values.iter().copied().collect();
            let second_values: BTreeSet<u32> = second.values.iter().copied().collect();
            if let Some(&value) = first_values.symmetric_difference(&second_values).next() {
                let mut evidence = vec![first.index, second.index];
                if let Some(history) = self.by_value[value as usize] {
                    evidence.push(history.write);
                }
                let message = format!("the members still disagree on whether {value} was written");
                return Err(RunFailure::new(Anomaly::Diverged, message).with_evidence(evidence));
            }
        }
        Ok(())
    }

    /// Fails if any read lacks a value that was known when it began. `event_count` is the number of event indexes in
    /// the history.
    fn find_stale(&self, reads: &[SetRead<'_>], event_count: usize) -> Result<(), RunFailure> {
        // Calling `missing_values` for each read would cost a pass over all values each time. It is enough to compare
        // two counts: how many values were known when the read began, and how many of those values it returned.
        // A prefix sum gives the first count for every event.
        let mut known_count_at = vec![0_usize; event_count];
        for event in (0..self.by_value.len()).filter_map(|value| self.known_since(value)) {
            known_count_at[event] += 1;
        }
        for event in 1..event_count {
            known_count_at[event] += known_count_at[event - 1];
        }

        // A duplicate must not make up for a missing value, so each value remembers the last read that counted it.
        let mut last_counted_by = vec![usize::MAX; self.by_value.len()];
        for read in reads {
            let mut known_values_returned = 0;
            for value in read.values {
                let value = *value as usize;
                let is_duplicate = last_counted_by[value] == read.index;
                if !is_duplicate && self.must_return(*read, value) {
                    known_values_returned += 1;
                }
                last_counted_by[value] = read.index;
            }

            let read_start = self.operations[read.index].invoked.index;
            if known_values_returned < known_count_at[read_start] {
                let missing = self.missing_values(*read);
                return match self.missing_values_failure(
                    &missing,
                    *read,
                    Anomaly::Stale,
                    "a read lacks",
                ) {
                    Some(failure) => Err(failure),
                    None => Ok(()),
                };
            }
        }
        Ok(())
    }

    /// Describes a read that lacks the known values in `missing`. Returns `None` if `missing` is empty.
    fn missing_values_failure(
        &self,
        missing: &BTreeSet<usize>,
        read: SetRead<'_>,
        kind: Anomaly,
        message_start: &str,
    ) -> Option<RunFailure> {
        // One value serves as the example. An acknowledged write is the clearest evidence, so it is preferred.
        let mut histories = missing.iter().filter_map(|value| self.by_value[*value]);
        let first = histories.clone().next()?;
        let example =
            histories.find(|history| self.operations[history.write].is_ok()).unwrap_or(first);

        let shown: Vec<_> = missing.iter().take(VALUES_SHOWN).map(usize::to_string).collect();
        let more = match missing.len() - shown.len() {
            0 => String::new(),
            count => format!(" and {count} more"),
        };
        let mut message = format!(
            "{message_start} {}{more}, which had been acknowledged or read before",
            shown.join(", ")
        );

        let write = &self.operations[example.write];
        if !write.is_ok() {
            let confirming_read = &self.operations[example.confirmed_by?];
            message = format!(
                "{message}\n{} was never acknowledged, but this read returned it: {confirming_read}",
                write.argument
            );
        }

        let evidence = [example.write, read.index].into_iter().chain(example.confirmed_by);
        Some(RunFailure::new(kind, message).with_evidence(evidence))
    }
}

/// Times the check of a correct history with this many writes and ten complete reads.
#[cfg(any(test, feature = "unstable-bench"))]
pub fn time_set_check(writes: u32) -> std::time::Duration {
    let history = crate::testing::search::History::new();
    for value in 1..=writes {
        history.invoke(0, ADD, value).ok();
        if value % (writes / 10) == 0 {
            history.invoke(1, super::READ, ()).returns(ReadResult::Set((1..=value).collect()));
        }
    }
    let log = history.log();
    let last_read = log.operations.len() - 1..log.operations.len();

    let began = std::time::Instant::now();
    assert!(check(&log, &[last_read], SetRules::default()).is_ok());
    began.elapsed()
}
