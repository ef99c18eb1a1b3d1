//! Observes which of a project's ignored files a setup opens, and whether it reads the repository's history.
//!
//! The other files count whether they are opened or not, because a build tool only looks at the times of a source that it
//! has already compiled. Another process that opens a file meanwhile adds an input, which at worst costs a rerun.

use std::collections::{BTreeSet, HashSet};
use std::fs::Metadata;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use super::listing::{git_directory, is_never_a_source};
use super::{ProjectScan, TestSources};
use crate::api::inputs::exclusions::InputExclusions;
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
    /// The files that were opened but not written, and the directories in which the setup has looked for them.
    pub paths: BTreeSet<PathBuf>,
    pub reads_history: bool,
    /// Whether a commit or checkout happened meanwhile.
    pub has_head_moved: bool,
    /// Why some reads may be missing.
    pub gap: Option<String>,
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
            !test_executable.starts_with(path)
                && project.may_have_inputs(path, exclusions)
                && is_worth_watching(path, &project.root)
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
            Err(e) => return Ok(IgnoredReads { gap: Some(e.to_string()), ..reads }),
        };
        reads.gap = self.is_partial.then(|| "the project is too large to watch".to_owned());
        let listed: HashSet<_> = project.files.iter().flat_map(|it| it.path.ancestors()).collect();
        let is_input = |path: &Path| {
            !listed.contains(path)
                && opened.contains(path)
                && project.may_have_inputs(path, exclusions)
        };
        // The change time would not do, because a setup may well use `chmod` or `ln` on an input.
        let during_setup = self.began..=SystemTime::now();
        let is_unwritten = |file: Metadata| {
            file.is_file() && file.modified().is_ok_and(|at| !during_setup.contains(&at))
        };
        for path in &opened {
            if let Some(git) = self.git_directory.as_ref().filter(|git| path.starts_with(git)) {
                let is_history = history_directories(git).iter().any(|it| path.starts_with(it));
                reads.reads_history |=
                    is_history && path.is_file() || path.ends_with("packed-refs");
                reads.has_head_moved |= path.ends_with("HEAD.lock")
                    || path.starts_with(git.join("refs/heads"))
                        && path.extension().is_some_and(|it| it == "lock");
            } else if is_input(path) && path.metadata().is_ok_and(is_unwritten) {
                // A wildcard such as `dist/*.deb` may match another file next time. A directory with sources is left
                // out, or every new build product in it would cause a rerun.
                reads.paths.extend(path.parent().filter(|it| is_input(it)).map(Path::to_owned));
                reads.paths.insert(path.clone());
            }
        }
        Ok(reads)
    }
}

impl ProjectScan {
    fn may_have_inputs(&self, path: &Path, exclusions: &InputExclusions) -> bool {
        !is_never_a_source(path.file_name().unwrap_or_default().as_bytes())
            && !self.skipped.iter().any(|skipped| path.starts_with(skipped))
            && !exclusions.covers(path)
    }
}

fn is_worth_watching(path: &Path, root: &Path) -> bool {
    // A directory beside `.cargo-lock` has only intermediate files and the tests' own executables, except `examples`.
    let is_cargo_intermediate =
        path.with_file_name(".cargo-lock").exists() && !path.ends_with("examples");
    // A directory has only one watch, which should have its real name.
    let links_into_project = path.is_symlink()
        && path.canonicalize().is_ok_and(|real| real.starts_with(root) || root.starts_with(real));
    path.is_dir()
        && !is_cargo_intermediate
        && !links_into_project
        && !path.join("pyvenv.cfg").exists()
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
