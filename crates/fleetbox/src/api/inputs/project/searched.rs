//! Notices a new file in a directory that a setup has searched for git-ignored files.
//!
//! A setup that installs `dist/*.deb` depends on the packages that it has read, but also on there being no others. So
//! the setup's manifest (the stored list of its inputs) includes the names in `dist`, and a new name makes the setup
//! run again. A missing name does not, because it may be an output of the setup, which a fresh checkout lacks.
//!
//! A *setup* prepares the VMs of a test. Its result is cached as a snapshot, and reused while its *inputs*, the host
//! files and variables that it depends on, are unchanged.

use std::collections::BTreeSet;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::listing::is_never_a_source;
use crate::api::inputs::exclusions::InputExclusions;
use crate::api::inputs::scan::{deserialize_path, serialize_path};

/// The listing of one directory at the end of a setup.
#[derive(Serialize, Deserialize)]
pub(in crate::api) struct SearchedDirectory {
    #[serde(serialize_with = "serialize_path", deserialize_with = "deserialize_path")]
    path: PathBuf,
    /// If this is set, only files with one of these extensions count.
    extensions: Option<BTreeSet<String>>,
    /// The names of the files that counted when the setup ended.
    names: BTreeSet<String>,
}

impl SearchedDirectory {
    /// Lists a directory without sources, in which any new file counts.
    pub(super) fn for_any_file(path: &Path) -> Self {
        Self::list(path, None)
    }

    /// Lists a directory that also contains sources. Builds and tests leave all kinds of files there, so a new file
    /// only counts if it has the same extension as one of the `read_files`.
    pub(super) fn for_files_like(path: &Path, read_files: &[&Path]) -> Self {
        let extensions = read_files.iter().map(|file| extension(file)).collect();
        Self::list(path, Some(extensions))
    }

    fn list(path: &Path, extensions: Option<BTreeSet<String>>) -> Self {
        let mut searched = Self { path: path.to_owned(), extensions, names: BTreeSet::new() };
        searched.names = searched.files().map(|file| name(&file)).collect();
        searched
    }

    pub(in crate::api) fn name_count(&self) -> usize {
        self.names.len()
    }

    /// Returns a file that has appeared since the setup ended.
    pub(in crate::api) fn new_file(&self, exclusions: &InputExclusions) -> Option<PathBuf> {
        self.files()
            .find(|file| !self.names.contains(&name(file)) && !exclusions.excludes_path(file))
    }

    /// The files that count and are in the directory now. A missing or unreadable directory has none.
    fn files(&self) -> impl Iterator<Item = PathBuf> {
        let entries = self.path.read_dir().into_iter().flatten().flatten();
        entries.map(|entry| entry.path()).filter(|file| self.counts(file))
    }

    fn counts(&self, file: &Path) -> bool {
        if is_never_a_source(file.file_name().unwrap_or_default().as_bytes()) {
            return false;
        }
        self.extensions.as_ref().is_none_or(|extensions| extensions.contains(&extension(file)))
    }
}

fn name(file: &Path) -> String {
    file.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

fn extension(file: &Path) -> String {
    file.extension().unwrap_or_default().to_string_lossy().into_owned()
}
