//! Scans a project, and computes the digests of its source files.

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
use crate::api::inputs::digests::digest;
use crate::api::inputs::display_names::{display_name, display_name_from};
use crate::api::inputs::exclusions::InputExclusions;
use crate::api::inputs::scan::{InputContent, append_stamp, changed_at, is_stamp_reliable};
use crate::base::env;
use crate::base::mutex::unpoisoned;
use crate::engine::Engine;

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
    pub(super) root: PathBuf,
    pub(super) tests: TestSources,
    /// fleetbox's own directories, and the test runner's reports.
    pub(super) skipped: Vec<PathBuf>,
    listed_at: SystemTime,
    pub(super) files: Vec<ListedFile>,
}

impl ProjectScan {
    /// Like [`crate::api::inputs::scan::InputScan::stamp`].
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
