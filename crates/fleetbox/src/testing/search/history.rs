//! Owns the history of a workload's operations, and its form for Jepsen's checkers (<https://github.com/jepsen-io/history>).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use serde::Serialize;
use serde_json::{Value, json};

use crate::api::cluster::PlanEvent;
use crate::base::mutex::unpoisoned;

/// A log of the client operations and injected faults in one run of a [`FaultSearch`](super::FaultSearch). Clones share
/// the same log.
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
    shared: Arc<SharedHistory>,
}

#[derive(Debug)]
struct SharedHistory {
    began: Instant,
    is_over: AtomicBool,
    log: Mutex<HistoryLog>,
}

#[derive(Debug, Default)]
struct HistoryLog {
    entries: Vec<Value>,
    /// Jepsen's process of each client that has no operation under way.
    idle: BTreeMap<u32, usize>,
    processes: usize,
}

/// An operation in progress, returned by [`History::invoke`]. Dropping it records an unknown outcome (`info` in
/// Jepsen).
#[derive(Debug)]
#[must_use = "tell its outcome"]
pub struct Operation {
    history: History,
    client: u32,
    process: usize,
    function: String,
    value: Value,
    outcome: &'static str,
}

impl History {
    pub(super) fn new() -> Self {
        Self {
            shared: Arc::new(SharedHistory {
                began: Instant::now(),
                is_over: false.into(),
                log: Mutex::default(),
            }),
        }
    }

    /// Returns whether all of the plan's faults have been healed. The workload should finish once this is true.
    #[must_use]
    pub fn faults_are_over(&self) -> bool {
        self.shared.is_over.load(Ordering::Relaxed)
    }

    pub(super) fn end_faults(&self) {
        self.shared.is_over.store(true, Ordering::Relaxed);
    }

    /// Records that a client is starting an operation, such as `add` or `read`. Call this before sending the request.
    ///
    /// # Panics
    /// Panics if the value cannot be serialized as JSON.
    pub fn invoke(&self, client: u32, function: &str, value: impl Serialize) -> Operation {
        let (value, mut log) = (json!(value), unpoisoned(&self.shared.log));
        // A process whose outcome is unknown never acts again.
        let process = log.idle.remove(&client).unwrap_or(log.processes);
        log.processes = log.processes.max(process + 1);
        drop(log);
        self.add(&json!(process), "invoke", function, &value);
        Operation {
            history: self.clone(),
            client,
            process,
            function: function.to_owned(),
            value,
            outcome: "info",
        }
    }

    pub(super) fn fault(&self, event: &PlanEvent) {
        let (function, step) = match event {
            PlanEvent::Began { step, .. } => ("start", step),
            PlanEvent::Healed { step, .. } => ("stop", step),
        };
        self.add(&json!("nemesis"), "info", function, &json!(step.fault.to_string()));
    }

    fn add(&self, process: &Value, kind: &str, function: &str, value: &Value) {
        let entries = &mut unpoisoned(&self.shared.log).entries;
        let (index, time) = (entries.len(), self.shared.began.elapsed().as_nanos() as u64);
        entries.push(json!({ "index": index, "time": time, "process": process, "type": kind, "f": function, "value": value }));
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
        let log = unpoisoned(&self.shared.log);
        let acknowledged =
            log.entries.iter().filter(|entry| entry["type"] == "ok" && entry["f"] == function);
        acknowledged
            .map(|entry| entry["value"].to_string())
            .filter(|value| !present.contains(value))
            .collect()
    }

    /// Returns the history in Jepsen's JSON format. Faults appear as `start` and `stop` operations by the `nemesis`
    /// process.
    #[must_use]
    pub fn to_json(&self) -> String {
        let lines: Vec<_> =
            unpoisoned(&self.shared.log).entries.iter().map(Value::to_string).collect();
        format!("[\n{}\n]\n", lines.join(",\n"))
    }
}

impl Operation {
    /// Records that the operation was acknowledged.
    pub fn ok(mut self) {
        self.outcome = "ok";
    }

    /// Records that the operation was acknowledged and returned a value, such as the result of a read.
    ///
    /// # Panics
    /// Panics if the value cannot be serialized as JSON.
    pub fn ok_with(mut self, value: impl Serialize) {
        (self.value, self.outcome) = (json!(value), "ok");
    }

    /// Records that the operation definitely had no effect. After a timeout the outcome is unknown, so drop the
    /// operation instead.
    pub fn fail(mut self) {
        self.outcome = "fail";
    }
}

impl Drop for Operation {
    fn drop(&mut self) {
        self.history.add(&json!(self.process), self.outcome, &self.function, &self.value);
        if self.outcome != "info" {
            unpoisoned(&self.history.shared.log).idle.insert(self.client, self.process);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
