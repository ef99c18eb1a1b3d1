//! File operations whose errors name the path.

use std::path::Path;

use crate::failure::{Failure, Outcome};

/// Copies a file, and creates the directories above the copy.
pub(crate) fn copy(from: &Path, to: &Path) -> Outcome<()> {
    if let Some(parent) = to.parent() {
        std::fs::create_dir_all(parent).map_err(Failure::io("make", parent))?;
    }
    std::fs::copy(from, to).map_err(Failure::io("copy", from))?;
    Ok(())
}

/// Removes a directory with all of its contents, if it exists.
pub(crate) fn remove_dir_if_exists(dir: &Path) -> Outcome<()> {
    if dir.exists() {
        std::fs::remove_dir_all(dir).map_err(Failure::io("remove", dir))?;
    }
    Ok(())
}
