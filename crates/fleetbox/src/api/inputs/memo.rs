//! A local cache, the *memo*, that speeds up the comparison of a setup's inputs and lets it name the file that changed.
//!
//! A setup's manifest contains only one digest for each input. The memo adds two records:
//!
//! - `stamps`: each input's *stamp*, a digest of its metadata. An input with the same stamp need not be read again.
//! - `files`: the digest of each file within an input. If the input has changed, these show which file differs.
//!
//! The manifest is stored with the snapshot, which may be on a remote host, but the memo stays in the caller's state
//! directory. Inodes and timestamps mean nothing to other callers, and a remote host must not be able to learn about
//! the caller's files by naming them in a manifest. Losing the memo only costs time and detail, so errors are ignored.
//!
//! A *setup* prepares the VMs of a test. Its result is cached as a snapshot, and reused while its *inputs*, the host
//! files and variables that it depends on, are unchanged.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::digests::{InputContent, first_difference};
use crate::base::erased::json;
use crate::engine::Engine;

/// The most files in the `files` record. A longer list would be too large to store.
const FILE_NAMES_MAX: usize = 120_000;

pub(in crate::api) struct InputMemo {
    /// The name prefix of the setup's snapshots (see `setup_cache`), which also prefixes the memo's records.
    family: String,
    /// Maps the digest of an input's content to the stamp that the input had when it was read.
    stamps: BTreeMap<String, String>,
    needs_saving: bool,
}

impl InputMemo {
    pub(in crate::api) fn load(family: &str) -> Self {
        let stored = Engine::own_setup_memo(&format!("{family}stamps")).unwrap_or_default();
        let stamps = json::from_value(&stored).unwrap_or_default();
        Self { family: family.to_owned(), stamps, needs_saving: false }
    }

    /// Starts the memo of a new snapshot: stores the file digests of its inputs, and forgets all stamps.
    pub(in crate::api) fn reset(family: &str, contents: &[InputContent]) -> Self {
        let mut files = serde_json::Map::new();
        let mut names_left = FILE_NAMES_MAX;
        for content in contents {
            // An input that does not fit is skipped. A change to it is still noticed, but without the file's name.
            if content.files.len() <= names_left {
                names_left -= content.files.len();
                files.insert(content.digest.clone(), json!(content.files));
            }
        }
        write(&format!("{family}files"), &files.into());
        Self { family: family.to_owned(), stamps: BTreeMap::new(), needs_saving: true }
    }

    /// Whether the input's current stamp shows that its content still has this digest.
    pub(in crate::api) fn is_unchanged(&self, stamp: Option<&str>, content_digest: &str) -> bool {
        let remembered = self.stamps.get(content_digest).map(String::as_str);
        stamp.is_some() && stamp == remembered
    }

    /// Remembers the stamp of an input that was just found to have this digest. An input that has changed very recently
    /// has no stamp.
    pub(in crate::api) fn remember_stamp(&mut self, stamp: Option<String>, content_digest: &str) {
        if let Some(stamp) = stamp {
            self.stamps.insert(content_digest.to_owned(), stamp);
            self.needs_saving = true;
        }
    }

    /// Names a file that differs between the recorded and the current content of an input, if the memo can tell.
    /// `files` can be large, so it is a separate record that is only read here, after a change.
    pub(in crate::api) fn changed_file(
        &self,
        recorded_digest: &str,
        current: &InputContent,
    ) -> Option<String> {
        let stored = Engine::own_setup_memo(&format!("{}files", self.family))?;
        let recorded_files: BTreeMap<String, String> =
            json::from_value(stored.get(recorded_digest)?).ok()?;
        first_difference(&recorded_files, &current.files)
    }

    pub(in crate::api) fn save(&self) {
        if self.needs_saving {
            write(&format!("{}stamps", self.family), &json!(self.stamps));
        }
    }
}

/// Stores a record in the caller's state directory. A failure is only logged.
pub(super) fn write(name: &str, memo: &Value) {
    if let Err(e) = Engine::write_own_setup_memo(name, memo) {
        log::info!("cannot remember the state of a setup's inputs: {}", e.report());
    }
}
