//! Lists the files of a project: those that git does not ignore, or all of them where git cannot tell.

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
/// A directory with one of these is a build cache or a virtual environment.
const GENERATED_MARKERS: [&str; 2] = ["CACHEDIR.TAG", "pyvenv.cfg"];

pub(super) struct ListedFile {
    pub path: PathBuf,
    /// Whether it is in git's index.
    pub is_tracked: bool,
    /// Of the target, if this is a link to a file.
    pub metadata: Metadata,
}

/// The project has more than [`FILES_MAX`] files and directories.
pub(super) struct TooManyFiles;

/// Whatever is at or below one of the `skipped` paths only counts if git tracks it.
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
    /// The real paths of the root and of the linked directories so far.
    trees: Vec<PathBuf>,
    entries_left: usize,
}

impl ProjectListing<'_> {
    fn add_tree(&mut self, directory: &Path) -> Result<(), TooManyFiles> {
        let arguments = ["ls-files", "-zt", "--cached", "--others", "--exclude-standard"];
        // Nearly every project ignores its `.env`, and many tools read that by themselves.
        let arguments = [&arguments[..], &["-x!.env", "-x!.env.*", "-x.env/"]].concat();
        // git lists nothing in a directory that is ignored as a whole.
        let Some(output) = git(directory, &arguments).filter(|it| !it.is_empty()) else {
            return self.add_directory(directory);
        };
        let mut start = 0;
        for end in memchr::memchr_iter(0, &output) {
            // A submodule that is not checked out lists itself, as `./`.
            if let [status, b' ', name @ ..] = &output[start..end]
                && name != b"./"
            {
                self.add(directory, name, *status != b'?')?;
            }
            start = end + 1;
        }
        Ok(())
    }

    fn add_directory(&mut self, directory: &Path) -> Result<(), TooManyFiles> {
        // The setup cannot list an unreadable directory either.
        for entry in directory.read_dir().into_iter().flatten().flatten() {
            self.add(directory, entry.file_name().as_bytes(), false)?;
        }
        Ok(())
    }

    fn add(&mut self, directory: &Path, name: &[u8], is_tracked: bool) -> Result<(), TooManyFiles> {
        self.entries_left = self.entries_left.checked_sub(1).ok_or(TooManyFiles)?;
        let path = directory.join(OsStr::from_bytes(name));
        if !is_tracked && (is_never_a_source(name) || self.is_skipped(&path)) {
            return Ok(());
        }
        // git also lists a tracked file that was deleted.
        let Ok(mut metadata) = path.symlink_metadata() else { return Ok(()) };
        if metadata.is_dir() {
            return self.add_subdirectory(&path);
        }
        if metadata.is_symlink() {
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
        // Comparing the bytes first is much faster in a debug build.
        let bytes = path.as_os_str().as_bytes();
        self.skipped
            .iter()
            .any(|it| bytes.starts_with(it.as_os_str().as_bytes()) && path.starts_with(it))
    }

    fn add_subdirectory(&mut self, path: &Path) -> Result<(), TooManyFiles> {
        if path.join(".git").exists() {
            self.add_tree(path)
        } else if GENERATED_MARKERS.iter().any(|marker| path.join(marker).exists()) {
            Ok(())
        } else {
            self.add_directory(path)
        }
    }

    /// Each target is listed once, so a cycle of links ends by itself.
    fn add_linked_tree(&mut self, link: &Path) -> Result<(), TooManyFiles> {
        let Ok(target) = link.canonicalize() else { return Ok(()) };
        if self.trees.iter().any(|tree| target.starts_with(tree)) {
            return Ok(());
        }
        self.trees.push(target);
        self.add_tree(link)
    }
}

/// Whether this is a cache, log or report of a common tool, which projects often forget to ignore.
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
    let answers = queries
        .map(|query| git(directory, &query.split(' ').collect::<Vec<_>>()).unwrap_or_default());
    digest(answers.join(&0))
}

/// The directory with the repository's objects and branches, which a linked work tree shares with the main one.
pub(super) fn git_directory(root: &Path) -> Option<PathBuf> {
    let output = git(root, &["rev-parse", "--git-common-dir"])?;
    root.join(OsStr::from_bytes(output.trim_ascii_end())).canonicalize().ok()
}

/// Whether a rule of the repository ignores this directory.
pub(super) fn is_ignored(directory: &Path) -> bool {
    git(directory, &["check-ignore", "--quiet", "."]).is_some()
}

/// Returns git's output, or `None` if it is missing, fails, hangs or prints too much.
fn git(directory: &Path, arguments: &[&str]) -> Option<Vec<u8>> {
    #[expect(clippy::disallowed_methods, reason = "only git knows all of its ignore rules")]
    let mut command = Command::new("git");
    // A file system monitor is a program that the repository's configuration names.
    command.args(["-c", "core.fsmonitor="]).args(arguments).current_dir(directory);
    // In a git hook, these would point every submodule at the outer repository.
    command.env_remove("GIT_DIR").env_remove("GIT_WORK_TREE").env_remove("GIT_INDEX_FILE");
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut child = command.spawn().ok()?;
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
    output.filter(|_| status.success())
}
