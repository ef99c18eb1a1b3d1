//! Keeps records valid after their state directory was moved, or was archived and extracted again, as by a CI cache.
//!
//! Records contain absolute paths, because they are also read by holders (the background processes that run VMs) of
//! earlier releases. So when a record is read, a path into the cache of another state directory is redirected to the
//! same file in the current one. This file also allows for the timestamps that an archive rounds, and detects files
//! that an interrupted extraction left incomplete.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use super::optional;
use super::paths::Paths;
use crate::base::error::{Error, Result};
use crate::model::record::{ImageStamp, Maker};

const NANOS_PER_SECOND: u64 = 1_000_000_000;

impl ImageStamp {
    /// Whether a file that now has this stamp, which is its size and modification time, is the same as the one that was
    /// `recorded`.
    pub(crate) fn matches(&self, recorded: &Self) -> bool {
        // tar and zip only keep whole seconds, so the time may have been rounded down.
        let rounded_ns = recorded.modified_ns - recorded.modified_ns % NANOS_PER_SECOND;
        let is_same_time =
            self.modified_ns == recorded.modified_ns || self.modified_ns == rounded_ns;
        self.size_bytes == recorded.size_bytes && is_same_time
    }
}

/// Redirects a recorded image path to this state directory's copy of the image, if there is one.
pub(crate) fn relocate_image(state_dir: &Path, path: &mut PathBuf, stamp: &ImageStamp) {
    let Some(local_copy) = counterpart(state_dir, path, Paths::images) else { return };
    // If only a VM was copied here, the local image with the same name may be a different file. So keep the recorded
    // path while it still exists, unless the local image has the recorded stamp. If the recorded path is gone, the
    // local image is the only candidate, and a start checks its stamp before using it.
    if !path.exists() || ImageStamp::of(&local_copy).is_ok_and(|local| local.matches(stamp)) {
        *path = local_copy;
    }
}

/// Redirects the path of the VMM that saved a snapshot, if fleetbox downloaded that VMM into the state directory.
pub(super) fn relocate_vmm(state_dir: &Path, maker: &mut Maker) {
    // `program` has the form `PATH (SIZE, TIME)`. Only the path changes, so the size and time still reveal a local copy
    // that is a different program.
    let Some((path, size_and_time)) = maker.program.rsplit_once(" (") else { return };
    if let Some(local_copy) = counterpart(state_dir, path.as_ref(), Paths::vmms) {
        maker.program = format!("{} ({size_and_time}", local_copy.display());
    }
}

/// If `recorded` is in a cache directory of another state directory, returns the existing file with the same name in
/// this one. `cache_dir` selects the cache directory.
fn counterpart(
    state_dir: &Path,
    recorded: &Path,
    cache_dir: fn(&Paths) -> PathBuf,
) -> Option<PathBuf> {
    let paths = Paths::at(state_dir).ok()?;
    let local_copy = cache_dir(&paths).join(recorded.file_name()?);
    if local_copy == recorded {
        return None;
    }

    // The old state directory is unknown, so recognize its files by the end of their path, such as `cache/images/NAME`.
    // This leaves alone a file outside any cache that merely has the same name.
    let relative_path = local_copy.strip_prefix(state_dir).ok()?;
    if recorded.ends_with(relative_path) && local_copy.exists() { Some(local_copy) } else { None }
}

/// The size of each file in a directory, to be stored for [`truncated_file`]. An interrupted extraction leaves files
/// short or missing, and the missing part of a qcow2 layer would silently read as zeros.
pub(crate) fn file_sizes(dir: &Path) -> Result<BTreeMap<String, u64>> {
    let mut sizes = BTreeMap::new();
    for entry in optional::entries(dir)? {
        let metadata = entry.metadata().map_err(|e| Error::io("read", &entry.path(), e))?;
        if metadata.is_file() {
            sizes.insert(entry.file_name().to_string_lossy().into_owned(), metadata.len());
        }
    }
    Ok(sizes)
}

/// The first file that is missing, or shorter than [`file_sizes`] recorded.
pub(crate) fn truncated_file(dir: &Path, sizes: &BTreeMap<String, u64>) -> Option<PathBuf> {
    for (name, recorded_size) in sizes {
        let path = dir.join(name);
        let is_complete = path.metadata().is_ok_and(|file| file.len() >= *recorded_size);
        if !is_complete {
            return Some(path);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stamp_may_lose_its_nanoseconds_but_not_change_them() {
        let stamp = |size_bytes, modified_ns| ImageStamp { size_bytes, modified_ns };
        let recorded = stamp(5, 7_000_000_123);
        assert!(recorded.matches(&recorded) && stamp(5, 7_000_000_000).matches(&recorded));
        for changed in [stamp(4, 7_000_000_000), stamp(5, 7_000_000_124), stamp(5, 8_000_000_000)] {
            assert!(!changed.matches(&recorded), "{changed:?}");
        }
    }

    #[test]
    fn an_image_follows_its_state_directory_unless_it_is_another_file() {
        let base = tempfile::tempdir().unwrap();
        let [old, new] = ["old", "newer"].map(|root| {
            let image = base.path().join(root).join("cache/images/i.raw");
            std::fs::create_dir_all(image.parent().unwrap()).unwrap();
            std::fs::write(&image, root).unwrap();
            image
        });
        let stamp = ImageStamp::of(&old).unwrap();
        let relocated = || {
            let mut path = old.clone();
            relocate_image(&base.path().join("newer"), &mut path, &stamp);
            path
        };
        assert_eq!(relocated(), old);
        std::fs::rename(&old, &new).unwrap();
        assert_eq!(relocated(), new);
    }

    #[test]
    fn a_downloaded_vmm_moves_and_an_installed_one_stays() {
        let root = tempfile::tempdir().unwrap();
        let own = Paths::at(root.path()).unwrap().vmm("vmm");
        std::fs::create_dir_all(own.parent().unwrap()).unwrap();
        std::fs::write(&own, "").unwrap();
        for (recorded, expected) in
            [("/old/cache/monitors/vmm", own.to_str().unwrap()), ("/usr/bin/vmm", "/usr/bin/vmm")]
        {
            let mut maker = Maker {
                backend: crate::model::machine::Backend::CloudHypervisor,
                program: format!("{recorded} (0 bytes, 1)"),
                machine: String::new(),
                host: String::new(),
            };
            relocate_vmm(root.path(), &mut maker);
            assert_eq!(maker.program, format!("{expected} (0 bytes, 1)"));
        }
    }
}
