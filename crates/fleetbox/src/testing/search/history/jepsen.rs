//! Exports a history for Jepsen's checkers (<https://github.com/jepsen-io/history>).

use serde_json::{Value, json};

use super::{EventTime, History, OperationRecord};
use crate::testing::search::check::WRITE;

impl History {
    /// Returns the history in Jepsen's JSON format. Faults appear as `start` and `stop` operations by the `nemesis`
    /// process.
    #[must_use]
    pub fn to_json(&self) -> String {
        let log = self.log();
        let mut lines = vec![String::new(); log.indexes];
        let mut add = |at: EventTime, mut entry: Value| {
            entry["index"] = at.index.into();
            entry["time"] = (at.time.as_nanos() as u64).into();
            lines[at.index] = entry.to_string();
        };
        let writes = log
            .operations
            .iter()
            .filter(|it| it.is_ok() && it.member.is_some() && it.function == WRITE);
        let first_written = writes.map(OperationRecord::end_index).min().unwrap_or(usize::MAX);
        for operation in &log.operations {
            add(operation.invoked, operation.entry("invoke", operation.argument.clone()));
            if let Some(at) = operation.completed {
                let mut value = operation.final_value();
                // Knossos takes `null` for a read of anything, and would accept a register that has lost its value.
                if operation.is_ok() && value.is_null() && operation.invoked.index > first_written {
                    value = "empty".into();
                }
                add(at, operation.entry(operation.outcome.as_str(), value));
            }
        }
        for fault in &log.faults {
            let entry = |function| json!({ "process": "nemesis", "type": "info", "f": function, "value": fault.text });
            add(fault.began, entry("start"));
            if let Some(at) = fault.healed {
                add(at, entry("stop"));
            }
        }
        format!("[\n{}\n]\n", lines.join(",\n"))
    }
}

impl OperationRecord {
    fn entry(&self, kind: &str, value: Value) -> Value {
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
