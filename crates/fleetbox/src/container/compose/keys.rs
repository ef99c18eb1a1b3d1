//! Owns reading one mapping of a Compose model so that no key goes unnoticed: any key that is left over is a problem.

use std::cell::RefCell;

use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use crate::base::erased::json;

/// Everything that is wrong with a file, one line each.
pub(super) type ComposeProblems = RefCell<Vec<String>>;

pub(super) struct ComposeKeys<'a> {
    /// Such as `service web`.
    owner: String,
    /// The keys above this mapping, each followed by a dot.
    prefix: String,
    entries: Map<String, Value>,
    problems: &'a ComposeProblems,
}

impl<'a> ComposeKeys<'a> {
    pub(super) fn new(owner: String, mapping: Value, problems: &'a ComposeProblems) -> Self {
        Self::with_prefix(owner, String::new(), mapping, problems)
    }

    fn with_prefix(
        owner: String,
        prefix: String,
        mapping: Value,
        problems: &'a ComposeProblems,
    ) -> Self {
        let mut keys = Self { owner, prefix, entries: Map::new(), problems };
        match mapping {
            Value::Object(entries) => keys.entries = entries,
            Value::Null => {}
            _ => keys.refuse("", "must be a mapping"),
        }
        keys
    }

    pub(super) fn refuse(&self, key: &str, why: &str) {
        let path = format!("{}{key}", self.prefix);
        let line = format!("{}: `{}` {why}", self.owner, path.trim_end_matches('.').escape_debug());
        let mut problems = self.problems.borrow_mut();
        if !problems.contains(&line) {
            problems.push(line);
        }
    }

    pub(super) fn take<T: DeserializeOwned>(&mut self, key: &str) -> Option<T> {
        let value = self.entries.remove(key).filter(|value| !value.is_null())?;
        json::from_value(&value)
            .inspect_err(|_| self.refuse(key, "has a value of the wrong type"))
            .ok()
    }

    /// A scalar as text. Compose writes some numbers as strings, depending on its version.
    pub(super) fn text(&mut self, key: &str) -> Option<String> {
        match self.take(key)? {
            Value::String(text) => Some(text),
            other => Some(other.to_string()),
        }
    }

    pub(super) fn parsed<T, E: ToString>(
        &mut self,
        key: &str,
        parse: impl FnOnce(&str) -> Result<T, E>,
    ) -> Option<T> {
        let text = self.text(key)?;
        parse(&text)
            .inspect_err(|e| self.refuse(key, &format!("cannot be {text:?}: {}", e.to_string())))
            .ok()
    }

    /// Accepts keys that make no difference in a VM.
    pub(super) fn accept(&mut self, keys: &[&str]) {
        self.entries.retain(|key, _| !keys.contains(&key.as_str()));
    }

    /// Accepts the key only with this value.
    pub(super) fn accept_only(&mut self, key: &str, supported: &str) {
        if self.text(key).is_some_and(|value| value != supported) {
            self.refuse(key, &format!("can only be {supported}"));
        }
    }

    pub(super) fn has(&self, key: &str) -> bool {
        self.entries.contains_key(key)
    }

    pub(super) fn section(&mut self, key: &str) -> Self {
        let mapping = self.take(key).unwrap_or_default();
        self.child(key, mapping)
    }

    /// The mappings in a list.
    pub(super) fn listed_sections(&mut self, key: &str) -> Vec<Self> {
        let items: Vec<Value> = self.take(key).unwrap_or_default();
        items.into_iter().map(|item| self.child(key, item)).collect()
    }

    /// The mappings in a mapping, with their names.
    pub(super) fn named_sections(&mut self, key: &str) -> Vec<(String, Self)> {
        let entries: Map<String, Value> = self.take(key).unwrap_or_default();
        let child = |(name, mapping)| {
            let keys = self.child(&format!("{key}.{name}"), mapping);
            (name, keys)
        };
        entries.into_iter().map(child).collect()
    }

    /// A mapping that belongs below this one, such as the definition of a volume that a service uses.
    pub(super) fn child(&self, key: &str, mapping: Value) -> Self {
        Self::with_prefix(
            self.owner.clone(),
            format!("{}{key}.", self.prefix),
            mapping,
            self.problems,
        )
    }
}

impl Drop for ComposeKeys<'_> {
    fn drop(&mut self) {
        for key in self.entries.keys().filter(|key| !key.starts_with("x-")) {
            self.refuse(key, "is not supported");
        }
    }
}
