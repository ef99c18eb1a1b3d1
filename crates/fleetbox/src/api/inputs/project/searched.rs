//! Notices a new file in a directory that a setup has searched for ignored files, as with the wildcard `dist/*.deb`.

use std::collections::BTreeSet;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::listing::is_never_a_source;
use crate::api::inputs::exclusions::InputExclusions;
use crate::api::inputs::scan::{deserialize_path, serialize_path};

/// Only new names count. A missing one may be an output of the setup, which a fresh checkout lacks.
#[derive(Serialize, Deserialize)]
pub(in crate::api) struct SearchedDirectory {
    #[serde(serialize_with = "serialize_path", deserialize_with = "deserialize_path")]
    path: PathBuf,
    /// If this is set, only names with one of these extensions count.
    extensions: Option<BTreeSet<String>>,
    /// The names that counted when the setup ended.
    names: BTreeSet<String>,
}

impl SearchedDirectory {
    pub(super) fn for_any_file(path: &Path) -> Self {
        Self::list(path, None)
    }

    /// Builds and tests leave all kinds of files beside sources. There, a new file must resemble one that was `read`.
    pub(super) fn for_files_like(path: &Path, read: &[&Path]) -> Self {
        Self::list(path, Some(read.iter().map(|it| extension(it)).collect()))
    }

    fn list(path: &Path, extensions: Option<BTreeSet<String>>) -> Self {
        let mut searched = Self { path: path.to_owned(), extensions, names: BTreeSet::new() };
        searched.names = searched.files().map(|file| name(&file)).collect();
        searched
    }

    pub(in crate::api) fn name_count(&self) -> usize {
        self.names.len()
    }

    pub(in crate::api) fn new_file(&self, exclusions: &InputExclusions) -> Option<PathBuf> {
        self.files()
            .find(|file| !self.names.contains(&name(file)) && !exclusions.excludes_path(file))
    }

    fn files(&self) -> impl Iterator<Item = PathBuf> {
        let entries = self.path.read_dir().into_iter().flatten().flatten();
        let candidates = entries.filter(|it| !is_never_a_source(it.file_name().as_bytes()));
        candidates.map(|it| it.path()).filter(|file| {
            self.extensions.as_ref().is_none_or(|counted| counted.contains(&extension(file)))
        })
    }
}

fn name(file: &Path) -> String {
    file.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

fn extension(file: &Path) -> String {
    file.extension().unwrap_or_default().to_string_lossy().into_owned()
}
