//! Records what a running setup reads, and turns that into the setup's manifest (the list of its inputs). A *setup*
//! prepares the VMs of a test. Its result is cached as a snapshot, and reused while those inputs are unchanged.
//!
//! Copies to a guest, the CLI's analysis of shell commands and its tracker in Python programs all report a
//! [`SetupRead`] *before* the read happens. The recorder hashes the input then, and again when the setup has ended. If
//! the two digests differ, the input changed while the setup ran, and the snapshot may contain either version.
//!
//! fleetbox relies on reports instead of tracing system calls, because ptrace and seccomp would disable `sudo` in a
//! setup, and macOS has neither in that form.
//!
//! A setup also reads files that it has written itself. [`InputRecorder::finish`] separates these outputs from the real
//! inputs. Reports that something may have been read unseen go to the [`DoubtRecorder`], which can make the whole
//! *project* an input: every file in the repository that git does not ignore.

use std::collections::{BTreeMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::SystemTime;

use serde::{Deserialize, Serialize};

use super::digests::{InputContent, first_difference};
use super::display_names::display_name;
use super::doubts::{DoubtRecorder, RecordedDoubts, SetupDoubts};
use super::environment::{SetupEnvironment, is_incidental};
use super::exclusions::EXCLUDE_HINT;
use super::manifest::{INPUTS_MAX, ManifestPath, SetupManifest, current_checkout_id};
use super::project::repository_digest;
use super::rules::InputRules;
use super::scan::{InputExtent, InputPath, InputScan};
use crate::base::error::{Error, Result};
use crate::base::mutex::unpoisoned;

const REASON_CHARS_MAX: usize = 300;

/// A report about something that a running setup is about to read or write.
#[derive(Debug, Serialize, Deserialize)]
pub enum SetupRead {
    /// The setup reads this file or directory.
    Path(InputPath),
    /// A shell command contains this path. The command may read it, but it may also turn out to be an output.
    Mentioned(InputPath),
    /// The setup creates this path. An earlier check that the path did not exist then no longer counts as an input.
    Created(InputPath),
    /// The setup reads the environment variable with this name.
    Variable(String),
    /// The setup runs code from a source file that has changed since the test run loaded it.
    Outdated(InputPath),
    /// The setup writes this file.
    Written(InputPath),
    /// The setup may read any environment variable.
    Environment,
    /// The setup runs git, so it depends on the current commit, branch and index.
    Repository,
    /// A program is about to use this directory, and may later turn out to be [`SetupRead::Unseen`]. The project around
    /// the directory is hashed now, before the program can read or change it.
    Near(InputPath),
    /// The setup may read any file or variable without a report, for this reason. If that only becomes known after the
    /// program has run, [`SetupRead::Near`] must have been reported before it ran.
    Unseen(String),
    /// The setup depends on something that cannot be compared between test runs, for this reason.
    Unknowable(String),
    /// The setup's outcome depends on strict mode, for example because it caused a warning that would then be an error.
    Strictness,
}

/// How an input became known, from the least to the most certain.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum InputSource {
    /// A shell command contains its path.
    Mentioned,
    /// Its read was reported.
    Read,
    /// It was known before the setup ran: the user has listed it, or it is going to be copied, as a fixture is.
    Declared,
}

/// What is known about one path while the setup runs.
struct TrackedInput {
    source: InputSource,
    /// A digest of the metadata that goes with `content`. While it stays the same, the files need not be read again.
    stamp: Option<String>,
    /// The digests from when the path was first reported.
    content: InputContent,
    /// Whether the path had been created or written since the setup began, at the time of any report.
    changed_since_start: bool,
    /// A file that was later found to differ from `content`.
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
    /// Its paths and doubts are only filled in at the end.
    manifest: SetupManifest,
    doubts: DoubtRecorder,
    /// The first failure to record an input.
    error: Option<Error>,
}

/// Everything that a finished setup has read.
pub(crate) struct RecordedInputs {
    pub(in crate::api) manifest: SetupManifest,
    /// The file digests for each of the manifest's paths, in the same order, then for the environment and the projects.
    pub(in crate::api) contents: Vec<InputContent>,
    /// The metadata digest for each of the manifest's paths, in the same order.
    pub(in crate::api) stamps: Vec<Option<String>>,
    /// A file within a declared input that changed while the setup ran. The caller then discards the setup's result. If
    /// an undeclared input has changed, the result is merely not reused.
    pub changed_declared: Option<String>,
    /// Tells the user why the setup will run more often than they may expect. It completes "the setup NAME ...".
    pub notice: Option<String>,
}

impl InputRecorder {
    pub(in crate::api) fn new(rules: InputRules) -> Arc<Self> {
        Arc::new(Self { began: SystemTime::now(), rules, state: Mutex::default() })
    }

    /// The variables that the setup sees.
    pub fn environment(&self) -> &SetupEnvironment {
        &self.rules.environment
    }

    /// Adds an input that is known before the setup runs. It must exist and be readable. With `follows_links`, the
    /// targets of its symlinks count too. They are tracked as an ordinary read, so they may be missing.
    pub(in crate::api) fn declare(&self, path: &Path, follows_links: bool) -> Result<()> {
        let input = InputPath { path: std::path::absolute(path)?, extent: InputExtent::Copy };
        let scan = InputScan::new(&input, &self.rules.exclusions)?;
        scan.check_readable()?;
        self.insert(input.clone(), &scan, InputSource::Declared);

        if follows_links && scan.has_links() {
            let with_targets = InputPath { extent: InputExtent::Reachable, ..input };
            self.track_path(with_targets, InputSource::Read)?;
        }
        Ok(())
    }

    /// Records a report. If that fails, the error is kept, and fails the setup when it ends.
    pub fn add(&self, read: SetupRead) {
        let result = match read {
            SetupRead::Path(input) => self.track_path(input, InputSource::Read),
            SetupRead::Mentioned(input) => self.track_path(input, InputSource::Mentioned),
            other => self.record_non_path(other),
        };
        if let Err(error) = result {
            unpoisoned(&self.state).error.get_or_insert(error);
        }
    }

    /// Handles the reports that add no path to the inputs.
    fn record_non_path(&self, read: SetupRead) -> Result<()> {
        let RecorderState { seen, manifest, doubts, .. } = &mut *unpoisoned(&self.state);
        let exclusions = &self.rules.exclusions;
        match read {
            SetupRead::Created(input) => {
                seen.remove(&input);
            }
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
            SetupRead::Unseen(reason) => {
                doubts.unseen.get_or_insert(format!("{reason:.REASON_CHARS_MAX$}"));
                doubts.take_baselines(Path::new("."), &self.rules)?;
            }
            SetupRead::Unknowable(reason) => {
                doubts.unknowable.get_or_insert(format!("{reason:.REASON_CHARS_MAX$}"));
            }
            SetupRead::Strictness => doubts.may_fail_if_strict = true,
            // A report that one of the guards above has rejected is ignored.
            _ => {}
        }
        Ok(())
    }

    /// Scans a reported path and adds it to the inputs, unless it is excluded.
    fn track_path(&self, mut input: InputPath, source: InputSource) -> Result<()> {
        // Only an empty path fails here, and the setup cannot read that either.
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

    /// Hashes an input at its first report. At any later report, checks whether it has changed since. An input is a
    /// path with an *extent*, which says how much of it counts, so one path can have several entries.
    fn insert(&self, input: InputPath, scan: &InputScan, source: InputSource) {
        let RecorderState { seen, doubts, .. } = &mut *unpoisoned(&self.state);
        let changed_since_start = scan.changed_at().is_some_and(|time| time >= self.began);

        if input.extent == InputExtent::Copy {
            // A file that changed during the setup and is now copied to a guest counts as built by the setup.
            if changed_since_start && let Ok(real_path) = input.path.canonicalize() {
                doubts.outputs.built.insert(real_path);
            }
            // In `tar cf app.tar src && fleetbox cp app.tar vm:`, the command mentions app.tar while that still has its
            // old content. Only the content at the time of the copy counts, so the copy replaces the mention. The
            // mention has an entry of its own, because its extent is `Reachable` (with the targets of symlinks) rather
            // than `Copy`.
            let mentioned = InputPath { extent: InputExtent::Reachable, ..input.clone() };
            let earlier_source = seen.get(&mentioned).map(|earlier| earlier.source);
            if earlier_source == Some(InputSource::Mentioned) {
                seen.remove(&mentioned);
            }
        }

        if let Some(earlier) = seen.get_mut(&input) {
            // The most certain source wins, because the source decides how a change is treated at the end. A later
            // mention must not excuse a change to a file that was really read or declared.
            earlier.source = earlier.source.max(source);
            earlier.changed_since_start |= changed_since_start;
            earlier.compare(scan);
            return;
        }
        let content = scan.content();
        let stamp = scan.stamp();
        let tracked =
            TrackedInput { source, stamp, content, changed_since_start, changed_file: None };
        seen.insert(input, tracked);
    }

    /// Ends the recording. Scans every input once more, to drop the setup's own outputs and to find the inputs that
    /// changed while it ran.
    pub(crate) fn finish(&self) -> Result<RecordedInputs> {
        let RecorderState { seen, manifest, doubts, error } =
            std::mem::take(&mut *unpoisoned(&self.state));
        if let Some(error) = error {
            return Err(error);
        }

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

        for (input, tracked) in seen {
            let scan = InputScan::new(&input, &self.rules.exclusions)?;
            if !tracked.is_only_an_output(&input, &scan) {
                recorded.add_tracked(input, tracked, &scan, &written, &mut doubts);
            }
        }

        // An inotify watch has found the git-ignored files that changed after they were read. It also saw fleetbox read
        // the inputs above to hash them, and cannot tell that from a read by the setup. So those files are skipped.
        for path in &changed_ignored {
            let file = display_name(path);
            if !recorded.contains_file(&file) {
                doubts.note_concurrent_change(&file, EXCLUDE_HINT);
                break;
            }
        }

        // The git-ignored files that the setup has read are not part of its project, so each is an input of its own.
        // The checkout's ID is stored with it, so that a fresh checkout, which lacks such files, can still reuse the
        // snapshot.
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

impl RecordedInputs {
    /// Adds an input, and decides what follows if it has changed while the setup ran. `scan` shows its final state, and
    /// `written` contains the real paths of the files that the setup has reported writing.
    fn add_tracked(
        &mut self,
        input: InputPath,
        mut tracked: TrackedInput,
        scan: &InputScan,
        written: &HashSet<PathBuf>,
        doubts: &mut SetupDoubts,
    ) {
        tracked.compare(scan);

        // The setup may have made the change itself. A program can update its own file after reading it, as Ansible
        // does with its fact cache, and a path that a command only mentions can be an output. A copy is not excused by
        // a reported write, because the guest may have received the old content.
        let is_rewritten = input.extent != InputExtent::Copy
            && input.path.canonicalize().is_ok_and(|real_path| written.contains(&real_path));
        let may_be_output = tracked.source == InputSource::Mentioned || is_rewritten;
        if may_be_output && let Some(file) = tracked.changed_file.take() {
            // Then the final content is recorded, and the snapshot is limited to this test run. That limit is not
            // needed for a directory in a project, as in `make -C app`: the project shows whether a source has changed.
            if !doubts.is_project_directory(&input.path) {
                doubts.note_concurrent_change(&file, EXCLUDE_HINT);
            }
            tracked.content = scan.content();
            tracked.stamp = scan.stamp();
        }

        // After any other change, the snapshot cannot be reused at all.
        if let Some(file) = tracked.changed_file {
            if tracked.source == InputSource::Declared {
                self.changed_declared = Some(file.clone());
            }
            self.manifest.unsettled = Some(file);
        }
        self.add_path(input, tracked.content, tracked.stamp, None);
    }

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

    /// Whether the file with this display name is within one of the inputs that were added so far.
    fn contains_file(&self, name: &str) -> bool {
        self.contents.iter().any(|content| content.files.contains_key(name))
    }

    /// Explains why the snapshot cannot be reused, if a file changed while the setup ran.
    pub(crate) fn unsettled(&self) -> Option<String> {
        let file = self.manifest.unsettled.as_ref()?;
        Some(format!(
            "{file} changed while it was running; if the setup writes that file, {EXCLUDE_HINT}"
        ))
    }
}

impl TrackedInput {
    /// Whether the path's state at the end of the setup shows that the setup has made it, and does not depend on it.
    fn is_only_an_output(&self, input: &InputPath, final_scan: &InputScan) -> bool {
        let exists = final_scan.changed_at().is_some();
        if exists {
            // A command mentioned the path while it did not exist, so the command was naming one of its outputs.
            self.source == InputSource::Mentioned && input.extent == InputExtent::Existence
        } else {
            // The path was written during the setup and is gone again, so it was a temporary file.
            self.changed_since_start && self.source != InputSource::Declared
        }
    }

    /// Sets `changed_file` if the scan shows other content than the first report did.
    fn compare(&mut self, scan: &InputScan) {
        let stamp = scan.stamp();
        if stamp.is_some() && stamp == self.stamp {
            return;
        }

        let current = scan.content();
        if current.digest == self.content.digest {
            self.stamp = stamp;
        } else {
            let file = first_difference(&self.content.files, &current.files);
            self.changed_file = Some(file.unwrap_or_else(|| "an input".to_owned()));
        }
    }
}
