//! Finds sample files for compatibility tests. The repository's `releases/` directory contains one subdirectory for
//! each release, with samples of the data that the release wrote.

use std::path::{Path, PathBuf};

/// Returns the path of the sample called `name` in each release that has one. Panics if no release does.
pub(crate) fn samples(name: &str) -> Vec<PathBuf> {
    let releases = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../releases").read_dir().unwrap();
    let paths = releases.map(|release| release.unwrap().path().join(name));
    let found: Vec<_> = paths.filter(|path| path.exists()).collect();
    assert!(!found.is_empty(), "no release has {name}");
    found
}

pub(crate) fn read_json(path: &Path) -> serde_json::Value {
    serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap()
}
