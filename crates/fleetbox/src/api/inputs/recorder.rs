//! Records what a running setup reads. Each input is hashed before the setup reads it, and again when the setup has ended.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::SystemTime;

use serde::{Deserialize, Serialize};

use super::exclusions::InputExclusions;
use super::manifest::{INPUTS_MAX, ManifestPath, SetupManifest, variable_digest};
use super::scan::{InputContent, InputExtent, InputPath, InputScan, first_difference};
use super::shown;
use crate::base::error::{Error, Result};
use crate::base::mutex::unpoisoned;

pub(in crate::api) const EXCLUDE_HINT: &str =
    "exclude what the VMs do not depend on with `setup_exclude` (--setup-exclude)";

/// Something that a setup is about to read.
#[derive(Debug, Serialize, Deserialize)]
pub enum SetupRead {
    /// A file or directory.
    Path(InputPath),
    /// A path that a command mentions. It may turn out to be an output.
    Mentioned(InputPath),
    /// A path that the setup creates. If it has checked before that nothing is there, that is no dependency.
    Created(InputPath),
    /// An environment variable of this process.
    Variable(String),
    /// A source file that has changed since the test run loaded it.
    Outdated(InputPath),
}

/// How an input became known, from the least to the most certain.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum InputSource {
    Mentioned,
    Read,
    Declared,
}

struct SeenInput {
    source: InputSource,
    stamp: Option<String>,
    content: InputContent,
    /// It was created or written after the setup began.
    is_fresh: bool,
    /// A file whose content differed between two looks.
    changed_file: Option<String>,
}

/// Collects the inputs of one run of a setup.
pub struct InputRecorder {
    began: SystemTime,
    exclusions: InputExclusions,
    state: Mutex<RecorderState>,
}

#[derive(Default)]
struct RecorderState {
    seen: BTreeMap<InputPath, SeenInput>,
    manifest: SetupManifest,
    error: Option<Error>,
}

/// All that a finished setup has read.
pub(crate) struct RecordedInputs {
    pub(in crate::api) manifest: SetupManifest,
    /// These two have an item for each path of the manifest.
    pub(in crate::api) contents: Vec<InputContent>,
    pub(in crate::api) stamps: Vec<Option<String>>,
    /// A file of a declared input that changed while the setup ran.
    pub changed_declared: Option<String>,
}

impl RecordedInputs {
    /// Explains why the snapshot cannot be reused, if a file changed while the setup ran.
    pub(crate) fn unsettled(&self) -> Option<String> {
        let file = self.manifest.unsettled.as_ref()?;
        Some(format!(
            "{file} changed while it was running; if the setup writes that file, {EXCLUDE_HINT}"
        ))
    }
}

impl InputRecorder {
    pub(in crate::api) fn new(exclusions: InputExclusions) -> Arc<Self> {
        Arc::new(Self { began: SystemTime::now(), exclusions, state: Mutex::default() })
    }

    /// Adds an input that must exist and be readable.
    pub(in crate::api) fn declare(&self, path: &Path, follows_links: bool) -> Result<()> {
        let input = InputPath { path: std::path::absolute(path)?, extent: InputExtent::Copy };
        let scan = InputScan::of(&input, &self.exclusions)?;
        scan.check_readable()?;
        self.insert(input.clone(), &scan, InputSource::Declared);
        if follows_links && scan.has_links() {
            self.look_at(InputPath { extent: InputExtent::Reachable, ..input }, InputSource::Read)?;
        }
        Ok(())
    }

    /// Adds an input. If that is impossible, the setup fails when it ends.
    pub fn add(&self, read: SetupRead) {
        let looked = match read {
            SetupRead::Path(input) => self.look_at(input, InputSource::Read),
            SetupRead::Mentioned(input) => self.look_at(input, InputSource::Mentioned),
            SetupRead::Created(input) => {
                unpoisoned(&self.state).seen.remove(&input);
                Ok(())
            }
            SetupRead::Variable(name) => {
                let digest = variable_digest(&name);
                unpoisoned(&self.state).manifest.variables.insert(name, digest);
                Ok(())
            }
            SetupRead::Outdated(input) => {
                if !self.exclusions.covers(&input.path) {
                    unpoisoned(&self.state).manifest.outdated = Some(shown(&input.path));
                }
                Ok(())
            }
        };
        if let Err(error) = looked {
            unpoisoned(&self.state).error.get_or_insert(error);
        }
    }

    fn look_at(&self, mut input: InputPath, source: InputSource) -> Result<()> {
        // Only an empty path fails, and the setup cannot read that either.
        let Ok(path) = std::path::absolute(&input.path) else { return Ok(()) };
        input.path = path;
        if self.exclusions.covers(&input.path) {
            return Ok(());
        }
        if unpoisoned(&self.state).seen.len() >= INPUTS_MAX {
            let message = format!("the setup reads more than {INPUTS_MAX} separate paths");
            return Err(Error::refused(message, EXCLUDE_HINT));
        }
        let scan = InputScan::of(&input, &self.exclusions)?;
        self.insert(input, &scan, source);
        Ok(())
    }

    fn insert(&self, input: InputPath, scan: &InputScan, source: InputSource) {
        let seen = &mut unpoisoned(&self.state).seen;
        if input.extent == InputExtent::Copy {
            // In `tar cf app.tar src && fleetbox cp app.tar vm:`, only the content at the time of the copy counts.
            let mentioned = InputPath { extent: InputExtent::Reachable, ..input.clone() };
            if seen.get(&mentioned).is_some_and(|it| it.source == InputSource::Mentioned) {
                seen.remove(&mentioned);
            }
        }
        let is_fresh = scan.changed_at().is_some_and(|at| at >= self.began);
        if let Some(earlier) = seen.get_mut(&input) {
            earlier.source = earlier.source.max(source);
            earlier.is_fresh |= is_fresh;
            return earlier.compare(scan);
        }
        let content = scan.content();
        seen.insert(
            input,
            SeenInput { source, stamp: scan.stamp(), content, is_fresh, changed_file: None },
        );
    }

    /// Looks at every input once more.
    pub(crate) fn finish(&self) -> Result<RecordedInputs> {
        let RecorderState { seen, manifest, error } = std::mem::take(&mut *unpoisoned(&self.state));
        error.map_or(Ok(()), Err)?;
        let mut recorded = RecordedInputs {
            manifest,
            contents: Vec::new(),
            stamps: Vec::new(),
            changed_declared: None,
        };
        for (input, mut seen) in seen {
            let scan = InputScan::of(&input, &self.exclusions)?;
            let is_gone = scan.changed_at().is_none();
            if is_gone && seen.is_fresh && seen.source != InputSource::Declared {
                // This was one of the setup's temporary files.
                continue;
            }
            seen.compare(&scan);
            if let Some(file) = seen.changed_file {
                if seen.source == InputSource::Declared {
                    recorded.changed_declared = Some(file.clone());
                }
                recorded.manifest.unsettled = Some(file);
            }
            recorded
                .manifest
                .paths
                .push(ManifestPath { input, digest: seen.content.digest.clone() });
            recorded.contents.push(seen.content);
            recorded.stamps.push(seen.stamp);
        }
        Ok(recorded)
    }
}

impl SeenInput {
    fn compare(&mut self, scan: &InputScan) {
        let stamp = scan.stamp();
        if stamp.is_some() && stamp == self.stamp {
            return;
        }
        let now = scan.content();
        if now.digest == self.content.digest {
            self.stamp = stamp;
        } else {
            let file = first_difference(&self.content.files, &now.files);
            self.changed_file = Some(file.unwrap_or_else(|| "an input".to_owned()));
        }
    }
}
