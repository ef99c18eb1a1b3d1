//! Exports a history for Jepsen's checkers (<https://github.com/jepsen-io/history>).
//!
//! Jepsen's format is a flat list in the order of time, with one entry for each invocation and one for each completion.

use serde_json::{Value, json};

use super::{EventTime, History, OperationRecord};
use crate::testing::search::check::WRITE;

impl History {
    /// Returns the history in Jepsen's JSON format. Faults appear as `start` and `stop` operations by the `nemesis`
    /// process.
    #[must_use]
    pub fn to_json(&self) -> String {
        let log = self.log();

        // The event indexes have no gaps, so each entry can be placed directly at its position in the list.
        let mut lines = vec![String::new(); log.indexes];
        let mut add_entry = |event: EventTime, mut entry: Value| {
            entry["index"] = event.index.into();
            entry["time"] = (event.time.as_nanos() as u64).into();
            lines[event.index] = entry.to_string();
        };

        // Only a fault test sets `member`, and it only uses the function `write` for a *register*, a single value that
        // each write replaces.
        let register_writes = log.operations.iter().filter(|operation| {
            operation.is_ok() && operation.member.is_some() && operation.function == WRITE
        });
        let first_write_end =
            register_writes.map(OperationRecord::end_index).min().unwrap_or(usize::MAX);

        for operation in &log.operations {
            add_entry(
                operation.invoked,
                operation.jepsen_entry("invoke", operation.argument.clone()),
            );
            let Some(completed) = operation.completed else { continue };

            // Knossos, Jepsen's linearizability checker, treats a read of `null` as compatible with any value, so it
            // would accept a register that has lost its value. Once a write has been acknowledged, an empty read is
            // therefore exported as a value that was never written.
            let mut value = operation.final_value();
            if operation.is_ok() && value.is_null() && operation.invoked.index > first_write_end {
                value = "empty".into();
            }
            add_entry(completed, operation.jepsen_entry(operation.outcome.as_str(), value));
        }

        for fault in &log.faults {
            let nemesis_entry = |function| json!({ "process": "nemesis", "type": "info", "f": function, "value": fault.text });
            add_entry(fault.began, nemesis_entry("start"));
            if let Some(healed) = fault.healed {
                add_entry(healed, nemesis_entry("stop"));
            }
        }

        format!("[\n{}\n]\n", lines.join(",\n"))
    }
}

impl OperationRecord {
    fn jepsen_entry(&self, kind: &str, value: Value) -> Value {
        let mut entry = json!({ "process": self.process, "type": kind, "f": self.function });
        entry["value"] = value;
        if let Some(member) = &self.member {
            entry["node"] = (**member).into();
        }
        entry
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_emptied_register_is_not_exported_as_a_read_of_anything() {
        let history = History::new();
        let invoke = |function, value| history.invoke_on(Some("a".into()), 0, function, value);
        invoke("read", Value::Null).ok_with(());
        invoke(WRITE, 1.into()).ok();
        invoke("read", Value::Null).ok_with(());
        let entries: Value = serde_json::from_str(&history.to_json()).unwrap();
        assert_eq!(json!([entries[1]["value"], entries[5]["value"]]), json!([null, "empty"]));
    }
}
