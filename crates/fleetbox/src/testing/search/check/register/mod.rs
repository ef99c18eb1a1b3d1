//! Checks that the history of a register with reads, writes and compare-and-set is linearizable. A *register* holds a
//! single value, which each write replaces. A *history* lists the clients' operations. Time in it is an *event index*,
//! a counter that advances at each start and each end of an operation or a fault.
//!
//! A history is *linearizable* if its operations can be put in one sequence such that:
//!
//! - each read and each compare-and-set finds the value that the latest write before it has stored, and
//! - an operation that completed before another one began also precedes it in the sequence.
//!
//! An operation with an unknown outcome may be placed anywhere after its start, or left out.
//!
//! The checker builds that sequence one operation at a time, and backtracks at a dead end. This is Wing and Gong's
//! depth-first search, with Lowe's cache of visited states ("Testing for linearizability", 2017). It can take
//! exponential time, so it may give up. It is written here because the crate porcupine-rs 0.3 would add criterion and
//! regex to every user's build, and stateright is a whole model checker.

use std::collections::HashSet;
use std::time::Instant;

use super::{CAS, READ};
use crate::base::splitmix;
use crate::testing::search::history::{OperationOutcome, OperationRecord, ReadResult};
use crate::testing::search::report::{Anomaly, RunFailure};

/// The limit of the cache of visited states, which then takes about 150 MB.
const STATES_MAX: usize = 7_000_000;
/// The value of a register that was never written.
const EMPTY: u64 = u64::MAX;
/// The `end` of a call with an unknown outcome, which may take effect at any later time, or never.
const OPEN_END: usize = usize::MAX;
/// The domains of [`hash_128`], which give a call's index and a register value different hashes even if they are equal.
const CALL_DOMAIN: u64 = 0;
const VALUE_DOMAIN: u64 = 1;

#[derive(Debug)]
pub(in crate::testing::search) enum RegisterVerdict {
    Linearizable,
    Violation(RunFailure),
    /// The search ran out of time or memory.
    Undecided,
}

/// An operation that took effect, or may have, reduced to what the search needs.
#[derive(Clone, Copy)]
struct RegisterCall {
    /// Its index in the history's operations.
    operation: usize,
    /// The value that the register must hold just before a read or a compare-and-set.
    requires: Option<u64>,
    /// The value that the register holds after a write or a compare-and-set.
    stores: Option<u64>,
    /// The event index of the invocation.
    begin: usize,
    /// The event index of the completion, or [`OPEN_END`].
    end: usize,
}

pub(in crate::testing::search) fn check(
    operations: &[OperationRecord],
    deadline: Instant,
) -> RegisterVerdict {
    match collect_calls(operations) {
        Ok(calls) => search(&calls, deadline),
        Err(failure) => RegisterVerdict::Violation(failure),
    }
}

/// Returns the calls that the search must consider, in the order of their invocations. Fails if a read returned
/// something that is not a register value.
fn collect_calls(operations: &[OperationRecord]) -> Result<Vec<RegisterCall>, RunFailure> {
    let mut calls = Vec::new();
    for (index, operation) in operations.iter().enumerate() {
        let end = match operation.outcome {
            OperationOutcome::Ok => operation.end_index(),
            OperationOutcome::Unknown if operation.function != READ => OPEN_END,
            // A failed operation or an unanswered read neither changes the register nor shows its value.
            _ => continue,
        };
        let mut call = RegisterCall {
            operation: index,
            requires: None,
            stores: None,
            begin: operation.invoked.index,
            end,
        };
        match &operation.result {
            // The client records unparsable output as a string.
            Some(ReadResult::Json(text)) if text.is_string() => {
                return Err(RunFailure::never_written(text, index));
            }
            // A read of an empty register is recorded as `null`.
            Some(ReadResult::Json(value)) => call.requires = Some(value.as_u64().unwrap_or(EMPTY)),
            // The argument of a compare-and-set is `[expected, new]`.
            _ if operation.function == CAS => {
                call.requires = operation.argument[0].as_u64();
                call.stores = operation.argument[1].as_u64();
            }
            _ => call.stores = operation.argument.as_u64(),
        }
        calls.push(call);
    }

    // Each write with an unknown outcome doubles the search space, and a partition causes hundreds of them. If no call
    // requires such a write's value, assuming that it never happened cannot change the verdict, so it is dropped.
    let required_values: HashSet<_> = calls.iter().map(|call| call.requires).collect();
    calls.retain(|call| call.end != OPEN_END || required_values.contains(&call.stores));
    Ok(calls)
}

/// A node of the search: the state after some of the calls have been placed in the sequence.
#[derive(Clone, Default)]
struct LinearizedPrefix {
    /// The register's value after the placed calls.
    value: u64,
    /// Identifies the set of placed calls. It is the XOR of their hashes, so it does not depend on their order. With
    /// 128 bits, a collision is less likely than a hardware error.
    placed_hash: u128,
    /// The indexes of the calls that may be placed next. A call qualifies once every call that completed before it
    /// began has been placed.
    candidates: Vec<usize>,
    /// The index of the first call that is neither placed nor a candidate.
    next_call: usize,
    /// How many of the candidates the search has tried as the next call.
    candidates_tried: usize,
}

impl LinearizedPrefix {
    /// Returns the candidate that completed first. It must be placed before any call that began after that.
    ///
    /// Returns `None` if only calls with an unknown outcome remain. They can be left out, so the sequence is complete.
    fn earliest_ending(&self, calls: &[RegisterCall]) -> Option<RegisterCall> {
        self.candidates
            .iter()
            .map(|call| calls[*call])
            .filter(|call| call.end != OPEN_END)
            .min_by_key(|call| call.end)
    }

    /// Adds the calls that began before any candidate completed. The calls are sorted by their start, so the first one
    /// that began too late ends the scan.
    fn add_new_candidates(&mut self, calls: &[RegisterCall]) {
        let mut earliest_end = self.earliest_ending(calls).map_or(OPEN_END, |call| call.end);
        while let Some(call) = calls.get(self.next_call)
            && call.begin < earliest_end
        {
            earliest_end = earliest_end.min(call.end);
            self.candidates.push(self.next_call);
            self.next_call += 1;
        }
    }
}

fn hash_128(domain: u64, number: u64) -> u128 {
    let half = |salt| u128::from(splitmix::after(splitmix::after(domain, salt), number));
    half(0) << 64 | half(1)
}

/// Searches depth first for a valid sequence that contains every completed call.
fn search(calls: &[RegisterCall], deadline: Instant) -> RegisterVerdict {
    let mut root = LinearizedPrefix { value: EMPTY, ..LinearizedPrefix::default() };
    root.add_new_candidates(calls);

    // The obstacle is the unplaced call that blocks the prefix that has got furthest. If no sequence exists, it is the
    // operation that the finding blames.
    let Some(mut obstacle) = root.earliest_ending(calls) else {
        return RegisterVerdict::Linearizable;
    };
    let mut visited = HashSet::new();
    let mut stack = vec![root];

    while let Some(prefix) = stack.last_mut() {
        let Some(&call_index) = prefix.candidates.get(prefix.candidates_tried) else {
            // No candidate leads to a complete sequence, so backtrack.
            stack.pop();
            continue;
        };
        prefix.candidates_tried += 1;

        let call = calls[call_index];
        if call.requires.is_some_and(|required| required != prefix.value) {
            continue;
        }
        // A read changes nothing, so postponing one that fits now cannot help. The other candidates need no attempt.
        if call.stores.is_none() {
            prefix.candidates_tried = prefix.candidates.len();
        }

        // What can follow depends only on the set of placed calls and the register's value, and not on the order that
        // led there. A state that has been reached before has already turned out to be a dead end.
        let value = call.stores.unwrap_or(prefix.value);
        let placed_hash = prefix.placed_hash ^ hash_128(CALL_DOMAIN, call_index as u64);
        let is_new_state = visited.insert(placed_hash ^ hash_128(VALUE_DOMAIN, value));
        if !is_new_state {
            continue;
        }
        if visited.len() > STATES_MAX || Instant::now() > deadline {
            return RegisterVerdict::Undecided;
        }

        let mut extended =
            LinearizedPrefix { value, placed_hash, candidates_tried: 0, ..prefix.clone() };
        extended.candidates.retain(|candidate| *candidate != call_index);
        extended.add_new_candidates(calls);
        let Some(blocking_call) = extended.earliest_ending(calls) else {
            return RegisterVerdict::Linearizable;
        };
        if blocking_call.end > obstacle.end {
            obstacle = blocking_call;
        }
        stack.push(extended);
    }
    RegisterVerdict::Violation(explain_violation(calls, obstacle))
}

/// Picks a few operations that show the user why `obstacle`, the first call that no sequence gets past, is impossible.
fn explain_violation(calls: &[RegisterCall], obstacle: RegisterCall) -> RunFailure {
    let found_value = obstacle.requires.unwrap_or(EMPTY);
    let source_write =
        calls.iter().rfind(|call| call.stores == Some(found_value) && call.begin < obstacle.end);
    if source_write.is_none() && found_value != EMPTY {
        return RunFailure::never_written(found_value, obstacle.operation);
    }

    // The value was written, so the evidence must show that it had been replaced. That can be a compare-and-set that
    // consumed the same value, or any call that left another value in the register before the obstacle began.
    let leaves_other_value =
        |call: &RegisterCall| call.stores.or(call.requires) != Some(found_value);
    let rival_cas = calls.iter().rfind(|call| {
        leaves_other_value(call) && call.requires == Some(found_value) && call.end < obstacle.end
    });
    let newer_call =
        calls.iter().rfind(|call| leaves_other_value(call) && call.end < obstacle.begin);

    let found = if found_value == EMPTY { "no value".to_owned() } else { found_value.to_string() };
    let message = format!(
        "an operation found {found} in the register, which no order of the operations explains"
    );
    let evidence = [source_write, rival_cas, newer_call, Some(&obstacle)].into_iter().flatten();
    RunFailure::new(Anomaly::NotLinearizable, message)
        .with_evidence(evidence.map(|call| call.operation))
}

#[cfg(test)]
mod tests;
