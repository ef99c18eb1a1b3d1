//! Finds the root of the project that contains a directory. If fleetbox cannot see what a setup reads, the setup
//! depends on all source files below that root.
//!
//! The root is normally the top of the git repository. Without one, it is the outermost directory with a build file.
//!
//! A *setup* prepares the VMs of a test. Its result is cached as a snapshot, and reused while its *inputs*, the host
//! files and variables that it depends on, are unchanged.

use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use super::listing;
use crate::api::inputs::digests::digest;

const BUILD_FILES: [&str; 7] = [
    "Cargo.toml",
    "CMakeLists.txt",
    "Makefile",
    "go.mod",
    "meson.build",
    "package.json",
    "pyproject.toml",
];

/// The root of the repository or build that contains `directory`, which must be a canonical path.
pub(in crate::api) fn find_root(directory: &Path) -> Option<PathBuf> {
    // From the innermost to the outermost.
    let candidates: Vec<&Path> =
        directory.ancestors().take_while(|ancestor| !is_shared_directory(ancestor)).collect();

    // The innermost repository counts, unless one around it has submodules: a submodule's build may well read files of
    // its superproject.
    let mut repository = None;
    for &candidate in &candidates {
        let is_repository = candidate.join(".git").exists();
        if is_repository && (repository.is_none() || candidate.join(".gitmodules").exists()) {
            repository = Some(candidate);
        }
    }
    if let Some(root) = repository
        && (root == directory || !listing::is_ignored(directory))
    {
        return Some(root.to_owned());
    }

    // There is no repository, or it ignores this directory, which is then not part of it. In the second case, the
    // search for build files must stay below the repository's root. The outermost one wins, because an inner one may
    // belong to just a part of the build, such as a workspace member. A root that is too wide only costs reruns,
    // whereas one that is too narrow misses inputs.
    let mut outermost_build = None;
    for candidate in candidates {
        if Some(candidate) == repository {
            break;
        }
        if BUILD_FILES.iter().any(|file| candidate.join(file).exists()) {
            outermost_build = Some(candidate);
        }
    }
    outermost_build.map(Path::to_owned)
}

/// The root of the project in which the tests run. Outside any project, this is the working directory.
pub(in crate::api) fn current_root() -> std::io::Result<PathBuf> {
    let directory = std::env::current_dir()?;
    Ok(find_root(&directory).unwrap_or(directory))
}

/// Whether this is `/`, the home directory, the temporary directory, or a directory above one of them. These contain
/// too many unrelated files to be a project.
pub(super) fn is_shared_directory(directory: &Path) -> bool {
    let shared = [std::env::home_dir(), Some(std::env::temp_dir()), Some("/".into())];
    let mut real_paths = shared.into_iter().flatten().flat_map(std::fs::canonicalize);
    real_paths.any(|real_path| real_path.starts_with(directory))
}

/// The name under which the state directory keeps its records about this project.
pub(super) fn project_id(root: &Path) -> String {
    format!("project-{}", digest(root.as_os_str().as_bytes()))
}
