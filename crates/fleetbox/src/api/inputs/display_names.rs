//! Turns the paths of a setup's inputs into the names that messages use, as in "src/main.c changed".
//!
//! A *setup* prepares the VMs of a test. Its result is cached as a snapshot, and reused while its *inputs*, the host
//! files and variables that it depends on, are unchanged.

use std::path::Path;

const NAME_CHARS_MAX: usize = 500;

/// Formats a path for a message. It is made relative if it is inside the working directory, and cut off if it is long.
pub(super) fn display_name(path: &Path) -> String {
    let working_directory = std::env::current_dir().unwrap_or_default();
    let name = display_name_from(&working_directory, path);
    format!("{name:.NAME_CHARS_MAX$}")
}

/// Like [`display_name`], but relative to `directory` and never cut off, so different paths always get different names.
pub(super) fn display_name_from(directory: &Path, path: &Path) -> String {
    let path = match path.strip_prefix(directory) {
        Ok(relative) if !relative.as_os_str().is_empty() => relative,
        _ => path,
    };
    match path.to_str() {
        Some(text) => text.to_owned(),
        // `Debug` escapes invalid UTF-8, whereas a lossy conversion could give two paths the same name.
        None => format!("{path:?}"),
    }
}
