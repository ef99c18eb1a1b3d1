//! Records what happens in one run: the clients' operations, the faults, the leaders and other events.
//!
//! The model is Jepsen's. An operation is recorded twice, when it is *invoked* and when it *completes*, and takes
//! effect somewhere between the two. If its outcome is unknown, it may also take effect later, or never. All times come
//! from the host, because faults stop and move the guests' clocks.
//!
//! A run appends to its [`History`]: operations here, faults and leaders in `timeline`, and everything else in
//! `events`. The checkers then read the [`HistoryLog`] behind it, and `jepsen` exports it for external checkers.

mod events;
mod jepsen;
mod timeline;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use serde::Serialize;
use serde_json::{Value, json};

pub(super) use self::events::{AwaitedState, GuestHealth, RunEvent, ServerTrouble};
use self::timeline::FaultSpan;
pub(super) use self::timeline::LeaderSpan;
use crate::base::mutex::unpoisoned;
use crate::base::words::words;

/// A log of the client operations and injected faults in one run of a [`FaultSearch`](super::FaultSearch) or a
/// [`FaultTest`](super::FaultTest), in the order of the host's clock. Clones share the same log.
///
/// ```no_run
/// # async fn example(vm: &fleetbox::Vm, history: &fleetbox::testing::History) -> fleetbox::Result<()> {
/// // In the workload:
/// let add = history.invoke(0, "add", "apple");
/// if vm.ssh("store add apple").await.is_ok() {
///     add.ok();
/// }
///
/// // In the check:
/// let present = vm.ssh("store list").await?;
/// assert!(history.lost("add", present.lines()).is_empty());
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct History {
    /// A copy of the log's start time, so that the clock can be read while a checker holds the lock for a long time.
    began: Instant,
    log: Arc<Mutex<HistoryLog>>,
}

/// The contents of a [`History`].
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(serde::Deserialize))]
pub(super) struct HistoryLog {
    /// The zero point of all times in the log.
    #[serde(skip, default = "Instant::now")]
    began: Instant,
    /// The operations, in the order of their invocations.
    pub operations: Vec<OperationRecord>,
    /// How many of the first operations ran on the saved cluster from which this run was forked.
    pub inherited: usize,
    /// When the last inherited operation completed.
    pub forked_at: Duration,
    pub faults: Vec<FaultSpan>,
    /// The leader spans, in the order in which they began.
    pub leaders: Vec<LeaderSpan>,
    pub events: Vec<RunEvent>,
    /// The number of [`EventTime`] indexes used so far: one for each start and each end of an operation or a fault.
    pub indexes: usize,
    /// A count, not a time: how many operations began before the last fault was healed. `None` until then.
    healed_after: Option<usize>,
    /// Maps each client without an operation in flight to the process number for its next operation.
    idle: BTreeMap<u32, usize>,
    /// The number of process numbers used so far.
    processes: usize,
}

/// When an operation or a fault began or ended.
#[derive(Debug, Clone, Copy, Serialize)]
#[cfg_attr(test, derive(serde::Deserialize))]
pub(super) struct EventTime {
    /// The position among all such events. Checkers compare this, because two events can have the same `time`.
    pub index: usize,
    pub time: Duration,
}

#[derive(Debug, Clone, Serialize)]
#[cfg_attr(test, derive(serde::Deserialize))]
pub(super) struct OperationRecord {
    /// Jepsen's number for the client. A *process* runs one operation at a time.
    process: usize,
    /// The member on which the client ran. Only a fault test sets it.
    pub member: Option<Arc<str>>,
    /// The kind of operation, such as `add` or `read`.
    pub function: String,
    pub argument: Value,
    /// What a successful operation returned, if anything.
    pub result: Option<ReadResult>,
    pub outcome: OperationOutcome,
    pub invoked: EventTime,
    /// `None` while the operation is in flight.
    pub completed: Option<EventTime>,
}

#[derive(Debug, Clone, Serialize)]
#[cfg_attr(test, derive(serde::Deserialize))]
#[serde(untagged)]
pub(super) enum ReadResult {
    /// The values of a set. This takes an eighth of the memory of a JSON array.
    Set(Vec<u32>),
    /// Any other result: a register's value, a read's unparsable output as a string, or a user's own value.
    Json(Value),
}

words! {
    #[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
    #[cfg_attr(test, derive(serde::Deserialize))]
    pub(super) enum OperationOutcome {
        // The word after `=` is Jepsen's name. `Display` prints the word after `=>`, if there is one.
        Ok = "ok",
        Failed = "fail" => "failed",
        Unknown = "info" => "unknown",
    }

    /// Returns Jepsen's name for the outcome.
    fn as_str;
}

/// An operation in progress, returned by [`History::invoke`]. Dropping it records an unknown outcome (`info` in
/// Jepsen).
#[derive(Debug)]
#[must_use = "tell its outcome"]
pub struct Operation {
    history: History,
    client: u32,
    /// The position of its record in the log's operations.
    index: usize,
    result: Option<ReadResult>,
    outcome: OperationOutcome,
}

impl History {
    pub(super) fn new() -> Self {
        let log = HistoryLog {
            began: Instant::now(),
            operations: Vec::new(),
            inherited: 0,
            forked_at: Duration::ZERO,
            faults: Vec::new(),
            leaders: Vec::new(),
            events: Vec::new(),
            indexes: 0,
            healed_after: None,
            idle: BTreeMap::new(),
            processes: 0,
        };
        Self { began: log.began, log: Arc::new(Mutex::new(log)) }
    }

    pub(super) fn elapsed(&self) -> Duration {
        self.began.elapsed()
    }

    /// Returns an independent copy for a *fork*, a cluster restored from a snapshot of this run's cluster. No fault may
    /// have been injected yet.
    ///
    /// The fork contains the saved cluster's data, so the checkers need the operations that wrote it.
    pub(super) fn fork(&self) -> Self {
        let saved = self.log();

        // The copy's clock continues from the last operation, so the time since then leaves no gap in the history.
        let completions = saved.operations.iter().filter_map(|operation| operation.completed);
        let forked_at = completions.map(|completed| completed.time).max().unwrap_or_default();
        let began = self.began + self.elapsed().saturating_sub(forked_at);

        // The saved run's events were checked for problems up to its last `Settled` (the cluster is ready for faults)
        // or `End` (the log is complete). A later event, such as a server's exit, has not been checked yet, so the fork
        // inherits it.
        let last_judged = saved
            .events
            .iter()
            .rposition(|event| matches!(event, RunEvent::Settled | RunEvent::End));
        let first_unjudged = last_judged.map_or(0, |index| index + 1);

        let log = HistoryLog {
            began,
            operations: saved.operations.clone(),
            inherited: saved.operations.len(),
            forked_at,
            faults: Vec::new(),
            leaders: Vec::new(),
            events: saved.events[first_unjudged..].to_vec(),
            indexes: saved.indexes,
            healed_after: None,
            idle: saved.idle.clone(),
            processes: saved.processes,
        };
        Self { began, log: Arc::new(Mutex::new(log)) }
    }

    pub(super) fn log(&self) -> MutexGuard<'_, HistoryLog> {
        unpoisoned(&self.log)
    }

    /// Returns whether all of the plan's faults have been healed. The workload should finish once this is true.
    #[must_use]
    pub fn faults_are_over(&self) -> bool {
        self.log().healed_after.is_some()
    }

    /// Records that all of the plan's faults have been healed.
    pub(super) fn end_faults(&self) {
        let mut log = self.log();
        log.healed_after = Some(log.operations.len());
    }

    /// Records that a client is starting an operation, such as `add` or `read`. Call this before sending the request.
    ///
    /// # Panics
    /// Panics if the value cannot be serialized as JSON.
    pub fn invoke(&self, client: u32, function: &str, value: impl Serialize) -> Operation {
        self.invoke_on(None, client, function, json!(value))
    }

    /// Like [`History::invoke`], but also records the member on which the client runs.
    pub(super) fn invoke_on(
        &self,
        member: Option<Arc<str>>,
        client: u32,
        function: &str,
        argument: Value,
    ) -> Operation {
        let mut log = self.log();

        // An operation with an unknown outcome may still take effect, so Jepsen considers its process busy forever.
        // The client is then missing from `idle`, and continues under a new process number.
        let process = log.idle.remove(&client).unwrap_or(log.processes);
        log.processes = log.processes.max(process + 1);

        let outcome = OperationOutcome::Unknown;
        let invoked = log.next_event_time();
        let index = log.operations.len();
        log.operations.push(OperationRecord {
            process,
            member,
            function: function.to_owned(),
            argument,
            result: None,
            outcome,
            invoked,
            completed: None,
        });
        Operation { history: self.clone(), client, index, result: None, outcome }
    }

    pub(super) fn log_event(&self, event: RunEvent) {
        self.log().events.push(event);
    }

    /// Returns the values, as JSON, that were acknowledged for `function` but are missing from `present`.
    ///
    /// The list is also empty if nothing was acknowledged for that function, so check that the workload made progress.
    ///
    /// # Panics
    /// Panics if a value cannot be serialized as JSON.
    pub fn lost(&self, function: &str, present: impl IntoIterator<Item: Serialize>) -> Vec<String> {
        let present: BTreeSet<_> =
            present.into_iter().map(|value| json!(value).to_string()).collect();
        let log = self.log();

        // The values are listed in the order of their acknowledgements.
        let mut acknowledged = BTreeMap::new();
        for operation in &log.operations {
            if operation.is_ok() && operation.function == function {
                acknowledged.insert(operation.end_index(), operation);
            }
        }
        acknowledged
            .values()
            .map(|operation| operation.final_value().to_string())
            .filter(|value| !present.contains(value))
            .collect()
    }
}

impl HistoryLog {
    pub(super) fn elapsed(&self) -> Duration {
        self.began.elapsed()
    }

    /// Returns the current time, with the next unused index.
    fn next_event_time(&mut self) -> EventTime {
        let index = self.indexes;
        self.indexes += 1;
        EventTime { index, time: self.elapsed() }
    }

    /// Returns this run's operations, without the inherited ones.
    pub(super) fn own_operations(&self) -> &[OperationRecord] {
        &self.operations[self.inherited..]
    }

    /// Counts this run's own operations with the given outcome.
    pub(super) fn count(&self, outcome: OperationOutcome) -> usize {
        self.own_operations().iter().filter(|operation| operation.outcome == outcome).count()
    }

    /// Returns the operations that began after the last fault was healed.
    pub(super) fn after_healing(&self) -> &[OperationRecord] {
        match self.healed_after {
            Some(count) => &self.operations[count..],
            None => &[],
        }
    }
}

impl OperationRecord {
    pub(super) fn is_ok(&self) -> bool {
        self.outcome == OperationOutcome::Ok
    }

    /// Only valid in a fault test, where every successful read has a result and no write has one.
    pub(super) fn is_acknowledged_write(&self) -> bool {
        self.is_ok() && self.result.is_none()
    }

    /// Returns the event index of the completion, or `usize::MAX` while the operation is in flight.
    pub(super) fn end_index(&self) -> usize {
        self.completed.map_or(usize::MAX, |completed| completed.index)
    }

    /// Whether this is a read that returned something other than an empty set or an empty register.
    pub(super) fn has_read_a_value(&self) -> bool {
        match &self.result {
            Some(ReadResult::Json(value)) => !value.is_null(),
            Some(ReadResult::Set(values)) => !values.is_empty(),
            None => false,
        }
    }

    /// Returns the value that Jepsen records for the completion: the result, or else the argument.
    fn final_value(&self) -> Value {
        match &self.result {
            Some(result) => json!(result),
            None => self.argument.clone(),
        }
    }
}

/// Formats one line of a finding, such as `5.102s to 7.161s  node-1  add 47: ok`.
impl fmt::Display for OperationRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let end = self.completed.unwrap_or(self.invoked);
        write!(f, "{:.3}s to {:.3}s  ", self.invoked.time.as_secs_f64(), end.time.as_secs_f64())?;
        if let Some(member) = &self.member {
            write!(f, "{member}  ")?;
        }
        f.write_str(&self.function)?;
        if !self.argument.is_null() {
            write!(f, " {:.100}", self.argument.to_string())?;
        }
        write!(f, ": {}", self.outcome)?;
        match &self.result {
            Some(ReadResult::Set(values)) => write!(f, ", {} values", values.len()),
            Some(ReadResult::Json(value)) => write!(f, ", {:.100}", value.to_string()),
            None => Ok(()),
        }
    }
}

impl Operation {
    /// Records that the operation was acknowledged.
    pub fn ok(mut self) {
        self.outcome = OperationOutcome::Ok;
    }

    /// Records that the operation was acknowledged and returned a value, such as the result of a read.
    ///
    /// # Panics
    /// Panics if the value cannot be serialized as JSON.
    pub fn ok_with(self, value: impl Serialize) {
        self.returns(ReadResult::Json(json!(value)));
    }

    /// Records that the operation was acknowledged and returned `result`.
    pub(super) fn returns(mut self, result: ReadResult) {
        self.result = Some(result);
        self.ok();
    }

    /// Records that the operation definitely had no effect. After a timeout the outcome is unknown, so drop the
    /// operation instead.
    pub fn fail(mut self) {
        self.outcome = OperationOutcome::Failed;
    }
}

/// The completion is recorded here, so that a cancelled operation gets one too.
impl Drop for Operation {
    fn drop(&mut self) {
        let log = &mut *self.history.log();
        let now = log.next_event_time();
        let record = &mut log.operations[self.index];
        record.completed = Some(now);
        record.outcome = self.outcome;
        record.result = self.result.take();
        // Only a known outcome frees the process number for the client's next operation.
        if self.outcome != OperationOutcome::Unknown {
            log.idle.insert(self.client, record.process);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leader_that_returns_counts_and_a_stale_one_does_not() {
        let history = History::new();
        for (member, leads) in
            [("a", true), ("b", true), ("a", true), ("b", true), ("a", false), ("a", true)]
        {
            history.note_leader(&member.into(), leads);
        }
        assert_eq!(
            history.log().new_leaders().map(|span| &*span.member).collect::<String>(),
            "aba"
        );
    }

    #[test]
    fn only_acknowledged_writes_are_lost_and_an_unknown_outcome_retires_its_process() {
        let history = History::new();
        history.invoke(7, "add", 1).ok();
        history.invoke(7, "add", 2).fail();
        drop(history.invoke(7, "add", 3));
        history.invoke(7, "add", 4).ok();
        history.invoke(7, "read", ()).ok_with([4]);
        assert_eq!(history.lost("add", [4]), ["1"]);
        let entries: Vec<Value> = serde_json::from_str(&history.to_json()).unwrap();
        let ends: Value = entries
            .iter()
            .skip(1)
            .step_by(2)
            .map(|it| json!([it["index"], it["process"], it["type"], it["value"]]))
            .collect();
        assert_eq!(
            ends,
            json!([
                [1, 0, "ok", 1],
                [3, 0, "fail", 2],
                [5, 0, "info", 3],
                [7, 1, "ok", 4],
                [9, 1, "ok", [4]]
            ])
        );
    }
}
