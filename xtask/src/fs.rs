//! File operations whose errors name the path.

use std::path::{Path, PathBuf};

use tempfile::TempDir;

use crate::failure::{Failure, Outcome};

pub(crate) fn read_text(path: &Path) -> Outcome<String> {
    std::fs::read_to_string(path).map_err(Failure::io("read", path))
}

pub(crate) fn read_bytes(path: &Path) -> Outcome<Vec<u8>> {
    std::fs::read(path).map_err(Failure::io("read", path))
}

/// Writes a file, and creates the directories above it.
pub(crate) fn write(path: &Path, content: impl AsRef<[u8]>) -> Outcome<()> {
    create_parent(path)?;
    std::fs::write(path, content).map_err(Failure::io("write", path))
}

/// Copies a file, and creates the directories above the copy.
pub(crate) fn copy(from: &Path, to: &Path) -> Outcome<()> {
    create_parent(to)?;
    std::fs::copy(from, to).map_err(Failure::io("copy", from))?;
    Ok(())
}

/// Moves a file or a directory, and creates the directories above its new path.
pub(crate) fn rename(from: &Path, to: &Path) -> Outcome<()> {
    create_parent(to)?;
    let message = format!("cannot move {} to {}", from.display(), to.display());
    std::fs::rename(from, to).map_err(Failure::context(message))
}

/// Creates a directory and all directories above it, unless they exist.
pub(crate) fn create_dir(dir: &Path) -> Outcome<()> {
    std::fs::create_dir_all(dir).map_err(Failure::io("make", dir))
}

fn create_parent(path: &Path) -> Outcome<()> {
    match path.parent() {
        Some(parent) => create_dir(parent),
        None => Ok(()),
    }
}

/// Removes a directory with all of its contents, if it exists.
pub(crate) fn remove_dir_if_exists(dir: &Path) -> Outcome<()> {
    if dir.exists() {
        std::fs::remove_dir_all(dir).map_err(Failure::io("remove", dir))?;
    }
    Ok(())
}

pub(crate) fn temp_dir() -> Outcome<TempDir> {
    tempfile::tempdir().map_err(Failure::context("cannot make a temporary directory"))
}

/// Creates a temporary directory in `parent`, which must exist.
pub(crate) fn temp_dir_in(parent: &Path) -> Outcome<TempDir> {
    tempfile::tempdir_in(parent).map_err(Failure::io("make a directory in", parent))
}

/// Lists the files at any depth below a directory, sorted and relative to it. A missing directory has none.
pub(crate) fn list_files(dir: &Path) -> Outcome<Vec<PathBuf>> {
    let Ok(entries) = dir.read_dir() else { return Ok(Vec::new()) };
    let mut files = Vec::new();
    for entry in entries {
        let entry = entry.map_err(Failure::io("list", dir))?;
        let name = PathBuf::from(entry.file_name());
        if entry.path().is_dir() {
            for file in list_files(&entry.path())? {
                files.push(name.join(file));
            }
        } else {
            files.push(name);
        }
    }
    files.sort();
    Ok(files)
}

pub(crate) fn has_extension(path: &Path, extension: &str) -> bool {
    path.extension().is_some_and(|actual| actual == extension)
}
