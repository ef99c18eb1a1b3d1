//! Scans a whole project and computes the digests of its source files, for a setup that may read any of them.
//!
//! This takes two steps, because reading files is slow. [`ProjectView::scan`] only lists the files with their metadata,
//! which is enough for [`ProjectScan::stamp`] to show that nothing has changed. Otherwise [`ProjectScan::content`]
//! computes the digests, without the test code and without the files that test runs have written.
//!
//! git only lists the files. fleetbox compares them itself, because git can be told to assume that a file is unchanged.
//!
//! A *setup* prepares the VMs of a test. Its result is cached as a snapshot, and reused while its *inputs*, the host
//! files and variables that it depends on, are unchanged.

use std::collections::BTreeMap;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::SystemTime;

use super::index::{IndexUpdate, SetupOutputs};
use super::listing::{self, FILES_MAX, ListedFile, TooManyFiles};
use super::root::{is_shared_directory, project_id};
use super::runs::{ProjectRuns, RunMembership};
use super::test_code::{self, TestSources};
use crate::api::inputs::digests::{InputContent, digest};
use crate::api::inputs::display_names::{display_name, display_name_from};
use crate::api::inputs::exclusions::InputExclusions;
use crate::api::inputs::stamp::{append_stamp, changed_at, is_stamp_reliable};
use crate::base::env;
use crate::base::mutex::unpoisoned;
use crate::engine::Engine;

/// Scans projects on behalf of one test. A *project* is every file in a repository that git does not ignore.
///
/// From its first scan of a project until the last clone of this is dropped, the test counts as running there. A file
/// that is created in that time may be an output of the test rather than a source.
#[derive(Clone, Default)]
pub(crate) struct ProjectView {
    /// Which of the project's code consists of tests, and is left out.
    pub tests: TestSources,
    /// By project ID.
    memberships: Arc<Mutex<BTreeMap<String, RunMembership>>>,
}

impl ProjectView {
    /// Lists a project's files. The error says why they cannot be compared.
    pub(in crate::api) fn scan(&self, root: &Path) -> Result<ProjectScan, String> {
        if is_shared_directory(root) {
            return Err(format!("{} is not a project directory", display_name(root)));
        }
        let id = project_id(root);
        unpoisoned(&self.memberships)
            .entry(id.clone())
            .or_insert_with(|| RunMembership::begin(&id));

        let skipped = skipped_paths(root, &ProjectRuns::load(&id));
        let listed_at = SystemTime::now();
        let files = listing::list(root, &skipped).map_err(|TooManyFiles| {
            let root = display_name(root);
            format!("{root} has more than {FILES_MAX} files that git does not ignore")
        })?;
        let tests = self.tests.clone();
        Ok(ProjectScan { root: root.to_owned(), tests, skipped, listed_at, files })
    }
}

/// The paths inside the project that fleetbox or the test runner write to: the state directory, the failure bundles and
/// the test reports.
fn skipped_paths(root: &Path, runs: &ProjectRuns) -> Vec<PathBuf> {
    let own_directories = [Engine::own_state_dir(), env::path(env::BUNDLE_DIR)];
    let paths = own_directories.into_iter().flatten().chain(runs.reports());
    let mut skipped: Vec<_> = paths.flat_map(std::fs::canonicalize).collect();
    skipped.retain(|path| path.starts_with(root) && path != root);
    skipped.dedup();
    skipped
}

/// A project's files with their metadata.
pub(in crate::api) struct ProjectScan {
    pub(super) root: PathBuf,
    pub(super) tests: TestSources,
    /// fleetbox's own directories, and the test runner's reports.
    pub(super) skipped: Vec<PathBuf>,
    listed_at: SystemTime,
    pub(super) files: Vec<ListedFile>,
}

impl ProjectScan {
    /// A digest of the metadata, which changes whenever a file is written. No file is read for it.
    ///
    /// Returns `None` if a file has changed so recently that another write might not update its timestamps.
    pub(in crate::api) fn stamp(&self) -> Option<String> {
        // The result of `content` also depends on the kind of tests, and on whether git tracks each file.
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

    /// The digests of the project's sources. `outputs` are the files that the running setup is known to have written.
    pub(in crate::api) fn content(
        &self,
        exclusions: &InputExclusions,
        outputs: &SetupOutputs,
    ) -> InputContent {
        let id = project_id(&self.root);
        let mut runs = ProjectRuns::load(&id);
        runs.include_running();
        // The project's *index* caches each file's digest between test runs, and tells sources from the tests' outputs.
        let update = IndexUpdate {
            root: &self.root,
            files: &self.files,
            listed_at: self.listed_at,
            runs: &runs,
            outputs,
        };

        let working_directory = std::env::current_dir().unwrap_or_default();
        let mut files = BTreeMap::new();
        for (file, entry) in self.files.iter().zip(update.run(&id)) {
            // The index has a digest with the tests and one without them. The second only applies if they are the kind
            // of tests that use this setup.
            let has_tests =
                !entry.source_without_tests.is_empty() && self.tests.may_be_in(&file.path);
            let source_digest = if has_tests { entry.source_without_tests } else { entry.source };

            // The index has no source digest for a file whose only content came from a test or setup.
            let is_output = source_digest.is_empty();
            let is_test_module = source_digest == test_code::ONLY_TESTS;
            let is_excluded = exclusions.has_patterns() && exclusions.excludes_path(&file.path);
            if is_output || is_test_module || is_excluded {
                continue;
            }
            files.insert(display_name_from(&working_directory, &file.path), source_digest);
        }
        InputContent::from_files(files)
    }

    /// Whether the file with this display name is untracked, and was last changed during a test run. This only decides
    /// whether a message suggests ignoring the file.
    pub(in crate::api) fn may_be_output(&self, name: &str) -> bool {
        let path = std::path::absolute(name).unwrap_or_default();
        let untracked = self.files.iter().find(|file| !file.is_tracked && file.path == path);
        let runs = ProjectRuns::load(&project_id(&self.root));
        untracked.is_some_and(|file| runs.were_active_at(changed_at(&file.metadata)))
    }

    /// The display names of the Rust files that have changed since `time`.
    pub(in crate::api) fn rust_changed_since(
        &self,
        time: SystemTime,
    ) -> impl Iterator<Item = String> {
        let changed = self.files.iter().filter(move |file| changed_at(&file.metadata) > time);
        changed.filter(|file| test_code::is_rust(&file.path)).map(|file| display_name(&file.path))
    }
}
