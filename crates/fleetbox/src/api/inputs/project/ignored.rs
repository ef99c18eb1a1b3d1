//! Observes which git-ignored files a setup opens, and whether it reads the repository's history.
//!
//! If a setup runs a program such as `make`, it depends on all of its project's *sources*: the files that git does not
//! ignore. These count whether they are opened or not, because a build tool only checks the timestamp of a source that
//! it has already compiled. But the program may also read ignored files, such as a prebuilt package. Those only count
//! if they are opened, which an inotify watch on the project's directories shows.
//!
//! inotify does not say which process opened a file. Reads by other processes therefore add inputs, which only costs a
//! rerun. Their writes look like the setup's own outputs, unless the file was read before the write and not after it.
//!
//! ptrace or seccomp could tell the processes apart, but both would disable `sudo` in a setup.
//!
//! A *setup* prepares the VMs of a test. Its result is cached as a snapshot, and reused while its *inputs*, the host
//! files and variables that it depends on, are unchanged.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use super::listing::{git_directory, is_never_a_source};
use super::searched::SearchedDirectory;
use super::test_code::TestSources;
use super::view::ProjectScan;
use crate::api::inputs::exclusions::InputExclusions;
use crate::api::inputs::stamp::changed_at;
use crate::sys::file_clock;
use crate::sys::opened::{FileUse, OpenedFiles};
use crate::sys::system::opens::OpenWatch;

/// Each directory needs an inotify watch, and before Linux 5.11 a user has only 8,192 of them.
const DIRECTORIES_MAX: usize = 4_000;
/// The most directory entries that are read to find those directories.
const ENTRIES_MAX: usize = 200_000;

/// Watches one project while a setup runs.
pub(in crate::api) struct IgnoredWatch {
    /// An error does not fail the setup. The user is asked to declare the ignored files instead.
    watch: std::io::Result<OpenWatch>,
    began: SystemTime,
    git_directory: Option<PathBuf>,
    /// Whether the project is too large for all its directories to be watched.
    is_partial: bool,
}

/// What an [`IgnoredWatch`] has observed.
#[derive(Default)]
pub(in crate::api) struct IgnoredReads {
    /// The ignored files that the setup has read, without its own outputs.
    pub paths: BTreeSet<PathBuf>,
    /// The ignored files that changed after they were read, so the snapshot may have their old content.
    pub changed: Vec<PathBuf>,
    /// The directories that the setup has listed to find the files in `paths`.
    pub searched: Vec<SearchedDirectory>,
    /// Whether any of git's objects or references were opened.
    pub reads_history: bool,
    /// Whether a commit or checkout happened while the setup ran.
    pub has_head_moved: bool,
    /// Why some reads may be missing.
    pub incomplete_reason: Option<String>,
}

impl IgnoredWatch {
    pub(in crate::api) fn start(project: &ProjectScan, exclusions: &InputExclusions) -> Self {
        let git_directory = git_directory(&project.root);
        let mut directories = vec![project.root.clone()];
        if let Some(git) = &git_directory {
            directories.extend(history_directories(git));
        }

        // Other Rust tests run beside the setup, and keep opening files in cargo's target directory. So no subdirectory
        // that contains the test executable is watched.
        let test_executable = if matches!(project.tests, TestSources::Rust) {
            std::env::current_exe().unwrap_or_default()
        } else {
            PathBuf::new()
        };
        let is_complete = add_subdirectories(&mut directories, |path| {
            !test_executable.starts_with(path) && project.is_worth_watching(path, exclusions)
        });

        // git's own directory is watched for files such as `packed-refs`. It comes last, because its other
        // subdirectories are not needed.
        directories.extend(git_directory.clone());
        let watch = OpenWatch::start(directories);
        Self { watch, began: file_clock::next_tick(), git_directory, is_partial: !is_complete }
    }

    /// Stops the watch, and sorts the opened files into inputs and outputs. Fails if too many files were opened.
    pub(in crate::api) fn finish(
        self,
        project: &ProjectScan,
        exclusions: &InputExclusions,
    ) -> std::io::Result<IgnoredReads> {
        let mut reads = IgnoredReads::default();
        let opened = match self.watch {
            Ok(watch) => watch.finish()?,
            Err(error) => {
                reads.incomplete_reason = Some(error.to_string());
                return Ok(reads);
            }
        };
        if self.is_partial {
            reads.incomplete_reason = Some("the project is too large to watch".to_owned());
        }
        if let Some(git) = &self.git_directory {
            reads.note_history(git, &opened);
        }

        let sources: HashSet<&Path> =
            project.files.iter().map(|file| file.path.as_path()).collect();
        // The range has an upper end, so that an input whose timestamp is in the future is not taken for an output.
        let during_setup = self.began..=SystemTime::now();
        for (path, file_use) in &opened {
            let is_in_git = self.git_directory.as_ref().is_some_and(|git| path.starts_with(git));
            let is_source = sources.contains(path.as_path());
            // Sources count anyway, and `note_history` has dealt with git's files.
            if is_in_git || is_source || !project.may_be_input(path, exclusions) {
                continue;
            }
            let Ok(file) = path.metadata() else { continue };
            if !file.is_file() {
                continue;
            }

            // The file was read, and not read again after its last write, so the setup may have used its old content.
            // Opening a file for writing need not change it, so the timestamp must confirm the write.
            if *file_use == FileUse::ReadThenWritten && changed_at(&file) >= self.began {
                if !is_build_record(path) {
                    reads.changed.push(path.clone());
                }
                continue;
            }

            // A file that was read first is an input, and so is any file that the setup has not modified. The others
            // are outputs. The status change time would not do here, because a setup may well use `chmod` or `ln` on an
            // input.
            let is_unmodified = file.modified().is_ok_and(|time| !during_setup.contains(&time));
            if *file_use == FileUse::Read || is_unmodified {
                reads.paths.insert(path.clone());
            }
        }

        reads.note_searches(&opened, project, exclusions);
        Ok(reads)
    }
}

impl IgnoredReads {
    /// Infers from the files that were opened in git's directory whether the history was read, and whether it changed.
    fn note_history(&mut self, git_directory: &Path, opened: &OpenedFiles) {
        let history = history_directories(git_directory);
        let branches = git_directory.join("refs/heads");
        for path in opened.keys().filter(|path| path.starts_with(git_directory)) {
            let is_in_history = history.iter().any(|directory| path.starts_with(directory));
            if (is_in_history && path.is_file()) || path.ends_with("packed-refs") {
                self.reads_history = true;
            }

            // git updates `HEAD` or a branch by writing a lock file beside it.
            let is_lock = path.extension().is_some_and(|extension| extension == "lock");
            if path.ends_with("HEAD.lock") || (is_lock && path.starts_with(&branches)) {
                self.has_head_moved = true;
            }
        }
    }

    /// Finds the directories in which a new file could change the setup's result, because the setup has listed them and
    /// has read ignored files there. That is what a wildcard such as `dist/*.deb` looks like to the watch.
    fn note_searches(
        &mut self,
        opened: &OpenedFiles,
        project: &ProjectScan,
        exclusions: &InputExclusions,
    ) {
        let source_directories = source_directories(project);

        // Each file that was read is either directly in a directory with sources, or in an *ignored tree*: a directory
        // with no source anywhere below it. `dist/*/*.deb` also searches the subdirectories in which it finds nothing,
        // so the outermost such directory counts as a whole.
        let mut ignored_trees = HashSet::new();
        let mut read_beside_sources: BTreeMap<&Path, Vec<&Path>> = BTreeMap::new();
        for path in &self.paths {
            let parents = path.ancestors().skip(1);
            let without_sources = parents.take_while(|parent| !source_directories.contains(parent));
            if let Some(outermost) = without_sources.last() {
                ignored_trees.insert(outermost);
            } else if let Some(directory) = path.parent() {
                read_beside_sources.entry(directory).or_default().push(path);
            }
        }

        for (path, file_use) in opened {
            // Listing a directory opens it, which the watch reports as a read.
            let is_listed_directory =
                *file_use == FileUse::Read && project.is_worth_watching(path, exclusions);
            if !is_listed_directory {
                continue;
            }
            if path.ancestors().any(|ancestor| ignored_trees.contains(ancestor)) {
                self.searched.push(SearchedDirectory::for_any_file(path));
            } else if let Some(read_files) = read_beside_sources.get(path.as_path()) {
                self.searched.push(SearchedDirectory::for_files_like(path, read_files));
            }
        }
    }
}

impl ProjectScan {
    /// Whether the path is neither a well-known cache or report, nor one of fleetbox's own, nor excluded by the user.
    fn may_be_input(&self, path: &Path, exclusions: &InputExclusions) -> bool {
        !is_never_a_source(path.file_name().unwrap_or_default().as_bytes())
            && !self.skipped.iter().any(|skipped| path.starts_with(skipped))
            && !exclusions.excludes_path(path)
    }

    /// Whether the path is a directory that may contain inputs.
    fn is_worth_watching(&self, path: &Path, exclusions: &InputExclusions) -> bool {
        if !path.is_dir() || !self.may_be_input(path, exclusions) {
            return false;
        }

        // `.cargo-lock` marks a directory such as `target/debug`. Apart from `examples`, its subdirectories contain
        // only intermediate files and the tests' own executables.
        if path.with_file_name(".cargo-lock").exists() && !path.ends_with("examples") {
            return false;
        }

        // inotify has only one watch for each directory, however it is reached. A directory of the project must be
        // watched under its real name, so a symlink that leads back into the project is skipped.
        if path.is_symlink()
            && let Ok(target) = path.canonicalize()
            && (target.starts_with(&self.root) || self.root.starts_with(&target))
        {
            return false;
        }

        let is_virtual_environment = path.join("pyvenv.cfg").exists();
        !is_virtual_environment
    }
}

/// The project's root, its sources, and every directory above one of them.
fn source_directories(project: &ProjectScan) -> HashSet<&Path> {
    let mut directories = HashSet::from([project.root.as_path()]);
    for file in &project.files {
        // A hidden file does not count, because one such as `.gitkeep` only keeps a directory of build products in git.
        let is_hidden = file.path.file_name().unwrap_or_default().as_bytes().starts_with(b".");
        if !is_hidden {
            directories.extend(file.path.ancestors());
        }
    }
    directories
}

/// Whether a build tool reads this file to see what is up to date, and rewrites it whenever it compiles something. Such
/// a file is expected to change after it was read.
fn is_build_record(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().as_bytes();
    name.ends_with(b".d") || name.starts_with(b".ninja_") || name == b".rustc_info.json"
}

fn history_directories(git_directory: &Path) -> [PathBuf; 2] {
    ["objects", "refs"].map(|name| git_directory.join(name))
}

/// Appends the wanted directories below those in the list. Returns `false` if it has stopped at a limit. The search is
/// breadth first, so a limit only leaves out the deepest directories.
fn add_subdirectories(directories: &mut Vec<PathBuf>, is_wanted: impl Fn(&Path) -> bool) -> bool {
    let mut entry_count = 0;
    let mut next = 0;
    while let Some(directory) = directories.get(next) {
        next += 1;
        let Ok(entries) = directory.read_dir() else { continue };
        for entry in entries.flatten() {
            entry_count += 1;
            if entry_count > ENTRIES_MAX || directories.len() == DIRECTORIES_MAX {
                return false;
            }
            // A symlink may lead to a directory too.
            let may_be_directory = entry.file_type().is_ok_and(|file_type| !file_type.is_file());
            if may_be_directory && is_wanted(&entry.path()) {
                directories.push(entry.path());
            }
        }
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::inputs::ProjectView;

    #[test]
    fn a_file_that_is_written_at_once_is_an_output() {
        let root = tempfile::tempdir().unwrap();
        let project = ProjectView::default().scan(root.path()).unwrap();
        let exclusions = InputExclusions::new(&[]).unwrap();
        for number in 0..10 {
            let watch = IgnoredWatch::start(&project, &exclusions);
            std::fs::write(root.path().join(format!("log-{number}")), "x").unwrap();
            assert_eq!(watch.finish(&project, &exclusions).unwrap().paths, BTreeSet::new());
        }
    }
}
