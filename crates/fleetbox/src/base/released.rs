//! Finds the samples in `releases/`, for compatibility tests.

use std::path::{Path, PathBuf};

/// The sample of this name from each release that has one.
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
