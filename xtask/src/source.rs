//! Reads the workspace's Rust files for `tidy`, and separates their code from comments and unit tests.

use std::path::{Path, PathBuf};

use crate::failure::{Failure, Outcome};
use crate::fs;

/// The library's source directory, relative to the workspace.
pub(crate) const LIBRARY_DIR: &str = "crates/fleetbox/src/";

/// A Rust file.
pub(crate) struct Source {
    /// Relative to the workspace.
    pub path: String,
    pub text: String,
}

/// A line that is neither a comment nor part of the file's unit tests.
pub(crate) struct CodeLine<'a> {
    /// The first line of a file is number 1.
    pub number: usize,
    /// The line without its indentation.
    pub text: &'a str,
    pub is_indented: bool,
    /// The line before this one, with its indentation.
    pub previous: &'a str,
}

impl Source {
    /// Reads all Rust files of the crates, the fuzz targets and xtask.
    pub(crate) fn read_all(root: &Path) -> Outcome<Vec<Self>> {
        let mut sources = Vec::new();
        for dir in ["crates", "fuzz", "xtask"] {
            read_dir(root, &root.join(dir), &mut sources)?;
        }
        Ok(sources)
    }

    /// Returns the path below [`LIBRARY_DIR`], or `None` if the file is not in the library or only contains tests.
    pub(crate) fn library_path(&self) -> Option<&str> {
        let path = self.path.strip_prefix(LIBRARY_DIR)?;
        let is_test = path.contains("/tests/") || path.ends_with("/tests.rs");
        if is_test { None } else { Some(path) }
    }

    /// Returns the lines of code. It relies on the convention that `mod tests` is the last item of a file.
    pub(crate) fn code_lines(&self) -> Vec<CodeLine<'_>> {
        let mut lines = Vec::new();
        let mut previous = "";
        for (index, line) in self.text.lines().enumerate() {
            if line.starts_with("mod tests {") {
                break;
            }
            let text = line.trim_start();
            if !text.starts_with("//") {
                let is_indented = text.len() < line.len();
                lines.push(CodeLine { number: index + 1, text, is_indented, previous });
            }
            previous = line;
        }
        lines
    }
}

/// Adds the Rust files below `dir` in sorted order, without entering build directories.
fn read_dir(root: &Path, dir: &Path, sources: &mut Vec<Source>) -> Outcome<()> {
    let mut paths: Vec<PathBuf> = Vec::new();
    for entry in dir.read_dir().map_err(Failure::io("list", dir))? {
        paths.push(entry.map_err(Failure::io("list", dir))?.path());
    }
    paths.sort();

    for path in paths {
        if path.is_dir() {
            if !path.ends_with("target") {
                read_dir(root, &path, sources)?;
            }
        } else if fs::has_extension(&path, "rs") {
            let text = fs::read_text(&path)?;
            let path = path.strip_prefix(root).unwrap_or(&path).to_string_lossy().into_owned();
            sources.push(Source { path, text });
        }
    }
    Ok(())
}
