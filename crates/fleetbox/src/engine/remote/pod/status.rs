//! Reads what Kubernetes reports about a pod.

use serde_json::Value;

use crate::base::untrusted::console::harmless;

/// A pod as JSON; null if it does not exist.
#[derive(Clone)]
pub(super) struct PodView(pub Value);

impl PodView {
    pub(super) fn name(&self) -> &str {
        self.0["metadata"]["name"].as_str().unwrap_or_default()
    }

    pub(super) fn label(&self, key: &str) -> Option<&str> {
        self.0["metadata"]["labels"][key].as_str()
    }

    /// The number at the end of the pod's name, which also selects its state directory on a volume.
    pub(super) fn slot(&self) -> Option<usize> {
        self.name().rsplit('-').next()?.parse().ok()
    }

    /// The memory limit of the engine's container, or `u64::MAX` if it has none.
    pub(super) fn memory_mib(&self) -> u64 {
        let limit =
            engine_container(&self.0["spec"]["containers"])["resources"]["limits"]["memory"]
                .as_str();
        limit.and_then(thousandths).map_or(u64::MAX, |millibytes| (millibytes / 1000) >> 20)
    }

    /// A sidecar keeps the pod's phase at `Running`, so only the engine's container counts.
    fn engine_state(&self) -> &Value {
        &engine_container(&self.0["status"]["containerStatuses"])["state"]
    }

    pub(super) fn is_running(&self) -> bool {
        self.engine_state()["running"].is_object() && self.end().is_none()
    }

    pub(super) fn is_deleted(&self) -> bool {
        self.0.is_null() || !self.0["metadata"]["deletionTimestamp"].is_null()
    }

    /// Whether the pod was evicted or killed, rather than ending because it was idle.
    pub(super) fn has_failed(&self) -> bool {
        let exit_code = self.engine_state()["terminated"]["exitCode"].as_i64();
        self.0["status"]["phase"] == "Failed" || exit_code.is_some_and(|code| code != 0)
    }

    /// Why the engine is gone, or `None` if it is running or still starting.
    pub(super) fn end(&self) -> Option<String> {
        let what = if self.is_deleted() {
            "the pod was deleted"
        } else if self.has_failed() || self.engine_state()["terminated"].is_object() {
            "the pod has terminated"
        } else {
            return None;
        };
        Some(format!("{what}: {}", self.reasons()).trim_end_matches([':', ' ']).to_owned())
    }

    /// Why the pod is waiting or has ended, in the words of Kubernetes.
    pub(super) fn reasons(&self) -> String {
        let status = &self.0["status"];
        let state = self.engine_state();
        let conditions = status["conditions"].as_array().into_iter().flatten();
        // These two explain a pod that fits no node, and one that was evicted or preempted. The container's state
        // covers the rest.
        let conditions = conditions.filter(|condition| {
            condition["type"] == "PodScheduled" || condition["type"] == "DisruptionTarget"
        });
        let places =
            [status, &state["waiting"], &state["terminated"]].into_iter().chain(conditions);
        let texts: Vec<_> = places
            .flat_map(|place| [&place["reason"], &place["message"]])
            .filter_map(Value::as_str)
            .collect();
        // The text may include the container's log, so make its control characters safe for a terminal.
        harmless(texts.join(": ").as_bytes())
    }
}

fn engine_container(list: &Value) -> &Value {
    let mut containers = list.as_array().into_iter().flatten();
    containers.find(|container| container["name"] == super::CONTAINER).unwrap_or(&Value::Null)
}

/// Parses a quantity such as `5Gi` or `250m` into thousandths of its unit. The API server never writes fractions.
pub(super) fn thousandths(text: &str) -> Option<u64> {
    let digits = text.trim_end_matches(char::is_alphabetic);
    let number: u64 = digits.parse().ok()?;
    let suffix = &text[digits.len()..];
    let base: u64 = if suffix.ends_with('i') { 1024 } else { 1000 };
    let exponent = match suffix {
        "m" => return Some(number),
        "" => 0,
        "k" | "Ki" => 1,
        "M" | "Mi" => 2,
        "G" | "Gi" => 3,
        "T" | "Ti" => 4,
        _ => return None,
    };
    Some(number.saturating_mul(1000 * base.pow(exponent)))
}
