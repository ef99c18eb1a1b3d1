//! Turns host paths into the names that messages use.

use std::path::Path;

/// A path for a message: relative if it is inside the working directory.
pub(super) fn display_name(path: &Path) -> String {
    format!("{:.500}", display_name_from(&std::env::current_dir().unwrap_or_default(), path))
}

/// Like [`display_name`], but different paths always get different names.
pub(super) fn display_name_from(directory: &Path, path: &Path) -> String {
    let relative = path.strip_prefix(directory).ok().filter(|it| !it.as_os_str().is_empty());
    let path = relative.unwrap_or(path);
    path.to_str().map_or_else(|| format!("{path:?}"), str::to_owned)
}
