//! Keeps the setup cache correct when fleetbox cannot see everything that a setup reads. A *setup* prepares the VMs of
//! a test. Its result is cached as a snapshot, with a *manifest* that lists the files and variables it depends on.
//!
//! A *doubt* is a reason to think that the recorded inputs are incomplete. It never fails a test, but makes the setup
//! run again more often. There are two kinds:
//!
//! - *Unseen* reads: the setup runs a program that does not report what it reads, such as `make`. The setup then
//!   depends on the whole environment, and on its whole *project*: every file in the repository that git does not
//!   ignore.
//! - An *unknowable* dependency: something that cannot be compared at all, such as a value that a closure captures, or
//!   a project that is too large to scan. Only the current test run may then use the snapshot.
//!
//! [`DoubtRecorder`] collects the doubts while the setup runs. Before such a program starts, it hashes the project. At
//! the end, this *baseline* shows whether a source file changed during the setup. The result, [`SetupDoubts`], is
//! stored in the setup's manifest and checked before each reuse of the snapshot.
//!
//! Tracing system calls would not remove the need for this. ptrace and seccomp disable `sudo` in a setup, and would
//! still miss build daemons and the sources that `make` does not open.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use super::digests::{InputContent, first_difference};
use super::display_names::display_name;
use super::memo::InputMemo;
use super::project::{
    self, IgnoredReads, IgnoredWatch, SearchedDirectory, SetupOutputs, TestSources,
};
use super::rules::InputRules;
use super::scan::{deserialize_path, serialize_path};
use super::stamp::changed_at;
use crate::base::env;
use crate::sys::process;

pub(in crate::api) const PROJECTS_MAX: usize = 16;
const IGNORED_FILES_MAX: usize = 10_000;
const IGNORE_HINT: &str = "add it to .gitignore or `setup_exclude` (--setup-exclude)";
/// A margin after cargo's start time, which the kernel only reports to a clock tick. cargo reads no source this soon.
const CARGO_STARTUP: Duration = Duration::from_millis(30);

/// The part of a manifest that covers the reads that fleetbox could not see.
#[derive(Default, Serialize, Deserialize)]
pub(in crate::api) struct SetupDoubts {
    /// The user had declared the inputs complete, so doubts were not recorded.
    pub were_ignored: bool,
    /// Why the setup may have read any file, so that the `projects` count.
    pub unseen: Option<String>,
    /// The tests' own project, and any other project whose directories the setup has used.
    pub projects: Vec<ManifestProject>,
    /// The digest of the whole environment, if the setup may have read any variable.
    pub environment: Option<String>,
    /// The digest of the commit, branch and index in the working directory, if the setup's shell code runs git. Other
    /// programs' reads of git's history are recorded in `projects`.
    pub repository: Option<String>,
    /// Why only the test run that made the snapshot may use it. The text completes "the setup runs again because ...".
    pub single_run: Option<String>,
    /// Whether the setup might have failed if it had run in strict mode.
    pub may_fail_if_strict: bool,
}

/// A project that a setup depends on as a whole.
#[derive(Serialize, Deserialize)]
pub(in crate::api) struct ManifestProject {
    #[serde(serialize_with = "serialize_path", deserialize_with = "deserialize_path")]
    pub root: PathBuf,
    pub file_count: usize,
    /// The digest of all its source files.
    digest: String,
    /// The digest of its commit, branch and index, if the setup has opened files of git's history.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub repository: Option<String>,
    /// The directories in which a new git-ignored file counts as a change.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    searched: Vec<SearchedDirectory>,
}

impl SetupDoubts {
    /// Compares the environment, the state of git and the projects with what was recorded. Describes the first change,
    /// in a text that completes "the setup runs again because ...".
    pub(in crate::api) fn find_change(
        &self,
        rules: &InputRules,
        memo: &mut InputMemo,
    ) -> Option<String> {
        if let Some(recorded_digest) = &self.environment {
            let current = rules.environment.content(&rules.exclusions);
            if current.digest != *recorded_digest {
                let variable = memo.changed_file(recorded_digest, &current);
                let name = variable.as_deref().unwrap_or("the environment");
                return Some(format!("{name} changed"));
            }
        }

        if self.has_repository_changed() {
            return Some("the commit, branch or index changed".to_owned());
        }

        self.projects.iter().find_map(|project| {
            project.find_change(rules, memo).or_else(|| project.new_ignored_file(rules))
        })
    }

    /// Whether the commit, branch or index differs in any repository whose state the setup depends on.
    fn has_repository_changed(&self) -> bool {
        let differs = |recorded: &Option<String>, directory: &Path| {
            recorded.as_ref().is_some_and(|digest| *digest != project::repository_digest(directory))
        };
        differs(&self.repository, Path::new("."))
            || self.projects.iter().any(|project| differs(&project.repository, &project.root))
    }

    /// Whether the path is a directory in one of the projects.
    pub(super) fn is_project_directory(&self, path: &Path) -> bool {
        let Ok(real_path) = path.canonicalize() else { return false };
        real_path.is_dir()
            && self.projects.iter().any(|project| real_path.starts_with(&project.root))
    }

    /// Limits the snapshot to the current test run, because a file changed while the setup ran. The snapshot may
    /// contain either version of that file.
    pub(super) fn note_concurrent_change(&mut self, file: &str, hint: &str) {
        let reason =
            format!("{file} changed while it last ran; if the setup writes that file, {hint}");
        self.single_run.get_or_insert(reason);
    }
}

impl ManifestProject {
    /// Describes a source file that has changed since the setup ran, or says why the project cannot be compared.
    fn find_change(&self, rules: &InputRules, memo: &mut InputMemo) -> Option<String> {
        let scan = match rules.projects.scan(&self.root) {
            Ok(scan) => scan,
            Err(reason) => return Some(reason),
        };

        // The stamp is a digest of the metadata, and `memo` remembers the last one that matched. Comparing it first
        // usually saves computing the digests of the files.
        let stamp = scan.stamp();
        if memo.is_unchanged(stamp.as_deref(), &self.digest) {
            return None;
        }
        let current = scan.content(&rules.exclusions, &SetupOutputs::default());
        if current.digest == self.digest {
            memo.remember_stamp(stamp, &self.digest);
            return None;
        }

        Some(match memo.changed_file(&self.digest, &current) {
            Some(file) if scan.may_be_output(&file) => {
                format!("{file} changed; if the tests write that file, {IGNORE_HINT}")
            }
            Some(file) => format!("{file} changed"),
            None => format!("a file in {} changed", self.root.display()),
        })
    }

    /// Describes a new file that the setup would find now, for example with the wildcard `dist/*.deb`.
    fn new_ignored_file(&self, rules: &InputRules) -> Option<String> {
        let file =
            self.searched.iter().find_map(|directory| directory.new_file(&rules.exclusions))?;
        Some(format!("{} is new", display_name(&file)))
    }
}

/// Collects the doubts about one run of a setup.
#[derive(Default)]
pub(super) struct DoubtRecorder {
    /// The first reason why the setup may have read any file or variable.
    pub unseen: Option<String>,
    /// The first reason why it depends on something that cannot be compared.
    pub unknowable: Option<String>,
    /// Whether it may have read any variable, even if all its file reads were reported.
    pub reads_environment: bool,
    /// The digest of the commit, branch and index, taken before the setup first ran git.
    pub repository: Option<String>,
    pub may_fail_if_strict: bool,
    pub outputs: SetupOutputs,
    /// The baselines by project root. An error says why that project cannot be compared. It only matters if the setup
    /// turns out to have unseen reads.
    baselines: BTreeMap<PathBuf, Result<ProjectBaseline, String>>,
}

/// A project as it was before a program with unseen reads started.
struct ProjectBaseline {
    content: InputContent,
    /// Observes which git-ignored files are opened from then on.
    ignored: IgnoredWatch,
}

/// The result of [`DoubtRecorder::finish`].
#[derive(Default)]
pub(super) struct RecordedDoubts {
    /// What goes into the manifest.
    pub stored: SetupDoubts,
    /// The digests of each variable in the environment and of each file in the projects, where these count.
    pub contents: Vec<InputContent>,
    /// The git-ignored files that the setup has read.
    pub ignored: Vec<PathBuf>,
    /// The git-ignored files that changed after the setup had read them.
    pub changed_ignored: Vec<PathBuf>,
    /// Tells the user why the setup will run more often than they may expect. It completes "the setup NAME ...".
    pub notice: Option<String>,
}

impl DoubtRecorder {
    /// Takes the baselines of the tests' own project and of the project around `directory`, unless they exist already.
    /// This must happen before a program can read those projects.
    pub(super) fn take_baselines(
        &mut self,
        directory: &Path,
        rules: &InputRules,
    ) -> crate::Result<()> {
        if rules.are_inputs_complete {
            return Ok(());
        }
        if self.baselines.is_empty() {
            self.take_baseline(project::current_root()?, rules);
        }

        // A command such as `make -C ../library` reads another project too.
        if let Ok(real_path) = directory.canonicalize()
            && !self.has_baseline_for(&real_path)
            && !rules.exclusions.excludes_path(directory)
            && let Some(root) = project::find_root(&real_path)
        {
            self.take_baseline(root, rules);
        }
        Ok(())
    }

    fn take_baseline(&mut self, root: PathBuf, rules: &InputRules) {
        let scan = if self.baselines.len() < PROJECTS_MAX {
            rules.projects.scan(&root)
        } else {
            Err(format!("it uses more than {PROJECTS_MAX} projects"))
        };
        let baseline = scan.map(|scan| ProjectBaseline {
            content: scan.content(&rules.exclusions, &SetupOutputs::default()),
            ignored: IgnoredWatch::start(&scan, &rules.exclusions),
        });
        self.baselines.insert(root, baseline);
    }

    fn has_baseline_for(&self, real_path: &Path) -> bool {
        self.baselines.keys().any(|root| real_path.starts_with(root))
    }

    /// Turns the doubts into additional inputs or, where that is not possible, into a limit to the current test run.
    pub(super) fn finish(self, rules: &InputRules) -> RecordedDoubts {
        // A program with unseen reads may be Ansible, which fleetbox configures differently in strict mode (where
        // warnings are errors). If this run was strict, the setup has passed that way, and no such doubt remains.
        let depends_on_strict_mode = self.may_fail_if_strict || self.unseen.is_some();
        let stored = SetupDoubts {
            were_ignored: rules.are_inputs_complete,
            may_fail_if_strict: depends_on_strict_mode && !rules.is_strict,
            ..SetupDoubts::default()
        };
        let mut recorded = RecordedDoubts { stored, ..RecordedDoubts::default() };
        if rules.are_inputs_complete {
            return recorded;
        }

        if self.reads_environment || self.unseen.is_some() {
            let content = rules.environment.content(&rules.exclusions);
            recorded.stored.environment = Some(content.digest.clone());
            recorded.contents.push(content);
        }
        recorded.stored.repository = self.repository;

        let mut unknowable = self.unknowable;
        if let Some(unseen) = self.unseen {
            recorded.notice =
                Some(format!("depends on the whole project and environment, since {unseen}"));
            for (root, baseline) in self.baselines {
                // A project that is gone was one of the setup's temporary directories.
                if !root.exists() {
                    continue;
                }
                let result = baseline.and_then(|baseline| {
                    recorded.add_project(root, baseline, &self.outputs, rules)
                });
                // If a project cannot be compared, nothing can show that the unseen reads would give the same result.
                if let Err(reason) = result {
                    unknowable.get_or_insert(format!("{unseen}, and {reason}"));
                }
            }
            recorded.stored.unseen = Some(unseen);
        }

        if let Some(reason) = unknowable {
            // This limit is the stricter one, so its notice replaces the one about the whole project.
            recorded.notice = Some(format!("runs once in each test run, since {reason}"));
            recorded.stored.single_run = Some(reason);
        }
        recorded
    }
}

impl RecordedDoubts {
    /// Adds a project as it is at the end of the setup. The error says why it cannot be compared.
    fn add_project(
        &mut self,
        root: PathBuf,
        baseline: ProjectBaseline,
        outputs: &SetupOutputs,
        rules: &InputRules,
    ) -> Result<(), String> {
        let scan = rules.projects.scan(&root)?;

        // Git-ignored files and git's history only count as far as the setup has opened them.
        let mut reads =
            baseline.ignored.finish(&scan, &rules.exclusions).map_err(|e| e.to_string())?;
        let searched = std::mem::take(&mut reads.searched);
        let listed_count: usize = searched.iter().map(SearchedDirectory::name_count).sum();
        if listed_count > IGNORED_FILES_MAX {
            return Err(format!("it lists more than {IGNORED_FILES_MAX} files that git ignores"));
        }
        let repository = reads.reads_history.then(|| project::repository_digest(&root));
        self.add_ignored(reads)?;

        // All source files count. If one differs from the baseline, the setup may have read either version.
        let current = scan.content(&rules.exclusions, outputs);
        if let Some(file) = first_difference(&baseline.content.files, &current.files) {
            self.stored.note_concurrent_change(&file, IGNORE_HINT);
        }

        // A Rust setup is compiled into this executable. If a source was edited after the build started, the setup may
        // have run the old code, while the digest above describes the new code.
        if matches!(rules.projects.tests, TestSources::Rust)
            && let Some(build_start) = build_start_time()
        {
            let mut edited = scan.rust_changed_since(build_start);
            // `current` lacks the excluded files and the tests' outputs, whose changes do not matter.
            if let Some(file) = edited.find(|file| current.files.contains_key(file)) {
                let reason = format!("{file} changed after its code was compiled");
                self.stored.single_run.get_or_insert(reason);
            }
        }

        self.stored.projects.push(ManifestProject {
            root,
            file_count: current.files.len(),
            digest: current.digest.clone(),
            repository,
            searched,
        });
        self.contents.push(current);
        Ok(())
    }

    /// Adds the git-ignored files that the setup has opened in one project.
    fn add_ignored(&mut self, reads: IgnoredReads) -> Result<(), String> {
        if self.ignored.len() + reads.paths.len() > IGNORED_FILES_MAX {
            return Err(format!("it opens more than {IGNORED_FILES_MAX} files that git ignores"));
        }
        self.ignored.extend(reads.paths);
        self.changed_ignored.extend(reads.changed);

        if reads.reads_history && reads.has_head_moved {
            self.stored.single_run.get_or_insert("the commit changed while it last ran".to_owned());
        }
        if let Some(notice) = &mut self.notice
            && let Some(reason) = &reads.incomplete_reason
        {
            let advice = "; declare any file that it reads and git ignores (";
            notice.extend([advice, reason.as_str(), ")"]);
        }
        Ok(())
    }
}

/// Estimates when the build of this executable started. It may contain an older version of any source file that has
/// changed since then.
fn build_start_time() -> Option<SystemTime> {
    let executable = std::env::current_exe().ok()?;
    let linked_at = changed_at(&executable.metadata().ok()?);

    // cargo and nextest bring the executable up to date when they start. So if one of them is the parent process, its
    // start time counts. Otherwise only the time of linking is known.
    if env::os(env::CARGO_PACKAGE).is_some()
        && let Some(cargo_start) = process::parent_start_time()
    {
        return Some(cargo_start + CARGO_STARTUP);
    }
    Some(linked_at)
}
