//! Checks that the history of a register with compare-and-set is linearizable.
//!
//! This is Wing and Gong's depth-first search for an order of the operations, with Lowe's cache of visited states
//! ("Testing for linearizability", 2017).

use std::collections::HashSet;
use std::time::Instant;

use super::{CAS, READ};
use crate::base::splitmix;
use crate::testing::search::history::{OperationOutcome, OperationRecord, ReadResult};
use crate::testing::search::report::{Anomaly, RunFailure};

/// The cache then takes about 150 MB.
const STATES_MAX: usize = 7_000_000;
/// The value of a register that was never written.
const EMPTY: u64 = u64::MAX;

#[derive(Debug)]
pub(in crate::testing::search) enum RegisterVerdict {
    Linearizable,
    Violation(RunFailure),
    /// The search ran out of time or memory.
    Undecided,
}

/// An operation that took effect, or may have.
#[derive(Clone, Copy)]
struct RegisterCall {
    operation: usize,
    requires: Option<u64>,
    stores: Option<u64>,
    begin: usize,
    /// `usize::MAX` if the outcome is unknown: it may take effect at any later time, or never.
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

fn collect_calls(operations: &[OperationRecord]) -> Result<Vec<RegisterCall>, RunFailure> {
    let mut calls = Vec::new();
    for (index, operation) in operations.iter().enumerate() {
        let end = match operation.outcome {
            OperationOutcome::Ok => operation.end_index(),
            OperationOutcome::Unknown if operation.function != READ => usize::MAX,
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
            Some(ReadResult::Json(text)) if text.is_string() => {
                return Err(RunFailure::never_written(text, index));
            }
            Some(ReadResult::Json(value)) => call.requires = Some(value.as_u64().unwrap_or(EMPTY)),
            _ if operation.function == CAS => {
                call.requires = operation.argument[0].as_u64();
                call.stores = operation.argument[1].as_u64();
            }
            _ => call.stores = operation.argument.as_u64(),
        }
        calls.push(call);
    }
    // Each unknown write doubles the search, and a partition causes hundreds. One whose value nothing depends on can be
    // assumed never to have happened.
    let required: HashSet<_> = calls.iter().map(|call| call.requires).collect();
    calls.retain(|call| call.end != usize::MAX || required.contains(&call.stores));
    Ok(calls)
}

/// The state after some of the calls have been put in order.
#[derive(Clone, Default)]
struct LinearizedPrefix {
    value: u64,
    /// Stands for the set of these calls. With 128 bits, a collision is less likely than a hardware error.
    digest: u128,
    /// The calls that may come next.
    candidates: Vec<usize>,
    /// The first call that is not yet a candidate.
    next: usize,
    /// How many of the candidates the search has tried.
    tried: usize,
}

impl LinearizedPrefix {
    /// The candidate that ends first. No call that begins later can come before it.
    fn earliest_ending(&self, calls: &[RegisterCall]) -> Option<RegisterCall> {
        self.candidates
            .iter()
            .map(|call| calls[*call])
            .filter(|call| call.end != usize::MAX)
            .min_by_key(|call| call.end)
    }

    fn with_new_candidates(mut self, calls: &[RegisterCall]) -> Self {
        let mut limit = self.earliest_ending(calls).map_or(usize::MAX, |call| call.end);
        while let Some(call) = calls.get(self.next).filter(|call| call.begin < limit) {
            limit = limit.min(call.end);
            self.candidates.push(self.next);
            self.next += 1;
        }
        self
    }
}

fn hash_128(domain: u64, number: u64) -> u128 {
    let half = |salt| u128::from(splitmix::after(splitmix::after(domain, salt), number));
    half(0) << 64 | half(1)
}

fn search(calls: &[RegisterCall], deadline: Instant) -> RegisterVerdict {
    let first =
        LinearizedPrefix { value: EMPTY, ..LinearizedPrefix::default() }.with_new_candidates(calls);
    let Some(mut obstacle) = first.earliest_ending(calls) else {
        return RegisterVerdict::Linearizable;
    };
    let mut visited = HashSet::new();
    let mut path = vec![first];
    while let Some(order) = path.last_mut() {
        let Some(&chosen) = order.candidates.get(order.tried) else {
            path.pop();
            continue;
        };
        order.tried += 1;
        let call = calls[chosen];
        if call.requires.is_some_and(|value| value != order.value) {
            continue;
        }
        // A read changes nothing, so postponing one that fits now cannot help.
        if call.stores.is_none() {
            order.tried = order.candidates.len();
        }
        let value = call.stores.unwrap_or(order.value);
        let digest = order.digest ^ hash_128(0, chosen as u64);
        if !visited.insert(digest ^ hash_128(1, value)) {
            continue;
        }
        if visited.len() > STATES_MAX || Instant::now() > deadline {
            return RegisterVerdict::Undecided;
        }
        let mut longer = LinearizedPrefix { value, digest, tried: 0, ..order.clone() };
        longer.candidates.retain(|candidate| *candidate != chosen);
        let longer = longer.with_new_candidates(calls);
        match longer.earliest_ending(calls) {
            None => return RegisterVerdict::Linearizable,
            Some(urgent) if urgent.end > obstacle.end => obstacle = urgent,
            Some(_) => {}
        }
        path.push(longer);
    }
    RegisterVerdict::Violation(explain_violation(calls, obstacle))
}

/// `obstacle` is the first call that no order gets past.
fn explain_violation(calls: &[RegisterCall], obstacle: RegisterCall) -> RunFailure {
    let wanted = obstacle.requires.unwrap_or(EMPTY);
    let source =
        calls.iter().rfind(|call| call.stores == Some(wanted) && call.begin < obstacle.end);
    if source.is_none() && wanted != EMPTY {
        return RunFailure::never_written(wanted, obstacle.operation);
    }
    // This shows that the register had moved on, or that another compare-and-set had replaced the same value.
    let mut others = calls.iter().filter(|call| call.stores.or(call.requires) != Some(wanted));
    let rival =
        others.clone().rfind(|call| call.requires == Some(wanted) && call.end < obstacle.end);
    let newer = others.rfind(|call| call.end < obstacle.begin);
    let found = if wanted == EMPTY { "no value".to_owned() } else { wanted.to_string() };
    let message = format!(
        "an operation found {found} in the register, which no order of the operations explains"
    );
    let shown = [source, rival, newer, Some(&obstacle)].into_iter().flatten();
    RunFailure::new(Anomaly::NotLinearizable, message)
        .with_evidence(shown.map(|call| call.operation))
}

#[cfg(test)]
mod tests;
