//! Finds the root directory of the project that contains a directory.

use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use super::listing;
use crate::api::inputs::digests::digest;

/// Without a repository, the project reaches up to the outermost directory with one of these.
const BUILD_FILES: [&str; 7] = [
    "Cargo.toml",
    "CMakeLists.txt",
    "Makefile",
    "go.mod",
    "meson.build",
    "package.json",
    "pyproject.toml",
];

/// The root of the repository or build that contains the directory, which must be a real path.
pub(in crate::api) fn find_root(directory: &Path) -> Option<PathBuf> {
    let candidates = || directory.ancestors().take_while(|it| !is_shared_directory(it));
    let mut repository = None;
    for candidate in candidates().filter(|it| it.join(".git").exists()) {
        // A submodule's build may well read its superproject.
        if repository.is_none() || candidate.join(".gitmodules").exists() {
            repository = Some(candidate);
        }
    }
    if repository.is_some_and(|root| root == directory || !listing::is_ignored(directory)) {
        return repository.map(Path::to_owned);
    }
    // An ignored directory is not part of the repository around it.
    let below_repository = candidates().take_while(|it| Some(*it) != repository);
    let builds =
        below_repository.filter(|it| BUILD_FILES.iter().any(|file| it.join(file).exists()));
    builds.last().map(Path::to_owned)
}

/// The root of the project in which the tests run.
pub(in crate::api) fn current_root() -> std::io::Result<PathBuf> {
    let directory = std::env::current_dir()?;
    Ok(find_root(&directory).unwrap_or(directory))
}

/// Whether the directory is the home or temporary directory, or above one of them.
pub(super) fn is_shared_directory(directory: &Path) -> bool {
    let shared = [std::env::home_dir(), Some(std::env::temp_dir()), Some("/".into())];
    shared.into_iter().flatten().flat_map(std::fs::canonicalize).any(|it| it.starts_with(directory))
}

pub(super) fn project_id(root: &Path) -> String {
    format!("project-{}", digest(root.as_os_str().as_bytes()))
}
