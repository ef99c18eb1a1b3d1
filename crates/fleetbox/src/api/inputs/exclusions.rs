//! Decides which host paths and variables are not inputs of a setup, even if it reads them.
//!
//! Some caches and system directories are always excluded. Users add glob patterns with `setup_exclude`:
//!
//! - A pattern without a slash, such as `*.log`, matches a file name in any directory.
//! - A pattern with a slash, such as `build/cache`, matches a path that starts at the working directory.
//! - A pattern that begins with `$`, such as `$AWS_*`, matches variables.
//!
//! A *setup* prepares the VMs of a test. Its result is cached as a snapshot, and reused while its *inputs*, the host
//! files and variables that it depends on, are unchanged.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use glob::{MatchOptions, Pattern};

use crate::base::error::{Error, Result};
use crate::engine::Engine;

pub(super) const EXCLUDE_HINT: &str =
    "exclude what the VMs do not depend on with `setup_exclude` (--setup-exclude)";

/// Directories that are rewritten whenever the tests run.
const CACHE_NAMES: [&str; 2] = ["__pycache__", ".pytest_cache"];
/// Paths whose content changes by itself. Reading some of them would never end.
const VOLATILE_PATHS: [&str; 7] =
    ["/proc", "/sys", "/var/log", "/dev/fd", "/dev/stdin", "/dev/stdout", "/dev/stderr"];

#[derive(Clone)]
pub(in crate::api) struct InputExclusions {
    working_directory: PathBuf,
    volatile: Vec<PathBuf>,
    /// The user's patterns for file names and variables.
    names: Vec<Pattern>,
    /// The user's patterns for whole paths, made absolute.
    paths: Vec<Pattern>,
}

impl InputExclusions {
    /// Compiles the user's patterns.
    pub(in crate::api) fn new(patterns: &[String]) -> Result<Self> {
        let working_directory = std::env::current_dir()?;
        let mut volatile = VOLATILE_PATHS.map(PathBuf::from).to_vec();
        // An SSH client reads a VM's host key from the cluster's directory, and that file disappears with the VM.
        volatile.extend(Engine::own_clusters_dir());

        let mut names = Vec::new();
        let mut paths = Vec::new();
        for given in patterns {
            let compile = |text: &str| {
                Pattern::new(text).map_err(|e| {
                    let message = format!("cannot exclude \"{given}\" from the setup's inputs");
                    Error::refused(message, "use a pattern such as *.log or build/cache").source(e)
                })
            };
            let pattern = given.trim_end_matches('/');
            if pattern.contains('/') {
                // The working directory becomes part of the pattern, so wildcard characters in it must be escaped.
                let base = Pattern::escape(&working_directory.to_string_lossy());
                let absolute = std::path::absolute(Path::new(&base).join(pattern))?;
                paths.push(compile(&absolute.to_string_lossy())?);
            } else {
                names.push(compile(pattern)?);
            }
        }
        Ok(Self { working_directory, volatile, names, paths })
    }

    /// Whether a directory entry is excluded by its own path or name. The directories above it are not checked. That
    /// suffices for a walk of a tree, which never enters an excluded directory. Other callers need `excludes_path`.
    pub(in crate::api) fn excludes_entry(&self, path: &Path, name: &OsStr) -> bool {
        let options = MatchOptions { require_literal_separator: true, ..MatchOptions::new() };
        CACHE_NAMES.iter().any(|cache| name == *cache)
            || self.names.iter().any(|pattern| pattern.matches(&name.to_string_lossy()))
            || self.paths.iter().any(|pattern| pattern.matches_path_with(path, options))
    }

    /// Whether the path or a directory above it is excluded.
    pub(in crate::api) fn excludes_path(&self, path: &Path) -> bool {
        if self.is_volatile(path) {
            return true;
        }
        for ancestor in path.ancestors() {
            // The working directory and the directories above it are never matched. Otherwise the pattern `build` would
            // exclude every file of a project that is checked out in /build.
            if self.working_directory.starts_with(ancestor) {
                break;
            }
            if self.excludes_entry(ancestor, ancestor.file_name().unwrap_or_default()) {
                return true;
            }
        }
        false
    }

    /// Whether a pattern such as `$AWS_*` matches the variable.
    pub(in crate::api) fn excludes_variable(&self, name: &str) -> bool {
        let mut patterns = self.names.iter().filter(|pattern| pattern.as_str().starts_with('$'));
        patterns.any(|pattern| pattern.matches(&format!("${name}")))
    }

    /// Whether the path is at or below a place that changes by itself, such as `/proc`.
    pub(in crate::api) fn is_volatile(&self, path: &Path) -> bool {
        self.volatile.iter().any(|directory| path.starts_with(directory))
    }

    /// Whether the user has given any pattern.
    pub(in crate::api) fn has_patterns(&self) -> bool {
        !self.names.is_empty() || !self.paths.is_empty()
    }
}
