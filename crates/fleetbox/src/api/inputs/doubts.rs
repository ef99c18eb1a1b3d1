//! What a setup depends on because fleetbox could not see all that it read.
//!
//! A doubt never fails a test. It adds the project and the environment to the inputs, or, if those cannot settle it, limits
//! the snapshot to the current test run.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use super::display_names::display_name;
use super::memo::InputMemo;
use super::project::{
    self, IgnoredReads, IgnoredWatch, SearchedDirectory, SetupOutputs, TestSources,
};
use super::rules::InputRules;
use super::scan::{InputContent, changed_at, deserialize_path, first_difference, serialize_path};
use crate::base::env;
use crate::sys::process;

pub(in crate::api) const PROJECTS_MAX: usize = 16;
const IGNORED_FILES_MAX: usize = 10_000;
const IGNORE_HINT: &str = "add it to .gitignore or `setup_exclude` (--setup-exclude)";
/// cargo reads no source this soon, and the start of a process is only known to a clock tick.
const CARGO_STARTUP: Duration = Duration::from_millis(30);

/// The part of a manifest that is about unseen reads.
#[derive(Default, Serialize, Deserialize)]
pub(in crate::api) struct SetupDoubts {
    /// The user had declared the inputs complete, so doubts were ignored.
    pub were_ignored: bool,
    /// Why the projects count.
    pub unseen: Option<String>,
    pub projects: Vec<ManifestProject>,
    /// The digest of the whole environment, if that counts.
    pub environment: Option<String>,
    /// The digest of the repository's state, if the setup's shell code runs git.
    pub repository: Option<String>,
    /// Why only the test run that made the snapshot may use it. The text reads on after "because".
    pub single_run: Option<String>,
    /// Whether the setup might have failed in strict mode.
    pub may_fail_if_strict: bool,
}

#[derive(Serialize, Deserialize)]
pub(in crate::api) struct ManifestProject {
    #[serde(serialize_with = "serialize_path", deserialize_with = "deserialize_path")]
    pub root: PathBuf,
    pub file_count: usize,
    digest: String,
    /// The digest of its repository's state, if the setup has opened the history.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub repository: Option<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    searched: Vec<SearchedDirectory>,
}

impl SetupDoubts {
    /// Says what has changed in the environment or a project. The text reads on after "because".
    pub(in crate::api) fn find_change(
        &self,
        rules: &InputRules,
        memo: &mut InputMemo,
    ) -> Option<String> {
        if let Some(recorded) = &self.environment {
            let now = rules.environment.content(&rules.exclusions);
            if now.digest != *recorded {
                let variable = memo.changed_file(recorded, &now);
                return Some(format!(
                    "{} changed",
                    variable.as_deref().unwrap_or("the environment")
                ));
            }
        }
        let has_moved = |recorded: &Option<String>, directory: &Path| {
            recorded.as_ref().is_some_and(|it| *it != project::repository_digest(directory))
        };
        if has_moved(&self.repository, Path::new("."))
            || self.projects.iter().any(|it| has_moved(&it.repository, &it.root))
        {
            return Some("the commit, branch or index changed".to_owned());
        }
        self.projects.iter().find_map(|project| {
            project.find_change(rules, memo).or_else(|| project.new_ignored_file(rules))
        })
    }

    /// Whether the path is a directory in one of the projects.
    pub(super) fn is_project_directory(&self, path: &Path) -> bool {
        let Ok(real) = path.canonicalize() else { return false };
        real.is_dir() && self.projects.iter().any(|project| real.starts_with(&project.root))
    }

    /// Nobody knows which content of this file the snapshot has.
    pub(super) fn note_concurrent_change(&mut self, file: &str, hint: &str) {
        let why =
            format!("{file} changed while it last ran; if the setup writes that file, {hint}");
        self.single_run.get_or_insert(why);
    }
}

impl ManifestProject {
    fn new_ignored_file(&self, rules: &InputRules) -> Option<String> {
        let file = self.searched.iter().find_map(|it| it.new_file(&rules.exclusions))?;
        Some(format!("{} is new", display_name(&file)))
    }

    fn find_change(&self, rules: &InputRules, memo: &mut InputMemo) -> Option<String> {
        let scan = match rules.projects.scan(&self.root) {
            Ok(scan) => scan,
            Err(why) => return Some(why),
        };
        let stamp = scan.stamp();
        if memo.is_unchanged(stamp.as_deref(), &self.digest) {
            return None;
        }
        let now = scan.content(&rules.exclusions, &SetupOutputs::default());
        if now.digest == self.digest {
            memo.remember_stamp(stamp, &self.digest);
            return None;
        }
        Some(match memo.changed_file(&self.digest, &now) {
            Some(file) if scan.may_be_output(&file) => {
                format!("{file} changed; if the tests write that file, {IGNORE_HINT}")
            }
            Some(file) => format!("{file} changed"),
            None => format!("a file in {} changed", self.root.display()),
        })
    }
}

/// Collects the doubts about one run of a setup.
#[derive(Default)]
pub(super) struct DoubtRecorder {
    /// Why the setup may have read any file.
    pub unseen: Option<String>,
    /// Why it depends on something that no file shows.
    pub unknowable: Option<String>,
    pub reads_environment: bool,
    pub repository: Option<String>,
    pub may_fail_if_strict: bool,
    pub outputs: SetupOutputs,
    /// The error says why a project cannot be compared.
    baselines: BTreeMap<PathBuf, Result<ProjectBaseline, String>>,
}

/// A project as it was before an unknown program could read it.
struct ProjectBaseline {
    content: InputContent,
    ignored: IgnoredWatch,
}

/// The result of [`DoubtRecorder::finish`].
#[derive(Default)]
pub(super) struct RecordedDoubts {
    pub stored: SetupDoubts,
    pub contents: Vec<InputContent>,
    /// What the setup has opened, although git ignores it.
    pub ignored: Vec<PathBuf>,
    /// The ignored files that changed after the setup had read them.
    pub changed_ignored: Vec<PathBuf>,
    /// Tells the user what the doubt costs. The text reads on after the setup's name.
    pub notice: Option<String>,
}

impl DoubtRecorder {
    /// Looks at the tests' own project, and at the one around `directory`, before a program may read them.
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
        if let Ok(real) = directory.canonicalize()
            && !self.contains(&real)
            && !rules.exclusions.excludes_path(directory)
            && let Some(root) = project::find_root(&real)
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

    /// Whether the real path is in a project that has a baseline.
    fn contains(&self, path: &Path) -> bool {
        self.baselines.keys().any(|root| path.starts_with(root))
    }

    pub(super) fn finish(self, rules: &InputRules) -> RecordedDoubts {
        let stored = SetupDoubts {
            were_ignored: rules.are_inputs_complete,
            // An unknown program may be Ansible, which strict mode configures differently.
            may_fail_if_strict: !rules.is_strict
                && (self.may_fail_if_strict || self.unseen.is_some()),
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
            // A project that is gone was one of the setup's temporary directories.
            for (root, baseline) in self.baselines.into_iter().filter(|(root, _)| root.exists()) {
                let added =
                    baseline.and_then(|it| recorded.add_project(root, it, &self.outputs, rules));
                if let Err(why) = added {
                    unknowable.get_or_insert(format!("{unseen}, and {why}"));
                }
            }
            recorded.stored.unseen = Some(unseen);
        }
        if let Some(why) = unknowable {
            recorded.notice = Some(format!("runs once in each test run, since {why}"));
            recorded.stored.single_run = Some(why);
        }
        recorded
    }
}

impl RecordedDoubts {
    fn add_project(
        &mut self,
        root: PathBuf,
        baseline: ProjectBaseline,
        outputs: &SetupOutputs,
        rules: &InputRules,
    ) -> Result<(), String> {
        let scan = rules.projects.scan(&root)?;
        let mut reads =
            baseline.ignored.finish(&scan, &rules.exclusions).map_err(|e| e.to_string())?;
        let searched = std::mem::take(&mut reads.searched);
        if searched.iter().map(SearchedDirectory::name_count).sum::<usize>() > IGNORED_FILES_MAX {
            return Err(format!("it lists more than {IGNORED_FILES_MAX} files that git ignores"));
        }
        let repository = reads.reads_history.then(|| project::repository_digest(&root));
        self.add_ignored(reads)?;
        let now = scan.content(&rules.exclusions, outputs);
        if let Some(file) = first_difference(&baseline.content.files, &now.files) {
            self.stored.note_concurrent_change(&file, IGNORE_HINT);
        }
        if matches!(rules.projects.tests, TestSources::Rust)
            && let Some(built) = build_start_time()
            && let Some(file) = scan.rust_changed_since(built).find(|it| now.files.contains_key(it))
        {
            self.stored
                .single_run
                .get_or_insert(format!("{file} changed after its code was compiled"));
        }
        let file_count = now.files.len();
        let digest = now.digest.clone();
        let project = ManifestProject { root, file_count, digest, repository, searched };
        self.stored.projects.push(project);
        self.contents.push(now);
        Ok(())
    }

    fn add_ignored(&mut self, reads: IgnoredReads) -> Result<(), String> {
        if self.ignored.len() + reads.paths.len() > IGNORED_FILES_MAX {
            return Err(format!("it opens more than {IGNORED_FILES_MAX} files that git ignores"));
        }
        self.ignored.extend(reads.paths);
        self.changed_ignored.extend(reads.changed);
        if reads.reads_history && reads.has_head_moved {
            self.stored.single_run.get_or_insert("the commit changed while it last ran".to_owned());
        }
        if let Some((notice, incomplete_reason)) = self.notice.as_mut().zip(reads.incomplete_reason)
        {
            notice.extend([
                "; declare any file that it reads and git ignores (",
                &incomplete_reason,
                ")",
            ]);
        }
        Ok(())
    }
}

/// This executable may contain an older version of any source that has changed since then.
fn build_start_time() -> Option<SystemTime> {
    let linked = changed_at(&std::env::current_exe().ok()?.metadata().ok()?);
    // cargo and nextest bring the executable up to date when they start.
    let cargo_began = env::os(env::CARGO_PACKAGE).and_then(|_| process::parent_began());
    Some(cargo_began.map_or(linked, |began| began + CARGO_STARTUP))
}
