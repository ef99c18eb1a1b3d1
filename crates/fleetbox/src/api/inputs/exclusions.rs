//! The host paths that a setup does not depend on, even if it reads them.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use glob::{MatchOptions, Pattern};

use crate::base::error::{Error, Result};
use crate::engine::Engine;

pub(super) const EXCLUDE_HINT: &str =
    "exclude what the VMs do not depend on with `setup_exclude` (--setup-exclude)";

/// Running the tests rewrites these.
const CACHE_NAMES: [&str; 2] = ["__pycache__", ".pytest_cache"];
/// These files change by themselves, and reading some of them never ends.
const VOLATILE_PATHS: [&str; 7] =
    ["/proc", "/sys", "/var/log", "/dev/fd", "/dev/stdin", "/dev/stdout", "/dev/stderr"];

#[derive(Clone)]
pub(in crate::api) struct InputExclusions {
    working_directory: PathBuf,
    volatile: Vec<PathBuf>,
    names: Vec<Pattern>,
    paths: Vec<Pattern>,
}

impl InputExclusions {
    pub(in crate::api) fn new(patterns: &[String]) -> Result<Self> {
        let working_directory = std::env::current_dir()?;
        let mut volatile = VOLATILE_PATHS.map(PathBuf::from).to_vec();
        // An SSH client reads a VM's host key from there, and that file disappears with the VM.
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
                let base = Pattern::escape(&working_directory.to_string_lossy());
                let absolute = std::path::absolute(Path::new(&base).join(pattern))?;
                paths.push(compile(&absolute.to_string_lossy())?);
            } else {
                names.push(compile(pattern)?);
            }
        }
        Ok(Self { working_directory, volatile, names, paths })
    }

    /// Whether this entry of a directory is excluded.
    pub(in crate::api) fn excludes_entry(&self, path: &Path, name: &OsStr) -> bool {
        let options = MatchOptions { require_literal_separator: true, ..MatchOptions::new() };
        CACHE_NAMES.iter().any(|cache| name == *cache)
            || self.names.iter().any(|pattern| pattern.matches(&name.to_string_lossy()))
            || self.paths.iter().any(|pattern| pattern.matches_path_with(path, options))
    }

    pub(in crate::api) fn has_patterns(&self) -> bool {
        !self.names.is_empty() || !self.paths.is_empty()
    }

    /// Whether a pattern such as `$AWS_*` matches the variable.
    pub(in crate::api) fn excludes_variable(&self, name: &str) -> bool {
        let mut patterns = self.names.iter().filter(|pattern| pattern.as_str().starts_with('$'));
        patterns.any(|pattern| pattern.matches(&format!("${name}")))
    }

    pub(in crate::api) fn is_volatile(&self, path: &Path) -> bool {
        self.volatile.iter().any(|directory| path.starts_with(directory))
    }

    /// Whether the path or a directory above it is excluded.
    pub(in crate::api) fn excludes_path(&self, path: &Path) -> bool {
        // Otherwise `build` would exclude every file of a project that is checked out in /build.
        let mut ancestors =
            path.ancestors().take_while(|above| !self.working_directory.starts_with(above));
        self.is_volatile(path)
            || ancestors
                .any(|above| self.excludes_entry(above, above.file_name().unwrap_or_default()))
    }
}
