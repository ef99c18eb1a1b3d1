//! Keeps records valid after their state directory was moved, or archived and extracted again.
//!
//! Records contain absolute paths, because holders of earlier releases read them too. When a record is read, a path into
//! the cache is taken as relative to the state directory that the record is in now.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use super::optional;
use super::paths::Paths;
use crate::base::error::{Error, Result};
use crate::model::record::{ImageStamp, Maker};

const NANOS_PER_SECOND: u64 = 1_000_000_000;

impl ImageStamp {
    /// Whether a file with this stamp is the one that was recorded. tar and zip keep only whole seconds.
    pub(crate) fn matches(&self, recorded: &Self) -> bool {
        let whole_seconds = recorded.modified_ns - recorded.modified_ns % NANOS_PER_SECOND;
        self.size_bytes == recorded.size_bytes
            && [recorded.modified_ns, whole_seconds].contains(&self.modified_ns)
    }
}

/// Points a recorded image path at this state directory's copy of the image.
pub(crate) fn relocate_image(root: &Path, path: &mut PathBuf, stamp: &ImageStamp) {
    let Some(own) = counterpart(root, path, Paths::images) else { return };
    // If only a VM was copied, the image with the same name here may be a different file.
    if !path.exists() || ImageStamp::of(&own).is_ok_and(|now| now.matches(stamp)) {
        *path = own;
    }
}

/// The same for a VMM that fleetbox has downloaded.
pub(super) fn relocate_vmm(root: &Path, maker: &mut Maker) {
    let Some((path, stamp)) = maker.program.rsplit_once(" (") else { return };
    if let Some(own) = counterpart(root, path.as_ref(), Paths::vmms) {
        maker.program = format!("{} ({stamp}", own.display());
    }
}

/// The file in this state directory's `cache` that corresponds to `recorded` in another state directory.
fn counterpart(root: &Path, recorded: &Path, cache: fn(&Paths) -> PathBuf) -> Option<PathBuf> {
    let own = cache(&Paths::at(root).ok()?).join(recorded.file_name()?);
    let corresponds = own != recorded && recorded.ends_with(own.strip_prefix(root).ok()?);
    (corresponds && own.exists()).then_some(own)
}

/// The size of each file in a directory. An extraction that stops early leaves files short or missing, and a short
/// qcow2 layer would silently read as zeros.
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
    sizes.iter().find_map(|(name, size)| {
        let path = dir.join(name);
        let is_whole = path.metadata().is_ok_and(|file| file.len() >= *size);
        (!is_whole).then_some(path)
    })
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
