//! Records what a running setup reads. Each input is hashed before the setup reads it, and again when the setup has ended.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::SystemTime;

use serde::{Deserialize, Serialize};

use super::display_names::display_name;
use super::doubts::{DoubtRecorder, RecordedDoubts};
use super::environment::{SetupEnvironment, is_incidental};
use super::exclusions::EXCLUDE_HINT;
use super::manifest::{INPUTS_MAX, ManifestPath, SetupManifest, current_checkout_id};
use super::project::repository_digest;
use super::rules::InputRules;
use super::scan::{InputContent, InputExtent, InputPath, InputScan, first_difference};
use crate::base::error::{Error, Result};
use crate::base::mutex::unpoisoned;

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
    /// A file that the setup writes.
    Written(InputPath),
    /// Any environment variable.
    Environment,
    /// What git knows about the project.
    Repository,
    /// A directory for a program that may turn out to be [`SetupRead::Unseen`].
    Near(InputPath),
    /// Any file or variable, for this reason. If that is only known afterwards, [`SetupRead::Near`] must have come before.
    Unseen(String),
    /// Something that cannot be compared, for this reason.
    Unknowable(String),
    /// Whether strict mode is on, as by anything that only warns if it is not.
    Strictness,
}

/// How an input became known, from the least to the most certain.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum InputSource {
    Mentioned,
    Read,
    Declared,
}

struct TrackedInput {
    source: InputSource,
    stamp: Option<String>,
    content: InputContent,
    /// It was created or written after the setup began.
    changed_since_start: bool,
    /// A file whose content differed between two looks.
    changed_file: Option<String>,
}

/// Collects the inputs of one run of a setup.
pub struct InputRecorder {
    began: SystemTime,
    rules: InputRules,
    state: Mutex<RecorderState>,
}

#[derive(Default)]
struct RecorderState {
    seen: BTreeMap<InputPath, TrackedInput>,
    manifest: SetupManifest,
    doubts: DoubtRecorder,
    error: Option<Error>,
}

/// All that a finished setup has read.
pub(crate) struct RecordedInputs {
    pub(in crate::api) manifest: SetupManifest,
    /// Of each path of the manifest, and then of the environment and the projects.
    pub(in crate::api) contents: Vec<InputContent>,
    /// Of each path of the manifest.
    pub(in crate::api) stamps: Vec<Option<String>>,
    /// A file of a declared input that changed while the setup ran.
    pub changed_declared: Option<String>,
    /// What a doubt about the inputs costs. The text reads on after the setup's name.
    pub notice: Option<String>,
}

impl RecordedInputs {
    fn add_path(
        &mut self,
        input: InputPath,
        content: InputContent,
        stamp: Option<String>,
        checkout: Option<String>,
    ) {
        self.manifest.paths.push(ManifestPath { input, digest: content.digest.clone(), checkout });
        self.contents.push(content);
        self.stamps.push(stamp);
    }

    /// Explains why the snapshot cannot be reused, if a file changed while the setup ran.
    pub(crate) fn unsettled(&self) -> Option<String> {
        let file = self.manifest.unsettled.as_ref()?;
        Some(format!(
            "{file} changed while it was running; if the setup writes that file, {EXCLUDE_HINT}"
        ))
    }
}

impl InputRecorder {
    pub(in crate::api) fn new(rules: InputRules) -> Arc<Self> {
        Arc::new(Self { began: SystemTime::now(), rules, state: Mutex::default() })
    }

    /// The variables that the setup sees.
    pub fn environment(&self) -> &SetupEnvironment {
        &self.rules.environment
    }

    /// Adds an input that must exist and be readable.
    pub(in crate::api) fn declare(&self, path: &Path, follows_links: bool) -> Result<()> {
        let input = InputPath { path: std::path::absolute(path)?, extent: InputExtent::Copy };
        let scan = InputScan::new(&input, &self.rules.exclusions)?;
        scan.check_readable()?;
        self.insert(input.clone(), &scan, InputSource::Declared);
        if follows_links && scan.has_links() {
            self.track_path(
                InputPath { extent: InputExtent::Reachable, ..input },
                InputSource::Read,
            )?;
        }
        Ok(())
    }

    /// Adds an input. If that is impossible, the setup fails when it ends.
    pub fn add(&self, read: SetupRead) {
        let looked = match read {
            SetupRead::Path(input) => self.track_path(input, InputSource::Read),
            SetupRead::Mentioned(input) => self.track_path(input, InputSource::Mentioned),
            other => self.record_non_path(other),
        };
        if let Err(error) = looked {
            unpoisoned(&self.state).error.get_or_insert(error);
        }
    }

    fn record_non_path(&self, read: SetupRead) -> Result<()> {
        let RecorderState { seen, manifest, doubts, .. } = &mut *unpoisoned(&self.state);
        let exclusions = &self.rules.exclusions;
        match read {
            SetupRead::Created(input) => drop(seen.remove(&input)),
            SetupRead::Variable(name)
                if !is_incidental(&name) && !exclusions.excludes_variable(&name) =>
            {
                let digest = self.rules.environment.digest_of(&name);
                manifest.variables.insert(name, digest);
            }
            SetupRead::Outdated(input) if !exclusions.excludes_path(&input.path) => {
                manifest.outdated = Some(display_name(&input.path));
            }
            SetupRead::Written(InputPath { path, .. })
                if doubts.outputs.written.len() < INPUTS_MAX =>
            {
                doubts.outputs.written.insert(path.canonicalize().unwrap_or(path));
            }
            SetupRead::Environment => doubts.reads_environment = true,
            SetupRead::Repository => {
                doubts.repository.get_or_insert_with(|| repository_digest(Path::new(".")));
            }
            SetupRead::Near(input) => doubts.take_baselines(&input.path, &self.rules)?,
            SetupRead::Unseen(why) => {
                doubts.unseen.get_or_insert(format!("{why:.300}"));
                doubts.take_baselines(Path::new("."), &self.rules)?;
            }
            SetupRead::Unknowable(why) => {
                doubts.unknowable.get_or_insert(format!("{why:.300}"));
            }
            SetupRead::Strictness => doubts.may_fail_if_strict = true,
            _ => {}
        }
        Ok(())
    }

    fn track_path(&self, mut input: InputPath, source: InputSource) -> Result<()> {
        // Only an empty path fails, and the setup cannot read that either.
        let Ok(path) = std::path::absolute(&input.path) else { return Ok(()) };
        input.path = path;
        if self.rules.exclusions.excludes_path(&input.path) {
            return Ok(());
        }
        if unpoisoned(&self.state).seen.len() >= INPUTS_MAX {
            let message = format!("the setup reads more than {INPUTS_MAX} separate paths");
            return Err(Error::refused(message, EXCLUDE_HINT));
        }
        let scan = InputScan::new(&input, &self.rules.exclusions)?;
        self.insert(input, &scan, source);
        Ok(())
    }

    fn insert(&self, input: InputPath, scan: &InputScan, source: InputSource) {
        let RecorderState { seen, doubts, .. } = &mut *unpoisoned(&self.state);
        let changed_since_start = scan.changed_at().is_some_and(|at| at >= self.began);
        if input.extent == InputExtent::Copy {
            if changed_since_start {
                doubts.outputs.built.extend(input.path.canonicalize());
            }
            // In `tar cf app.tar src && fleetbox cp app.tar vm:`, only the content at the time of the copy counts.
            let mentioned = InputPath { extent: InputExtent::Reachable, ..input.clone() };
            if seen.get(&mentioned).is_some_and(|it| it.source == InputSource::Mentioned) {
                seen.remove(&mentioned);
            }
        }
        if let Some(earlier) = seen.get_mut(&input) {
            earlier.source = earlier.source.max(source);
            earlier.changed_since_start |= changed_since_start;
            return earlier.compare(scan);
        }
        let content = scan.content();
        seen.insert(
            input,
            TrackedInput {
                source,
                stamp: scan.stamp(),
                content,
                changed_since_start,
                changed_file: None,
            },
        );
    }

    /// Looks at every input once more.
    pub(crate) fn finish(&self) -> Result<RecordedInputs> {
        let RecorderState { seen, manifest, doubts, error } =
            std::mem::take(&mut *unpoisoned(&self.state));
        error.map_or(Ok(()), Err)?;
        let written = doubts.outputs.written.clone();
        let RecordedDoubts { stored: mut doubts, contents, ignored, changed_ignored, notice } =
            doubts.finish(&self.rules);
        let mut recorded = RecordedInputs {
            manifest,
            contents: Vec::new(),
            stamps: Vec::new(),
            changed_declared: None,
            notice,
        };
        for (input, mut seen) in seen {
            let scan = InputScan::new(&input, &self.rules.exclusions)?;
            let is_gone = scan.changed_at().is_none();
            if is_gone && seen.changed_since_start && seen.source != InputSource::Declared {
                // This was one of the setup's temporary files.
                continue;
            }
            if !is_gone
                && seen.source == InputSource::Mentioned
                && input.extent == InputExtent::Existence
            {
                // The command has named one of its outputs.
                continue;
            }
            seen.compare(&scan);
            // A program may update a file of its own after reading it, as Ansible does with its cache of facts.
            let is_updated = input.extent != InputExtent::Copy
                && input.path.canonicalize().is_ok_and(|real| written.contains(&real));
            let may_be_output = seen.source == InputSource::Mentioned || is_updated;
            if let Some(file) = seen.changed_file.take_if(|_| may_be_output) {
                // `make -C app` writes into the directory that it names. The project shows whether a source has changed.
                if !doubts.is_project_directory(&input.path) {
                    doubts.note_concurrent_change(&file, EXCLUDE_HINT);
                }
                seen.content = scan.content();
                seen.stamp = scan.stamp();
            }
            if let Some(file) = seen.changed_file {
                if seen.source == InputSource::Declared {
                    recorded.changed_declared = Some(file.clone());
                }
                recorded.manifest.unsettled = Some(file);
            }
            recorded.add_path(input, seen.content, seen.stamp, None);
        }
        // fleetbox itself reads the inputs above to compare them, which the watch takes for reads of the setup.
        let is_compared =
            |file: &String| recorded.contents.iter().any(|it| it.files.contains_key(file));
        if let Some(file) =
            changed_ignored.iter().map(|it| display_name(it)).find(|it| !is_compared(it))
        {
            doubts.note_concurrent_change(&file, EXCLUDE_HINT);
        }
        for path in ignored {
            let input = InputPath { path, extent: InputExtent::Content };
            let scan = InputScan::new(&input, &self.rules.exclusions)?;
            recorded.add_path(input, scan.content(), scan.stamp(), current_checkout_id());
        }
        recorded.contents.extend(contents);
        recorded.manifest.doubts = Some(doubts);
        Ok(recorded)
    }
}

impl TrackedInput {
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
