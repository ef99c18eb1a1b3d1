//! Reads the mappings of a Compose model, the normalized file that `docker compose config` prints, in a way that
//! detects unsupported keys.
//!
//! Silently ignoring a key could change how a service behaves. So reading a key removes it from its [`ComposeKeys`],
//! and dropping that value reports every key that is left. Problems are collected instead of returned, so that the user
//! sees all of them at once.

use std::cell::RefCell;

use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use crate::base::erased::json;

/// Everything that is wrong with a file, one line each. It is a `RefCell` because all mappings of the file add to it,
/// even while they are being dropped.
pub(super) type ComposeProblems = RefCell<Vec<String>>;

/// The keys of one mapping that have not been read yet.
pub(super) struct ComposeKeys<'a> {
    /// The part of the file that problems are attributed to, such as `service web`.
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

    /// Records a problem with a key, or with the whole mapping if `key` is empty. `problem` continues the sentence that
    /// begins with the key's path, as in "is not supported".
    pub(super) fn refuse(&self, key: &str, problem: &str) {
        let path = format!("{}{key}", self.prefix);
        let line =
            format!("{}: `{}` {problem}", self.owner, path.trim_end_matches('.').escape_debug());
        let mut problems = self.problems.borrow_mut();
        if !problems.contains(&line) {
            problems.push(line);
        }
    }

    /// Removes a key and returns its value. Returns `None` if it is missing or null, or if it has the wrong type, which
    /// is recorded as a problem.
    pub(super) fn take<T: DeserializeOwned>(&mut self, key: &str) -> Option<T> {
        let value = self.entries.remove(key).filter(|value| !value.is_null())?;
        json::from_value(&value)
            .inspect_err(|_| self.refuse(key, "has a value of the wrong type"))
            .ok()
    }

    /// Takes a scalar as text. Depending on its version, Compose prints some numbers as strings.
    pub(super) fn text(&mut self, key: &str) -> Option<String> {
        match self.take(key)? {
            Value::String(text) => Some(text),
            other => Some(other.to_string()),
        }
    }

    /// Takes a scalar and parses its text. If that fails, this records a problem and returns `None`.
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

    /// Discards keys that make no difference in a VM, so that they are not reported.
    pub(super) fn accept(&mut self, keys: &[&str]) {
        self.entries.retain(|key, _| !keys.contains(&key.as_str()));
    }

    /// Accepts the key only with this value.
    pub(super) fn accept_only(&mut self, key: &str, supported: &str) {
        if self.text(key).is_some_and(|value| value != supported) {
            self.refuse(key, &format!("can only be {supported}"));
        }
    }

    /// Accepts a nested mapping only if it is empty. Each key in it is reported as unsupported.
    pub(super) fn accept_empty(&mut self, key: &str) {
        drop(self.section(key));
    }

    pub(super) fn has(&self, key: &str) -> bool {
        self.entries.contains_key(key)
    }

    /// Takes a nested mapping, which is empty if the key is missing.
    pub(super) fn section(&mut self, key: &str) -> Self {
        let mapping = self.take(key).unwrap_or_default();
        self.child(key, mapping)
    }

    /// Takes a list of mappings, such as `ports`.
    pub(super) fn listed_sections(&mut self, key: &str) -> Vec<Self> {
        let items: Vec<Value> = self.take(key).unwrap_or_default();
        items.into_iter().map(|item| self.child(key, item)).collect()
    }

    /// Takes a mapping from names to mappings, such as `networks`.
    pub(super) fn named_sections(&mut self, key: &str) -> Vec<(String, Self)> {
        let entries: Map<String, Value> = self.take(key).unwrap_or_default();
        let mut sections = Vec::new();
        for (name, mapping) in entries {
            let keys = self.child(&format!("{key}.{name}"), mapping);
            sections.push((name, keys));
        }
        sections
    }

    /// Wraps a mapping so that its problems are reported under `key`. It may come from elsewhere in the file, such as
    /// the top-level definition of a volume that this service uses.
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
        // Compose reserves the `x-` prefix for extensions, which other tools ignore.
        for key in self.entries.keys().filter(|key| !key.starts_with("x-")) {
            self.refuse(key, "is not supported");
        }
    }
}
