//! The whole project as an input, for a setup that may have read files without fleetbox seeing it.
//!
//! `listing` finds the files. If their metadata is as before, that is all. Otherwise `index` reads the changed ones, and
//! uses `runs` to leave out what the tests wrote. `test_code` leaves out the tests themselves. `ignored` adds the files that git
//! ignores, if the setup opens them, and `searched` the new files that appear beside those.

mod ignored;
mod index;
mod listing;
mod runs;
mod searched;
mod test_code;

use std::collections::BTreeMap;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::SystemTime;

pub(in crate::api) use self::ignored::{IgnoredReads, IgnoredWatch};
use self::index::IndexUpdate;
pub(in crate::api) use self::index::SetupOutputs;
pub(in crate::api) use self::listing::repository_digest;
use self::listing::{FILES_MAX, ListedFile, TooManyFiles};
use self::runs::{ProjectRuns, RunMembership};
pub(in crate::api) use self::searched::SearchedDirectory;
pub use self::test_code::TestSources;
use super::exclusions::InputExclusions;
use super::scan::{InputContent, append_stamp, changed_at, is_stamp_reliable};
use super::{digest, display_name, display_name_from};
use crate::base::env;
use crate::base::mutex::unpoisoned;
use crate::engine::Engine;

/// Without a repository, the project reaches up to the outermost directory with one of these.
const BUILD_FILES: [&str; 7] = [
    "Cargo.toml",
    "CMakeLists.txt",
    "Makefile",
    "go.mod",
    "meson.build",
    "package.json",
    "pyproject.toml",
];

/// The root of the repository or build that contains the directory, which must be a real path.
pub(in crate::api) fn find_root(directory: &Path) -> Option<PathBuf> {
    let candidates = || directory.ancestors().take_while(|it| !is_shared_directory(it));
    let mut repository = None;
    for candidate in candidates().filter(|it| it.join(".git").exists()) {
        // A submodule's build may well read its superproject.
        if repository.is_none() || candidate.join(".gitmodules").exists() {
            repository = Some(candidate);
        }
    }
    if repository.is_some_and(|root| root == directory || !listing::is_ignored(directory)) {
        return repository.map(Path::to_owned);
    }
    // An ignored directory is not part of the repository around it.
    let below_repository = candidates().take_while(|it| Some(*it) != repository);
    let builds =
        below_repository.filter(|it| BUILD_FILES.iter().any(|file| it.join(file).exists()));
    builds.last().map(Path::to_owned)
}

/// The root of the project in which the tests run.
pub(in crate::api) fn current_root() -> std::io::Result<PathBuf> {
    let directory = std::env::current_dir()?;
    Ok(find_root(&directory).unwrap_or(directory))
}

/// Whether the directory is the home or temporary directory, or above one of them.
fn is_shared_directory(directory: &Path) -> bool {
    let shared = [std::env::home_dir(), Some(std::env::temp_dir()), Some("/".into())];
    shared.into_iter().flatten().flat_map(std::fs::canonicalize).any(|it| it.starts_with(directory))
}

fn project_id(root: &Path) -> String {
    format!("project-{}", digest(root.as_os_str().as_bytes()))
}

/// Notes that the current test run has been going on since `began`, and writes these reports.
pub fn note_test_run(began: SystemTime, reports: &[PathBuf]) -> crate::Result<()> {
    ProjectRuns::extend_current(&project_id(&current_root()?), began, reports);
    Ok(())
}

/// How one test sees projects. What is written there until the last clone is dropped counts as written during its run.
#[derive(Clone, Default)]
pub(crate) struct ProjectView {
    pub tests: TestSources,
    memberships: Arc<Mutex<BTreeMap<String, RunMembership>>>,
}

impl ProjectView {
    /// The error says why the project's files cannot be compared.
    pub(in crate::api) fn scan(&self, root: &Path) -> Result<ProjectScan, String> {
        if is_shared_directory(root) {
            return Err(format!("{} is not a project directory", display_name(root)));
        }
        let id = project_id(root);
        unpoisoned(&self.memberships)
            .entry(id.clone())
            .or_insert_with(|| RunMembership::begin(&id));

        let runs = ProjectRuns::load(&id);
        let own = [Engine::own_state_dir(), env::path(env::BUNDLE_DIR)].into_iter().flatten();
        let mut skipped: Vec<_> =
            own.chain(runs.reports()).flat_map(std::fs::canonicalize).collect();
        skipped.retain(|path| path.starts_with(root) && path != root);
        skipped.dedup();

        let listed_at = SystemTime::now();
        let files = listing::list(root, &skipped).map_err(|TooManyFiles| {
            format!(
                "{} has more than {FILES_MAX} files that git does not ignore",
                display_name(root)
            )
        })?;
        let tests = self.tests.clone();
        Ok(ProjectScan { root: root.to_owned(), tests, skipped, listed_at, files })
    }
}

/// The metadata of a project's files.
pub(in crate::api) struct ProjectScan {
    root: PathBuf,
    tests: TestSources,
    /// fleetbox's own directories, and the test runner's reports.
    skipped: Vec<PathBuf>,
    listed_at: SystemTime,
    files: Vec<ListedFile>,
}

impl ProjectScan {
    /// Like [`super::scan::InputScan::stamp`].
    pub(in crate::api) fn stamp(&self) -> Option<String> {
        let mut bytes = format!("{:?}", self.tests).into_bytes();
        for file in &self.files {
            if !is_stamp_reliable(&file.metadata, self.listed_at) {
                return None;
            }
            bytes.extend_from_slice(file.path.as_os_str().as_bytes());
            bytes.push(u8::from(file.is_tracked));
            append_stamp(&file.metadata, &mut bytes);
        }
        Some(digest(bytes))
    }

    /// The digests of the project's sources.
    pub(in crate::api) fn content(
        &self,
        exclusions: &InputExclusions,
        outputs: &SetupOutputs,
    ) -> InputContent {
        let id = project_id(&self.root);
        let mut runs = ProjectRuns::load(&id);
        runs.include_running();
        let update = IndexUpdate {
            root: &self.root,
            files: &self.files,
            listed_at: self.listed_at,
            runs: &runs,
            outputs,
        };

        let directory = std::env::current_dir().unwrap_or_default();
        let mut files = BTreeMap::new();
        for (file, entry) in self.files.iter().zip(update.run(&id)) {
            let has_tests =
                !entry.source_without_tests.is_empty() && self.tests.may_be_in(&file.path);
            let source = if has_tests { entry.source_without_tests } else { entry.source };
            let is_excluded = exclusions.has_patterns() && exclusions.excludes_path(&file.path);
            if !source.is_empty() && source != test_code::ONLY_TESTS && !is_excluded {
                files.insert(display_name_from(&directory, &file.path), source);
            }
        }
        InputContent::from_files(files)
    }

    /// Whether git does not track the file with this name, and a test run may have written it.
    pub(in crate::api) fn may_be_output(&self, name: &str) -> bool {
        let path = std::path::absolute(name).unwrap_or_default();
        let file = self.files.iter().find(|file| !file.is_tracked && file.path == path);
        let runs = ProjectRuns::load(&project_id(&self.root));
        file.is_some_and(|file| runs.were_active_at(changed_at(&file.metadata)))
    }

    /// The Rust files that have changed since that time.
    pub(in crate::api) fn rust_changed_since(
        &self,
        time: SystemTime,
    ) -> impl Iterator<Item = String> {
        let changed = self.files.iter().filter(move |file| changed_at(&file.metadata) > time);
        changed.filter(|file| test_code::is_rust(&file.path)).map(|file| display_name(&file.path))
    }
}
