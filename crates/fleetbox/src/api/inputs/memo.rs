//! What the caller remembers about its own files, so that it need not read unchanged inputs and can name a changed file.
//!
//! This stays in the caller's state directory. Inodes and file times mean nothing to other callers, and a remote host must
//! not learn about files by naming them in a manifest. Losing it only costs time and detail.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::scan::{InputContent, first_difference};
use crate::base::erased::json;
use crate::engine::Engine;

/// A longer list would be too large for a record.
const FILE_NAMES_MAX: usize = 120_000;

pub(in crate::api) struct InputMemo {
    family: String,
    /// The stamp that an input had when it was read, by the digest of its content.
    stamps: BTreeMap<String, String>,
    needs_saving: bool,
}

impl InputMemo {
    pub(in crate::api) fn load(family: &str) -> Self {
        let stored = Engine::own_setup_memo(&format!("{family}stamps")).unwrap_or_default();
        let stamps = json::from_value(&stored).unwrap_or_default();
        Self { family: family.to_owned(), stamps, needs_saving: false }
    }

    /// Starts again for a new snapshot.
    pub(in crate::api) fn reset(family: &str, contents: &[InputContent]) -> Self {
        let mut files = serde_json::Map::new();
        let mut room = FILE_NAMES_MAX;
        for content in contents {
            if let Some(left) = room.checked_sub(content.files.len()) {
                room = left;
                files.insert(content.digest.clone(), json!(content.files));
            }
        }
        write(&format!("{family}files"), &files.into());
        Self { family: family.to_owned(), stamps: BTreeMap::new(), needs_saving: true }
    }

    /// Whether an input with this stamp is known to have that content.
    pub(in crate::api) fn is_unchanged(&self, stamp: Option<&str>, content_digest: &str) -> bool {
        stamp.is_some() && stamp == self.stamps.get(content_digest).map(String::as_str)
    }

    pub(in crate::api) fn remember_stamp(&mut self, stamp: Option<String>, content_digest: &str) {
        if let Some(stamp) = stamp {
            self.stamps.insert(content_digest.to_owned(), stamp);
            self.needs_saving = true;
        }
    }

    pub(in crate::api) fn changed_file(
        &self,
        old_digest: &str,
        now: &InputContent,
    ) -> Option<String> {
        let stored = Engine::own_setup_memo(&format!("{}files", self.family))?;
        first_difference(&json::from_value(stored.get(old_digest)?).ok()?, &now.files)
    }

    pub(in crate::api) fn save(&self) {
        if self.needs_saving {
            write(&format!("{}stamps", self.family), &json!(self.stamps));
        }
    }
}

pub(super) fn write(name: &str, memo: &Value) {
    if let Err(e) = Engine::write_own_setup_memo(name, memo) {
        log::info!("cannot remember the state of a setup's inputs: {}", e.report());
    }
}
