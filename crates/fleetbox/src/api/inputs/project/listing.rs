//! Lists the files of a project, for a setup that may read any of them. All calls of git for that purpose are here.
//!
//! git decides which files belong to the project: those that it tracks, and those that it does not ignore. Where git
//! cannot tell, because it is not installed or there is no repository, every file counts. The listing also follows
//! submodules and symlinks to directories, which git only shows as single entries.
//!
//! A *setup* prepares the VMs of a test. Its result is cached as a snapshot, and reused while its *inputs*, the host
//! files and variables that it depends on, are unchanged.

use std::ffi::OsStr;
use std::fs::Metadata;
use std::io::Read;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use crate::api::inputs::digests::digest;

pub(super) const FILES_MAX: usize = 100_000;
const GIT_TIMEOUT: Duration = Duration::from_secs(20);
const GIT_OUTPUT_BYTES_MAX: u64 = 64 << 20;
/// A directory that contains one of these files is a build cache or a virtual environment.
const GENERATED_MARKERS: [&str; 2] = ["CACHEDIR.TAG", "pyvenv.cfg"];

pub(super) struct ListedFile {
    pub path: PathBuf,
    /// Whether the file is in git's index.
    pub is_tracked: bool,
    /// For a symlink to a regular file, this is the target's metadata.
    pub metadata: Metadata,
}

/// The project has more than [`FILES_MAX`] files and directories.
pub(super) struct TooManyFiles;

/// Lists the files below `root`. A file at or below one of the `skipped` paths is only listed if git tracks it.
pub(super) fn list(root: &Path, skipped: &[PathBuf]) -> Result<Vec<ListedFile>, TooManyFiles> {
    let mut listing = ProjectListing {
        skipped,
        files: Vec::new(),
        trees: vec![root.to_owned()],
        entries_left: FILES_MAX,
    };
    listing.add_tree(root)?;
    Ok(listing.files)
}

struct ProjectListing<'a> {
    skipped: &'a [PathBuf],
    files: Vec<ListedFile>,
    /// The real paths of the root, and of the symlinked directories that have been listed so far.
    trees: Vec<PathBuf>,
    entries_left: usize,
}

impl ProjectListing<'_> {
    /// Adds the files that git lists below a directory, or all files if git lists none.
    fn add_tree(&mut self, directory: &Path) -> Result<(), TooManyFiles> {
        let mut arguments = vec!["ls-files", "-zt", "--cached", "--others", "--exclude-standard"];
        // Nearly every project ignores its `.env` files, but many tools read them without being asked to. So they are
        // listed anyway. A directory of that name stays ignored.
        arguments.extend(["-x!.env", "-x!.env.*", "-x.env/"]);

        // git succeeds but lists nothing in a directory that is ignored as a whole.
        let output = git(directory, &arguments).unwrap_or_default();
        if output.is_empty() {
            return self.add_directory(directory);
        }

        // Each record consists of a status letter, a space, a path and a NUL. The status of an untracked file is `?`.
        let mut start = 0;
        for end in memchr::memchr_iter(0, &output) {
            // A submodule that is not checked out lists itself as `./`, which would cause endless recursion.
            if let [status, b' ', name @ ..] = &output[start..end]
                && name != b"./"
            {
                let is_tracked = *status != b'?';
                self.add(directory, name, is_tracked)?;
            }
            start = end + 1;
        }
        Ok(())
    }

    /// Adds a directory's entries without asking git, so they all count as untracked.
    fn add_directory(&mut self, directory: &Path) -> Result<(), TooManyFiles> {
        // An unreadable directory is skipped, because the setup cannot list it either.
        let Ok(entries) = directory.read_dir() else { return Ok(()) };
        for entry in entries.flatten() {
            self.add(directory, entry.file_name().as_bytes(), false)?;
        }
        Ok(())
    }

    /// Adds a file, a symlink or a directory. `name` is its path relative to `directory`.
    fn add(&mut self, directory: &Path, name: &[u8], is_tracked: bool) -> Result<(), TooManyFiles> {
        self.entries_left = self.entries_left.checked_sub(1).ok_or(TooManyFiles)?;
        let path = directory.join(OsStr::from_bytes(name));
        // These filters only guess at what is generated. A file that the user has added to git always counts.
        if !is_tracked && (is_never_a_source(name) || self.is_skipped(&path)) {
            return Ok(());
        }

        // This fails for a tracked file that was deleted, which git still lists.
        let Ok(mut metadata) = path.symlink_metadata() else { return Ok(()) };
        if metadata.is_dir() {
            return self.add_subdirectory(&path);
        }
        if metadata.is_symlink() {
            // A symlink to a file counts as that file. Any other symlink is listed as a link, so that a new target is
            // noticed.
            match path.metadata() {
                Ok(target) if target.is_dir() => self.add_linked_tree(&path)?,
                Ok(target) if target.is_file() => metadata = target,
                _ => {}
            }
        } else if !metadata.is_file() {
            return Ok(());
        }
        self.files.push(ListedFile { path, is_tracked, metadata });
        Ok(())
    }

    fn is_skipped(&self, path: &Path) -> bool {
        // `Path::starts_with` is slow in a debug build, so a comparison of the bytes rules out most paths first.
        let bytes = path.as_os_str().as_bytes();
        self.skipped.iter().any(|skipped| {
            bytes.starts_with(skipped.as_os_str().as_bytes()) && path.starts_with(skipped)
        })
    }

    fn add_subdirectory(&mut self, path: &Path) -> Result<(), TooManyFiles> {
        if path.join(".git").exists() {
            // A submodule or nested repository has its own index and ignore rules.
            self.add_tree(path)
        } else if GENERATED_MARKERS.iter().any(|marker| path.join(marker).exists()) {
            Ok(())
        } else {
            self.add_directory(path)
        }
    }

    /// Adds the directory that a symlink points to. Each target is only listed once, which ends any cycle of symlinks.
    fn add_linked_tree(&mut self, link: &Path) -> Result<(), TooManyFiles> {
        let Ok(target) = link.canonicalize() else { return Ok(()) };
        if self.trees.iter().any(|tree| target.starts_with(tree)) {
            return Ok(());
        }
        self.trees.push(target);
        self.add_tree(link)
    }
}

/// Whether the path is, or is inside, a cache, log or report of a common tool. Projects often forget to ignore these.
pub(super) fn is_never_a_source(relative_path: &[u8]) -> bool {
    relative_path.split(|byte| *byte == b'/').any(|name| {
        let is_cache = matches!(
            name,
            b".git"
                | b".hg"
                | b".jj"
                | b".DS_Store"
                | b"node_modules"
                | b"__pycache__"
                | b".pytest_cache"
                | b".tox"
        );
        let is_coverage = matches!(name, b".coverage" | b"coverage.xml" | b"htmlcov");
        is_cache
            || is_coverage
            || name.starts_with(b".coverage.")
            || name.ends_with(b".log")
            || name.ends_with(b".swp")
    })
}

/// A digest of the current commit, branch, nearest tag and staged changes.
pub(in crate::api) fn repository_digest(directory: &Path) -> String {
    let queries = [
        "rev-parse HEAD",
        "symbolic-ref HEAD",
        "describe --tags",
        "diff --cached --raw --no-abbrev",
    ];
    let answers = queries.map(|query| {
        let arguments: Vec<_> = query.split(' ').collect();
        // A query that fails, as with a detached `HEAD` or without tags, has an empty answer.
        git(directory, &arguments).unwrap_or_default()
    });
    digest(answers.join(&0))
}

/// The directory that contains the repository's objects and branches. A linked work tree shares it with the main one.
pub(super) fn git_directory(root: &Path) -> Option<PathBuf> {
    let output = git(root, &["rev-parse", "--git-common-dir"])?;
    root.join(OsStr::from_bytes(output.trim_ascii_end())).canonicalize().ok()
}

/// Whether a rule of the repository ignores this directory.
pub(super) fn is_ignored(directory: &Path) -> bool {
    git(directory, &["check-ignore", "--quiet", "."]).is_some()
}

/// Runs git and returns its output, or `None` if git is missing, fails, hangs or prints too much.
fn git(directory: &Path, arguments: &[&str]) -> Option<Vec<u8>> {
    #[expect(clippy::disallowed_methods, reason = "only git knows all of its ignore rules")]
    let mut command = Command::new("git");
    // Otherwise git would run whatever program the repository's configuration names as its file system monitor.
    command.args(["-c", "core.fsmonitor="]).args(arguments).current_dir(directory);
    // If the tests run in a git hook, these variables would point every submodule at the outer repository.
    command.env_remove("GIT_DIR").env_remove("GIT_WORK_TREE").env_remove("GIT_INDEX_FILE");
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut child = command.spawn().ok()?;

    // A read from a pipe has no timeout, so a thread does the reading. It sends nothing if the output is too long.
    let mut pipe = child.stdout.take()?.take(GIT_OUTPUT_BYTES_MAX);
    let (sender, receiver) = mpsc::channel();
    std::thread::spawn(move || {
        let mut output = Vec::new();
        if pipe.read_to_end(&mut output).is_ok() && pipe.limit() > 0 {
            drop(sender.send(output));
        }
    });
    let output = receiver.recv_timeout(GIT_TIMEOUT).ok();
    if output.is_none() {
        drop(child.kill());
    }

    let status = child.wait().ok()?;
    if status.success() { output } else { None }
}
