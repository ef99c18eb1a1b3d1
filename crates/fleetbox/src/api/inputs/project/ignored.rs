//! Observes which of a project's ignored files a setup opens, and whether it reads the repository's history.
//!
//! The other files count whether they are opened or not, because a build tool only looks at the times of a source that it
//! has already compiled. The watch cannot tell the setup from other processes. Their reads add inputs, which only costs a
//! rerun. Their writes look like the setup's own, unless the file was read before and not read again.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use super::listing::{git_directory, is_never_a_source};
use super::searched::SearchedDirectory;
use super::test_code::TestSources;
use super::view::ProjectScan;
use crate::api::inputs::exclusions::InputExclusions;
use crate::api::inputs::scan::changed_at;
use crate::sys::opened::{FileUse, OpenedFiles};
use crate::sys::system::opens::OpenWatch;

/// Before Linux 5.11, a user has only 8,192 watches.
const DIRECTORIES_MAX: usize = 4_000;
const ENTRIES_MAX: usize = 200_000;

pub(in crate::api) struct IgnoredWatch {
    watch: std::io::Result<OpenWatch>,
    began: SystemTime,
    git_directory: Option<PathBuf>,
    is_partial: bool,
}

#[derive(Default)]
pub(in crate::api) struct IgnoredReads {
    /// The files that the setup has read, without its own outputs.
    pub paths: BTreeSet<PathBuf>,
    /// The files that changed after they were read, so the snapshot may have their old content.
    pub changed: Vec<PathBuf>,
    /// The directories in which the setup has looked for those files.
    pub searched: Vec<SearchedDirectory>,
    pub reads_history: bool,
    /// Whether a commit or checkout happened meanwhile.
    pub has_head_moved: bool,
    /// Why some reads may be missing.
    pub incomplete_reason: Option<String>,
}

impl IgnoredWatch {
    pub(in crate::api) fn start(project: &ProjectScan, exclusions: &InputExclusions) -> Self {
        let git_directory = git_directory(&project.root);
        let mut directories = vec![project.root.clone()];
        directories.extend(git_directory.iter().flat_map(|it| history_directories(it)));
        // The Rust tests that run beside a setup keep opening files in cargo's target directory.
        let is_rust = matches!(project.tests, TestSources::Rust);
        let test_executable = std::env::current_exe().ok().filter(|_| is_rust).unwrap_or_default();
        let is_partial = !add_subdirectories(&mut directories, |path| {
            !test_executable.starts_with(path) && project.is_worth_watching(path, exclusions)
        });
        directories.extend(git_directory.clone());
        let watch = OpenWatch::start(directories);
        Self { watch, began: SystemTime::now(), git_directory, is_partial }
    }

    /// Fails if the setup has opened more files than could be noted.
    pub(in crate::api) fn finish(
        self,
        project: &ProjectScan,
        exclusions: &InputExclusions,
    ) -> std::io::Result<IgnoredReads> {
        let mut reads = IgnoredReads::default();
        let opened = match self.watch {
            Ok(watch) => watch.finish()?,
            Err(e) => return Ok(IgnoredReads { incomplete_reason: Some(e.to_string()), ..reads }),
        };
        reads.incomplete_reason =
            self.is_partial.then(|| "the project is too large to watch".to_owned());
        if let Some(git) = &self.git_directory {
            reads.note_history(git, &opened);
        }

        let sources: HashSet<_> = project.files.iter().map(|it| it.path.as_path()).collect();
        let during_setup = self.began..=SystemTime::now();
        for (path, file_use) in &opened {
            let is_in_git = self.git_directory.as_ref().is_some_and(|git| path.starts_with(git));
            if is_in_git || sources.contains(&**path) || !project.may_be_input(path, exclusions) {
                continue;
            }
            let Some(file) = path.metadata().ok().filter(std::fs::Metadata::is_file) else {
                continue;
            };
            // The change time would not do here, because a setup may well use `chmod` or `ln` on an input.
            let is_unwritten = file.modified().is_ok_and(|at| !during_setup.contains(&at));
            if *file_use == FileUse::ReadThenWritten && changed_at(&file) >= self.began {
                reads.changed.extend((!is_build_record(path)).then(|| path.clone()));
            } else if *file_use == FileUse::Read || is_unwritten {
                reads.paths.insert(path.clone());
            }
        }
        reads.note_searches(&opened, project, exclusions);
        Ok(reads)
    }
}

impl IgnoredReads {
    fn note_history(&mut self, git_directory: &Path, opened: &OpenedFiles) {
        let history = history_directories(git_directory);
        let branches = git_directory.join("refs/heads");
        for path in opened.keys().filter(|path| path.starts_with(git_directory)) {
            let is_history = history.iter().any(|it| path.starts_with(it));
            self.reads_history |= is_history && path.is_file() || path.ends_with("packed-refs");
            let is_lock = path.extension().is_some_and(|it| it == "lock");
            self.has_head_moved |=
                path.ends_with("HEAD.lock") || is_lock && path.starts_with(&branches);
        }
    }

    fn note_searches(
        &mut self,
        opened: &OpenedFiles,
        project: &ProjectScan,
        exclusions: &InputExclusions,
    ) {
        // A hidden file such as `.gitkeep` only keeps a directory of build products in git.
        let is_hidden =
            |path: &Path| path.file_name().unwrap_or_default().as_bytes().starts_with(b".");
        let visible_sources = project.files.iter().filter(|it| !is_hidden(&it.path));
        let mut with_sources: HashSet<_> =
            visible_sources.flat_map(|it| it.path.ancestors()).collect();
        with_sources.insert(&project.root);

        let mut read_beside_sources: BTreeMap<&Path, Vec<&Path>> = BTreeMap::new();
        // `dist/*/*.deb` also searches the directories in which it finds nothing, so all of `dist` counts.
        let mut ignored_trees = HashSet::new();
        for path in &self.paths {
            let parents = path.ancestors().skip(1);
            if let Some(top) = parents.take_while(|it| !with_sources.contains(it)).last() {
                ignored_trees.insert(top);
            } else if let Some(directory) = path.parent() {
                read_beside_sources.entry(directory).or_default().push(path);
            }
        }
        // Listing a directory opens it, which counts as a read.
        let listed = opened.iter().filter(|(_, file_use)| **file_use == FileUse::Read);
        for (path, _) in listed.filter(|(path, _)| project.is_worth_watching(path, exclusions)) {
            if path.ancestors().any(|it| ignored_trees.contains(it)) {
                self.searched.push(SearchedDirectory::for_any_file(path));
            } else if let Some(read) = read_beside_sources.get(path.as_path()) {
                self.searched.push(SearchedDirectory::for_files_like(path, read));
            }
        }
    }
}

/// Whether a build tool reads this file to see what is up to date, and rewrites it whenever it compiles something.
fn is_build_record(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().as_bytes();
    name.ends_with(b".d") || name.starts_with(b".ninja_") || name == b".rustc_info.json"
}

impl ProjectScan {
    fn may_be_input(&self, path: &Path, exclusions: &InputExclusions) -> bool {
        !is_never_a_source(path.file_name().unwrap_or_default().as_bytes())
            && !self.skipped.iter().any(|skipped| path.starts_with(skipped))
            && !exclusions.excludes_path(path)
    }

    fn is_worth_watching(&self, path: &Path, exclusions: &InputExclusions) -> bool {
        if !path.is_dir() || !self.may_be_input(path, exclusions) {
            return false;
        }
        let root = &self.root;
        // A directory beside `.cargo-lock` has only intermediate files and the tests' own executables, except `examples`.
        let is_cargo_intermediate =
            path.with_file_name(".cargo-lock").exists() && !path.ends_with("examples");
        // A directory has only one watch, which should have its real name.
        let links_into_project = path.is_symlink()
            && path
                .canonicalize()
                .is_ok_and(|real| real.starts_with(root) || root.starts_with(real));
        !is_cargo_intermediate && !links_into_project && !path.join("pyvenv.cfg").exists()
    }
}

fn history_directories(git_directory: &Path) -> [PathBuf; 2] {
    ["objects", "refs"].map(|name| git_directory.join(name))
}

/// Goes breadth first, so that a limit leaves out the deepest ones. Returns whether it has found all.
fn add_subdirectories(directories: &mut Vec<PathBuf>, is_wanted: impl Fn(&Path) -> bool) -> bool {
    let mut entry_count = 0;
    let mut next = 0;
    while let Some(directory) = directories.get(next).cloned() {
        next += 1;
        for entry in directory.read_dir().into_iter().flatten().flatten() {
            entry_count += 1;
            if entry_count > ENTRIES_MAX || directories.len() == DIRECTORIES_MAX {
                return false;
            }
            if entry.file_type().is_ok_and(|it| !it.is_file()) && is_wanted(&entry.path()) {
                directories.push(entry.path());
            }
        }
    }
    true
}
