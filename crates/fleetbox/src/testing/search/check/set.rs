//! Checks the history of a set, to which each number is added at most once. The time is linear in the history's size.
//!
//! A value is *certain* once its write was acknowledged or a read has returned it. Every read that begins later must
//! return it.

use std::collections::BTreeSet;
use std::ops::Range;

use super::ADD;
use crate::testing::search::history::{HistoryLog, OperationOutcome, OperationRecord, ReadResult};
use crate::testing::search::report::{Anomaly, RunFailure};

const VALUES_SHOWN: usize = 10;

#[derive(Debug, Clone, Copy, Default)]
pub(in crate::testing::search) struct SetRules {
    pub allows_stale: bool,
    pub allows_duplicates: bool,
    pub allows_divergence: bool,
}

/// The numbers are indexes of operations.
#[derive(Clone, Copy)]
struct ValueHistory {
    write: usize,
    /// The first operation that made the value certain.
    confirmed_by: Option<usize>,
    latest_read: Option<usize>,
}

#[derive(Clone, Copy)]
struct SetRead<'a> {
    index: usize,
    values: &'a [u32],
}

struct SetCheck<'a> {
    operations: &'a [OperationRecord],
    rules: SetRules,
    /// By value. Clients count up from a small number, so there are no large gaps.
    traces: Vec<Option<ValueHistory>>,
}

/// What one round of final reads shows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::testing::search) enum SetState {
    Correct,
    Wrong,
    /// A member lacks certain values, which it may still get.
    CatchingUp,
    /// The members only differ in writes with an unknown outcome, which may take effect between two reads.
    Unsettled,
}

pub(in crate::testing::search) fn classify_round(
    log: &HistoryLog,
    round: Range<usize>,
    rules: SetRules,
) -> SetState {
    let answers = log.operations[round.clone()].iter().filter_map(|read| match &read.result {
        Some(ReadResult::Set(values)) => Some(BTreeSet::from_iter(values)),
        _ => None,
    });
    match check(log, &[round], rules).map_err(|failure| failure.kind) {
        Ok(()) => SetState::Correct,
        Err(Anomaly::Diverged) => SetState::Unsettled,
        // Where reads must be fresh, this is a finding already. The wait only tells a stale read from a lasting loss.
        Err(Anomaly::Lost) if rules.allows_stale || answers.collect::<BTreeSet<_>>().len() > 1 => {
            SetState::CatchingUp
        }
        Err(_) => SetState::Wrong,
    }
}

/// The reads in each of the `final_rounds` of operations ran after the members had had their time to catch up.
pub(in crate::testing::search) fn check(
    log: &HistoryLog,
    final_rounds: &[Range<usize>],
    rules: SetRules,
) -> Result<(), RunFailure> {
    let mut set = SetCheck { operations: &log.operations, rules, traces: Vec::new() };
    let mut reads = Vec::new();
    for (index, operation) in log.operations.iter().enumerate() {
        match &operation.result {
            Some(ReadResult::Set(values)) => reads.push(SetRead { index, values }),
            Some(ReadResult::Json(text)) => return Err(RunFailure::never_written(text, index)),
            None if operation.function == ADD => set.add_write(index),
            None => {}
        }
    }
    reads.iter().try_for_each(|read| set.add_read(*read))?;
    let reads_of = |round: &Range<usize>| {
        let position = |index| reads.partition_point(|read| read.index < index);
        &reads[position(round.start)..position(round.end)]
    };
    final_rounds.iter().try_for_each(|round| set.find_lost(reads_of(round)))?;
    if !rules.allows_stale {
        set.find_stale(&reads, log.indexes)?;
    }
    if rules.allows_divergence {
        return Ok(());
    }
    final_rounds.iter().try_for_each(|round| set.find_divergence(reads_of(round)))
}

impl SetCheck<'_> {
    fn add_write(&mut self, index: usize) {
        let write = &self.operations[index];
        let value = write.argument.as_u64().unwrap_or_default() as usize;
        self.traces.resize(self.traces.len().max(value + 1), None);
        self.traces[value] = Some(ValueHistory {
            write: index,
            confirmed_by: write.is_ok().then_some(index),
            latest_read: None,
        });
    }

    fn add_read(&mut self, SetRead { index, values }: SetRead<'_>) -> Result<(), RunFailure> {
        let end = self.operations[index].end_index();
        for value in values {
            let Some(Some(trace)) = self.traces.get_mut(*value as usize) else {
                return Err(RunFailure::never_written(value, index));
            };
            let write = &self.operations[trace.write];
            let failure = |kind, what: &str| {
                Err(RunFailure::new(kind, format!("a read returned {value} {what}"))
                    .with_evidence([trace.write, index]))
            };
            if write.outcome == OperationOutcome::Failed {
                return failure(Anomaly::Unexpected, "although its write had definitely failed");
            } else if write.invoked.index > end {
                return failure(Anomaly::Unexpected, "before it was written");
            } else if trace.latest_read == Some(index) && !self.rules.allows_duplicates {
                return failure(Anomaly::Duplicated, "more than once");
            }
            trace.latest_read = Some(index);
            // A system that allows stale reads makes no promise about what one replica happens to show.
            let is_first =
                trace.confirmed_by.is_none_or(|witness| end < self.operations[witness].end_index());
            if is_first && !self.rules.allows_stale {
                trace.confirmed_by = Some(index);
            }
        }
        Ok(())
    }

    /// The event that made the value certain.
    fn known_since(&self, value: usize) -> Option<usize> {
        Some(self.operations[self.traces[value]?.confirmed_by?].end_index())
    }

    fn must_return(&self, read: SetRead<'_>, value: usize) -> bool {
        self.known_since(value)
            .is_some_and(|event| event < self.operations[read.index].invoked.index)
    }

    fn missing_values(&self, read: SetRead<'_>) -> BTreeSet<usize> {
        let mut is_present = vec![false; self.traces.len()];
        for value in read.values {
            is_present[*value as usize] = true;
        }
        (0..self.traces.len())
            .filter(|value| !is_present[*value] && self.must_return(read, *value))
            .collect()
    }

    fn find_lost(&self, final_reads: &[SetRead<'_>]) -> Result<(), RunFailure> {
        for read in final_reads {
            let lost = self.missing_values(*read);
            let Some(mut failure) =
                self.missing_values_failure(&lost, *read, Anomaly::Lost, "the final read lacks")
            else {
                continue;
            };
            let has_some =
                |other: &SetRead<'_>| other.values.iter().any(|it| lost.contains(&(*it as usize)));
            if final_reads.iter().any(has_some) {
                failure.message +=
                    "\nother members return such values, but this one has not caught up with them";
            }
            return Err(failure);
        }
        Ok(())
    }

    /// A write with an unknown outcome may take effect or not, but in the end it must be the same on all members.
    fn find_divergence(&self, final_reads: &[SetRead<'_>]) -> Result<(), RunFailure> {
        for (one, next) in final_reads.iter().zip(final_reads.iter().skip(1)) {
            let [own, other] = [one, next].map(|read| read.values.iter().collect::<BTreeSet<_>>());
            if let Some(value) = own.symmetric_difference(&other).next() {
                let write = self.traces[**value as usize].map(|trace| trace.write);
                let message = format!("the members still disagree on whether {value} was written");
                return Err(RunFailure::new(Anomaly::Diverged, message)
                    .with_evidence(write.into_iter().chain([one.index, next.index])));
            }
        }
        Ok(())
    }

    fn find_stale(&self, reads: &[SetRead<'_>], events: usize) -> Result<(), RunFailure> {
        // Comparing counts avoids a pass over all values for each read.
        let mut certain_after = vec![0_usize; events];
        for event in (0..self.traces.len()).filter_map(|value| self.known_since(value)) {
            certain_after[event] += 1;
        }
        for event in 1..events {
            certain_after[event] += certain_after[event - 1];
        }
        let mut counted_by = vec![usize::MAX; self.traces.len()];
        for read in reads {
            let mut returned = 0;
            for value in read.values.iter().map(|value| *value as usize) {
                returned +=
                    usize::from(counted_by[value] != read.index && self.must_return(*read, value));
                counted_by[value] = read.index;
            }
            if returned < certain_after[self.operations[read.index].invoked.index] {
                let failure = self.missing_values_failure(
                    &self.missing_values(*read),
                    *read,
                    Anomaly::Stale,
                    "a read lacks",
                );
                return failure.map_or(Ok(()), Err);
            }
        }
        Ok(())
    }

    /// The failure of a read that lacks these certain values, unless there are none.
    fn missing_values_failure(
        &self,
        values: &BTreeSet<usize>,
        read: SetRead<'_>,
        kind: Anomaly,
        lacks: &str,
    ) -> Option<RunFailure> {
        // An acknowledged write is the plainest evidence.
        let traces = values.iter().filter_map(|value| self.traces[*value]);
        let example = traces.min_by_key(|trace| !self.operations[trace.write].is_ok())?;
        let shown: Vec<_> = values.iter().take(VALUES_SHOWN).map(usize::to_string).collect();
        let more = match values.len() - shown.len() {
            0 => String::new(),
            count => format!(" and {count} more"),
        };
        let mut message = format!(
            "{lacks} {}{more}, which had been acknowledged or read before",
            shown.join(", ")
        );
        let write = &self.operations[example.write];
        if !write.is_ok() {
            let witness = &self.operations[example.confirmed_by?];
            message = format!(
                "{message}\n{} was never acknowledged, but this read returned it: {witness}",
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::search::History;
    use crate::testing::search::check::READ;

    const STRICT: SetRules =
        SetRules { allows_stale: false, allows_duplicates: false, allows_divergence: false };
    const EVENTUAL: SetRules = SetRules { allows_stale: true, ..STRICT };
    const AT_LEAST_ONCE: SetRules = SetRules { allows_duplicates: true, ..STRICT };

    /// `+1` is acknowledged, `-1` failed and `?1` unknown. `r12` reads 1 and 2. The final reads follow `|`.
    fn run(script: &str) -> (History, Range<usize>) {
        let history = History::new();
        let mut final_from = usize::MAX;
        for word in script.split(' ') {
            let values: Vec<_> = word.chars().filter_map(|c| c.to_digit(10)).collect();
            match &word[..1] {
                "+" => history.invoke(0, ADD, values[0]).ok(),
                "-" => history.invoke(0, ADD, values[0]).fail(),
                "?" => drop(history.invoke(0, ADD, values[0])),
                "r" => history.invoke(0, READ, ()).returns(ReadResult::Set(values)),
                _ => final_from = history.log().operations.len(),
            }
        }
        let final_round = final_from..history.log().operations.len();
        (history, final_round)
    }

    fn failure(script: &str, rules: SetRules) -> Option<RunFailure> {
        let (history, final_round) = run(script);
        check(&history.log(), &[final_round], rules).err()
    }

    #[test]
    fn only_a_certain_value_is_missing_and_only_if_it_can_still_come() {
        for (script, expected) in [
            ("+1 ?2 | r1 r12", SetState::Unsettled),
            ("+1 +2 | r1 r12", SetState::CatchingUp),
            ("+1 +2 | r1 r1", SetState::Wrong),
        ] {
            let (history, final_round) = run(script);
            assert_eq!(classify_round(&history.log(), final_round, STRICT), expected, "{script}");
        }
    }

    #[test]
    fn a_loss_is_shown_by_what_made_the_value_certain() {
        assert_eq!(failure("?1 r1 +2 | r", STRICT).unwrap().evidence, [2, 3].into());
        let message = failure("?1 r1 | r", STRICT).unwrap().message;
        assert!(
            message.contains("1 was never acknowledged, but this read returned it"),
            "{message}"
        );
    }

    #[test]
    fn each_anomaly_is_told_from_the_others() {
        for (script, rules, expected) in [
            ("+1 -2 ?3 ?4 r1 | r31", STRICT, None),
            ("+1 +2 r12 | r1 r1", STRICT, Some(Anomaly::Lost)),
            ("?1 r1 | r", STRICT, Some(Anomaly::Lost)),
            ("?1 r1 | r", EVENTUAL, None),
            ("+1 r | r1", STRICT, Some(Anomaly::Stale)),
            ("+1 ?2 r2 | r12", STRICT, Some(Anomaly::Stale)),
            ("+1 | r r1", STRICT, Some(Anomaly::Lost)),
            ("+1 r | r1", EVENTUAL, None),
            ("+1 | r1 r", EVENTUAL, Some(Anomaly::Lost)),
            ("?1 | r1 r", EVENTUAL, Some(Anomaly::Diverged)),
            ("?1 | r1 r", SetRules { allows_divergence: true, ..EVENTUAL }, None),
            ("?1 | r r1", STRICT, Some(Anomaly::Diverged)),
            ("?1 ?2 r1 r2 | r12 r21", EVENTUAL, None),
            ("?1 | r11", STRICT, Some(Anomaly::Duplicated)),
            ("+1 | r11", AT_LEAST_ONCE, None),
            ("+1 +2 r11 | r12", AT_LEAST_ONCE, Some(Anomaly::Stale)),
            ("-1 | r1", STRICT, Some(Anomaly::Unexpected)),
            ("+1 | r19", STRICT, Some(Anomaly::Unexpected)),
            ("r1 +1 | r1", STRICT, Some(Anomaly::Unexpected)),
        ] {
            assert_eq!(
                failure(script, rules).map(|it| it.kind),
                expected,
                "{script} with {rules:?}"
            );
        }
    }

    #[test]
    fn a_read_may_or_may_not_see_a_concurrent_write() {
        let history = History::new();
        let read = history.invoke(1, READ, ());
        history.invoke(0, ADD, 1).ok();
        history.invoke(0, ADD, 2).ok();
        read.returns(ReadResult::Set(vec![2]));
        assert!(check(&history.log(), &[], STRICT).is_ok());
    }

    #[test]
    fn a_million_operations_are_checked() {
        time_set_check(1_000_000);
    }
}
