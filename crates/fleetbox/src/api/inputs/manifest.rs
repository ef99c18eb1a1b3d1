//! The list of what a setup has read, which is stored on the host that has its snapshot.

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

/// A manifest must fit into one message to a remote host.
pub(in crate::api) const INPUTS_MAX: usize = 50_000;

#[derive(Default, Serialize, Deserialize)]
pub(in crate::api) struct SetupManifest {
    /// The digests of what was known beforehand, by the name that messages use.
    pub parts: BTreeMap<String, String>,
    /// The digests of environment variables.
    pub variables: BTreeMap<String, String>,
    pub paths: Vec<ManifestPath>,
    /// A file that changed while the setup ran. Nobody knows which content the snapshot has, so it is never reused.
    pub unsettled: Option<String>,
    /// A source file that changed after the test run had loaded it. Only that run may reuse the snapshot.
    pub outdated: Option<String>,
    /// The test run that made the snapshot.
    pub run: String,
    /// The end of the snapshot's name. It is random, so a manifest can never describe another snapshot.
    pub suffix: String,
    /// Release e3c95275 did not record them.
    pub doubts: Option<SetupDoubts>,
}

#[derive(Serialize, Deserialize)]
pub(in crate::api) struct ManifestPath {
    pub input: InputPath,
    pub digest: String,
    /// For a file that git ignores: the checkout that had it. It may be left over from an earlier build, so its absence
    /// only counts as a change in that checkout.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checkout: Option<String>,
}

/// Tells the working directory from another one with the same path, as in the next CI job.
pub(super) fn current_checkout_id() -> Option<String> {
    let directory = Path::new(".").metadata().ok()?;
    Some(digest(format!("{} {:?}", directory.ino(), directory.created().ok())))
}

impl SetupManifest {
    /// Why the snapshot cannot be reused. The text reads on after "because".
    pub(in crate::api) fn stale_reason(
        &self,
        rules: &InputRules,
        memo: &mut InputMemo,
    ) -> Result<Option<String>> {
        if let Some(input) = self.changed_input(rules, memo)? {
            return Ok(Some(format!("{input} changed")));
        }
        let Some(doubts) = &self.doubts else {
            let is_enough = rules.are_inputs_complete && !rules.is_strict;
            return Ok((!is_enough).then(|| "an older fleetbox has recorded its inputs".to_owned()));
        };
        Ok(if doubts.single_run.is_some() && self.run != current_run_id() {
            doubts.single_run.clone()
        } else if rules.is_strict && doubts.may_fail_if_strict {
            Some("it has not passed in strict mode yet".to_owned())
        } else if rules.are_inputs_complete {
            None
        } else if doubts.were_ignored {
            Some("its inputs are no longer declared complete".to_owned())
        } else {
            doubts.find_change(rules, memo)
        })
    }

    /// Names a variable or file that differs from what the setup read.
    fn changed_input(&self, rules: &InputRules, memo: &mut InputMemo) -> Result<Option<String>> {
        let outdated = self.outdated.as_ref().filter(|_| self.run != current_run_id());
        if let Some(file) = self.unsettled.as_ref().or(outdated) {
            return Ok(Some(file.clone()));
        }
        for (name, recorded) in &self.variables {
            if rules.environment.digest_of(name) != *recorded {
                return Ok(Some(format!("the variable {name}")));
            }
        }
        for ManifestPath { input, digest, checkout } in &self.paths {
            if checkout.is_some() && !input.path.exists() && *checkout != current_checkout_id() {
                continue;
            }
            let scan = InputScan::new(input, &rules.exclusions)?;
            let stamp = scan.stamp();
            if !memo.is_unchanged(stamp.as_deref(), digest) {
                let content = scan.content();
                if content.digest != *digest {
                    let file = memo.changed_file(digest, &content);
                    return Ok(Some(file.unwrap_or_else(|| display_name(&input.path))));
                }
                memo.remember_stamp(stamp, digest);
            }
        }
        Ok(None)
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
