//! A setup's *manifest*: the digests of everything that the setup depended on when its snapshot was made. A *setup*
//! prepares the VMs of a test, and its result is cached as that snapshot.
//!
//! The manifest is stored on the host that keeps the snapshot. Before a test reuses the snapshot,
//! [`SetupManifest::stale_reason`] compares the manifest with the caller's present files and variables.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::digests::digest;
use super::display_names::display_name;
use super::doubts::SetupDoubts;
use super::memo::InputMemo;
use super::rules::InputRules;
use super::run_id::current_run_id;
use super::scan::{InputPath, InputScan};
use crate::base::error::Result;

/// The most paths in a manifest, which must fit into one message to a remote host.
pub(in crate::api) const INPUTS_MAX: usize = 50_000;

#[derive(Default, Serialize, Deserialize)]
pub(in crate::api) struct SetupManifest {
    /// The digests of what is known before the setup runs, such as its code, by their names in messages.
    pub parts: BTreeMap<String, String>,
    /// The digests of the environment variables that the setup read by name.
    pub variables: BTreeMap<String, String>,
    /// The files and directories that were declared or read.
    pub paths: Vec<ManifestPath>,
    /// A file that changed while the setup ran. The snapshot may contain either version, so it is never reused.
    pub unsettled: Option<String>,
    /// A source file that changed after the test run had loaded it. The setup ran the old code, so only that test run
    /// may reuse the snapshot.
    pub outdated: Option<String>,
    /// The ID of the test run that made the snapshot.
    pub run: String,
    /// The end of the snapshot's name. It is random, so a manifest can never describe another snapshot.
    pub suffix: String,
    /// What the setup depends on because fleetbox may have missed some of its reads. `None` in manifests of release
    /// e3c95275, which did not record that.
    pub doubts: Option<SetupDoubts>,
}

#[derive(Serialize, Deserialize)]
pub(in crate::api) struct ManifestPath {
    pub input: InputPath,
    pub digest: String,
    /// Only set for a file that git ignores: the ID of the checkout in which the setup read it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checkout: Option<String>,
}

/// Identifies the working directory by its inode and creation time. This distinguishes it from a fresh checkout at the
/// same path, as in the next CI job.
pub(super) fn current_checkout_id() -> Option<String> {
    let directory = Path::new(".").metadata().ok()?;
    Some(digest(format!("{} {:?}", directory.ino(), directory.created().ok())))
}

impl SetupManifest {
    /// Returns `None` if the snapshot can be reused. Otherwise, the text completes "the setup runs again because ...".
    pub(in crate::api) fn stale_reason(
        &self,
        rules: &InputRules,
        memo: &mut InputMemo,
    ) -> Result<Option<String>> {
        if let Some(input) = self.changed_input(rules, memo)? {
            return Ok(Some(format!("{input} changed")));
        }
        Ok(self.stale_reason_from_doubts(rules, memo))
    }

    /// Names a variable or file that differs from what the setup was seen to read.
    fn changed_input(&self, rules: &InputRules, memo: &mut InputMemo) -> Result<Option<String>> {
        if let Some(file) = &self.unsettled {
            return Ok(Some(file.clone()));
        }
        if let Some(file) = &self.outdated
            && self.run != current_run_id()
        {
            return Ok(Some(file.clone()));
        }

        for (name, recorded_digest) in &self.variables {
            if rules.environment.digest_of(name) != *recorded_digest {
                return Ok(Some(format!("the variable {name}")));
            }
        }
        for path in &self.paths {
            if let Some(file) = path.changed_file(rules, memo)? {
                return Ok(Some(file));
            }
        }
        Ok(None)
    }

    /// Checks the *doubts*: what the setup may have read without fleetbox seeing it, and whether it ran under looser
    /// rules than the present ones.
    fn stale_reason_from_doubts(&self, rules: &InputRules, memo: &mut InputMemo) -> Option<String> {
        let Some(doubts) = &self.doubts else {
            // An old manifest says nothing about unseen reads or strict mode, so it only suffices if neither matters.
            // Strict mode turns warnings into errors, which can make the same setup fail.
            if rules.are_inputs_complete && !rules.is_strict {
                return None;
            }
            return Some("an older fleetbox has recorded its inputs".to_owned());
        };

        if doubts.single_run.is_some() && self.run != current_run_id() {
            return doubts.single_run.clone();
        }
        if rules.is_strict && doubts.may_fail_if_strict {
            return Some("it has not passed in strict mode yet".to_owned());
        }
        // The user has declared that the setup reads nothing unseen. That only spares the comparison of the project and
        // the environment, so the limit to one test run and strict mode are checked first.
        if rules.are_inputs_complete {
            return None;
        }
        if doubts.were_ignored {
            // The project and the environment were not recorded, so there is nothing to compare them with.
            return Some("its inputs are no longer declared complete".to_owned());
        }
        doubts.find_change(rules, memo)
    }
}

impl ManifestPath {
    /// Names a file at or below this path that has changed since the setup ran.
    fn changed_file(&self, rules: &InputRules, memo: &mut InputMemo) -> Result<Option<String>> {
        // An ignored file may be left over from an earlier build, like an object file. A fresh checkout lacks such
        // files, so a missing one only counts as a change in the checkout that ran the setup.
        let is_missing_ignored_file = self.checkout.is_some() && !self.input.path.exists();
        if is_missing_ignored_file && self.checkout != current_checkout_id() {
            return Ok(None);
        }

        // The stamp is a digest of the metadata, and `memo` remembers the last one that matched. Comparing it first
        // usually saves reading the files.
        let scan = InputScan::new(&self.input, &rules.exclusions)?;
        let stamp = scan.stamp();
        if memo.is_unchanged(stamp.as_deref(), &self.digest) {
            return Ok(None);
        }

        let content = scan.content();
        if content.digest == self.digest {
            memo.remember_stamp(stamp, &self.digest);
            return Ok(None);
        }
        let file = memo.changed_file(&self.digest, &content);
        Ok(Some(file.unwrap_or_else(|| display_name(&self.input.path))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::released::{read_json, samples};

    #[test]
    fn the_manifest_of_a_release_is_read_whole() {
        for sample in samples("setup-manifest.json") {
            let stored = read_json(&sample);
            let manifest = SetupManifest::deserialize(&stored).unwrap();
            assert!(!manifest.parts.is_empty() && !manifest.paths.is_empty());
            if let Some(doubts) = &manifest.doubts {
                assert!(doubts.unseen.is_some() && !doubts.projects.is_empty());
            }
            let read = serde_json::to_value(manifest).unwrap();
            for (field, value) in stored.as_object().unwrap() {
                assert_eq!(read.get(field), Some(value), "{field} of {}", sample.display());
            }
        }
    }
}
