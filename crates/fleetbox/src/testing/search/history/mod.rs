//! The log of one run: its operations, faults and leaders in the order of the host's clock, and its other `events`.

mod events;
mod jepsen;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use serde::Serialize;
use serde_json::{Value, json};

pub(super) use self::events::{AwaitedState, GuestHealth, RunEvent, ServerTrouble};
use crate::api::cluster::PlannedFault;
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
    /// Also here, because a checker locks the log for a long time.
    began: Instant,
    log: Arc<Mutex<HistoryLog>>,
}

#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(serde::Deserialize))]
pub(super) struct HistoryLog {
    #[serde(skip, default = "Instant::now")]
    began: Instant,
    /// In the order in which they began.
    pub operations: Vec<OperationRecord>,
    /// How many of them come from the cluster that this run is a fork of, and when the last one ended.
    pub inherited: usize,
    pub forked_at: Duration,
    pub faults: Vec<FaultSpan>,
    /// In the order in which they began.
    pub leaders: Vec<LeaderSpan>,
    pub events: Vec<RunEvent>,
    /// The number of beginnings and ends, of operations and of faults.
    pub indexes: usize,
    /// The number of operations that began before the last fault was healed.
    healed_after: Option<usize>,
    /// Jepsen's process of each client that has no operation under way.
    idle: BTreeMap<u32, usize>,
    processes: usize,
}

/// When an event happened. Checkers compare the indexes, since two events can have the same time.
#[derive(Debug, Clone, Copy, Serialize)]
#[cfg_attr(test, derive(serde::Deserialize))]
pub(super) struct EventTime {
    pub index: usize,
    pub time: Duration,
}

#[derive(Debug, Clone, Serialize)]
#[cfg_attr(test, derive(serde::Deserialize))]
pub(super) struct OperationRecord {
    process: usize,
    /// Where the client ran, in a fault test.
    pub member: Option<Arc<str>>,
    pub function: String,
    pub argument: Value,
    pub result: Option<ReadResult>,
    pub outcome: OperationOutcome,
    pub invoked: EventTime,
    pub completed: Option<EventTime>,
}

#[derive(Debug, Clone, Serialize)]
#[cfg_attr(test, derive(serde::Deserialize))]
#[serde(untagged)]
pub(super) enum ReadResult {
    /// Takes an eighth of the memory of a JSON array.
    Set(Vec<u32>),
    Json(Value),
}

words! {
    #[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
    #[cfg_attr(test, derive(serde::Deserialize))]
    pub(super) enum OperationOutcome {
        Ok = "ok",
        Failed = "fail" => "failed",
        Unknown = "info" => "unknown",
    }

    /// Jepsen's word.
    fn as_str;
}

#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(serde::Deserialize))]
pub(super) struct FaultSpan {
    pub text: String,
    pub began: EventTime,
    pub healed: Option<EventTime>,
    /// Why the test has added it, if it is not part of the plan.
    pub purpose: Option<String>,
}

/// A time in which a member kept claiming to be the leader.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(serde::Deserialize))]
pub(super) struct LeaderSpan {
    pub member: Arc<str>,
    pub first_seen: Duration,
    pub last_seen: Duration,
    is_over: bool,
}

/// An operation in progress, returned by [`History::invoke`]. Dropping it records an unknown outcome (`info` in
/// Jepsen).
#[derive(Debug)]
#[must_use = "tell its outcome"]
pub struct Operation {
    history: History,
    client: u32,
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

    /// A copy for a fork, whose clock goes on from the last operation. There must not have been any faults.
    pub(super) fn fork(&self) -> Self {
        let saved = self.log();
        let ends = saved.operations.iter().filter_map(|operation| operation.completed);
        let forked_at = ends.map(|at| at.time).max().unwrap_or_default();
        // What has happened since the saved run was judged is left to its forks.
        let mut unjudged =
            saved.events.rsplit(|it| matches!(it, RunEvent::Settled | RunEvent::End));
        let log = HistoryLog {
            began: self.began + self.elapsed().saturating_sub(forked_at),
            operations: saved.operations.clone(),
            inherited: saved.operations.len(),
            forked_at,
            faults: Vec::new(),
            leaders: Vec::new(),
            events: unjudged.next().unwrap_or_default().to_vec(),
            healed_after: None,
            idle: saved.idle.clone(),
            ..*saved
        };
        Self { began: log.began, log: Arc::new(Mutex::new(log)) }
    }

    pub(super) fn log(&self) -> MutexGuard<'_, HistoryLog> {
        unpoisoned(&self.log)
    }

    /// Returns whether all of the plan's faults have been healed. The workload should finish once this is true.
    #[must_use]
    pub fn faults_are_over(&self) -> bool {
        self.log().healed_after.is_some()
    }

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

    pub(super) fn invoke_on(
        &self,
        member: Option<Arc<str>>,
        client: u32,
        function: &str,
        argument: Value,
    ) -> Operation {
        let mut log = self.log();
        // A process whose outcome is unknown never acts again.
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

    pub(super) fn fault_began(&self, fault: &PlannedFault, purpose: Option<&str>) {
        let mut log = self.log();
        let began = log.next_event_time();
        let purpose = purpose.map(str::to_owned);
        log.faults.push(FaultSpan { text: fault.to_string(), began, healed: None, purpose });
    }

    pub(super) fn fault_healed(&self, fault: &PlannedFault) {
        let text = fault.to_string();
        let mut log = self.log();
        let now = log.next_event_time();
        if let Some(span) = log.faults.iter_mut().find(|it| it.healed.is_none() && it.text == text)
        {
            span.healed = Some(now);
        }
    }

    /// Notes whether the member claims to be the leader right now.
    pub(super) fn note_leader(&self, member: &Arc<str>, leads: bool) {
        let now = self.elapsed();
        let leaders = &mut self.log().leaders;
        match leaders.iter_mut().rfind(|span| span.member == *member).filter(|span| !span.is_over) {
            Some(span) if leads => span.last_seen = now,
            Some(span) => span.is_over = true,
            None if leads => {
                leaders.push(LeaderSpan {
                    member: member.clone(),
                    first_seen: now,
                    last_seen: now,
                    is_over: false,
                });
            }
            None => {}
        }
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
        let acknowledged = log.operations.iter().filter(|it| it.is_ok() && it.function == function);
        // The values are listed in the order of their acknowledgements.
        let in_order: BTreeMap<_, _> = acknowledged.map(|it| (it.end_index(), it)).collect();
        in_order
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

    fn next_event_time(&mut self) -> EventTime {
        self.indexes += 1;
        EventTime { index: self.indexes - 1, time: self.elapsed() }
    }

    pub(super) fn own_operations(&self) -> &[OperationRecord] {
        &self.operations[self.inherited..]
    }

    pub(super) fn count(&self, outcome: OperationOutcome) -> usize {
        self.own_operations().iter().filter(|operation| operation.outcome == outcome).count()
    }

    /// Each span that names another leader than the one before.
    pub(super) fn new_leaders(&self) -> impl Iterator<Item = &LeaderSpan> {
        self.leaders.chunk_by(|one, next| one.member == next.member).map(|spans| &spans[0])
    }

    /// A line for each fault and each new leader, with the times and members of this run.
    pub(super) fn timeline(&self) -> Vec<String> {
        let seconds = |time: Duration| format!("{:.1}s", time.as_secs_f64());
        let mut lines = BTreeSet::new();
        for span in self.new_leaders() {
            lines.insert((
                span.first_seen,
                format!("{}  {} leads", seconds(span.first_seen), span.member),
            ));
        }
        for FaultSpan { text, began, healed, purpose } in &self.faults {
            let end = healed.map_or_else(|| "the end".to_owned(), |at| seconds(at.time));
            let purpose = purpose.as_ref().map_or_default(|it| format!(", {it}"));
            lines
                .insert((began.time, format!("{} to {end}  {text}{purpose}", seconds(began.time))));
        }
        lines.into_iter().map(|(_, line)| line).collect()
    }

    pub(super) fn after_healing(&self) -> &[OperationRecord] {
        self.healed_after.map_or(&[], |count| &self.operations[count..])
    }
}

impl OperationRecord {
    pub(super) fn is_ok(&self) -> bool {
        self.outcome == OperationOutcome::Ok
    }

    /// In a fault test, only reads have a result.
    pub(super) fn is_acknowledged_write(&self) -> bool {
        self.is_ok() && self.result.is_none()
    }

    pub(super) fn end_index(&self) -> usize {
        self.completed.map_or(usize::MAX, |at| at.index)
    }

    pub(super) fn has_read_a_value(&self) -> bool {
        self.result.as_ref().is_some_and(|result| match result {
            ReadResult::Json(value) => !value.is_null(),
            ReadResult::Set(values) => !values.is_empty(),
        })
    }

    fn final_value(&self) -> Value {
        self.result.as_ref().map_or_else(|| self.argument.clone(), |result| json!(result))
    }
}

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

impl Drop for Operation {
    fn drop(&mut self) {
        let log = &mut *self.history.log();
        let now = log.next_event_time();
        let record = &mut log.operations[self.index];
        record.completed = Some(now);
        record.outcome = self.outcome;
        record.result = self.result.take();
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
