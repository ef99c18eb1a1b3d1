//! Imports a user's disk image into the cache under a name.
//!
//! Each import creates a new version, because VMs may be running on the previous one. This file also removes the
//! versions that are no longer needed, and ensures that a derived image and a cached disk never share a name.

use std::path::Path;

use super::alias::{check_alias, check_custom_name};
use super::cache::{self, CacheSlot, DiskOrigin, ImageRecord};
use super::{catalog, download, layer, resolve};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::progress::ProgressSink;
use crate::base::work;
use crate::disk::image::CachedImage;
use crate::model::spec::Arch;
use crate::store::paths::Paths;

/// Imports the file at `path` as the newest version of `alias`. With `with_backing`, the backing files of a qcow2 image
/// are read too.
pub(crate) async fn import_image(
    paths: &Paths,
    path: &Path,
    alias: &str,
    arch: Arch,
    with_backing: bool,
    progress: &ProgressSink,
) -> Result<CachedImage> {
    let alias = catalog::canonical(alias);
    // A catalog name such as `debian-12` is allowed. The import then takes precedence over the published image.
    check_alias(alias)?;
    check_not_derived(paths, alias)?;
    let (path, metadata) = resolve::check_local_file(path)?;

    // A cache *slot* is the set of files for one version of an image. The version "build" never holds a disk. Imports
    // and builds lock it to take turns, so that two of them cannot choose the same version for one name.
    let name_slot = CacheSlot::new(paths, alias, "build", arch);
    let _name_lock = name_slot.lock_for_writing(&format!("is creating {alias}"), progress).await?;
    let version = cache::next_version(paths, alias, arch);
    let slot = CacheSlot::new(paths, alias, &version, arch);
    // The first lock guards the choice of a version, and ends with this future. This one guards that version's files
    // for as long as they are being written.
    let slot_lock = slot.lock_for_writing(&format!("is importing {alias}"), progress).await?;

    let record = ImageRecord {
        digest: cache::file_identity(&path, &metadata),
        ..ImageRecord::new(DiskOrigin::Imported, alias, &version, arch)
    };
    let store = if with_backing { download::store_chain } else { download::store };
    let thread_slot = slot.clone();
    let thread_progress = progress.clone();
    let image = work::run("import an image", move |cancel| {
        // The thread owns the lock, because it may still be writing after this future is dropped.
        let _slot_lock = slot_lock;
        store(&thread_slot, &path, record, &thread_progress, cancel)
    })
    .await?;

    remove_older_versions(paths, alias, arch, &slot)?;
    Ok(image)
}

/// Removes the built and imported versions of `alias` other than `newest`, unless they are in use.
pub(super) fn remove_older_versions(
    paths: &Paths,
    alias: &str,
    arch: Arch,
    newest: &CacheSlot,
) -> Result<()> {
    cache::remove_outdated(paths, |slot, record| {
        record.origin.is_local()
            && record.reference == alias
            && record.arch == arch
            && slot.raw_path() != newest.raw_path()
    })
}

/// Rejects the name of a derived image. Derived images are resolved first, so it would hide the new image.
pub(super) fn check_not_derived(paths: &Paths, alias: &str) -> Result<()> {
    if layer::has_name(paths, alias) {
        return Err(name_taken_error(alias, "a derived image"));
    }
    Ok(())
}

/// Rejects a name for a derived image if a cached or published image already has it.
pub(crate) fn check_derived_name(paths: &Paths, name: &str) -> Result<()> {
    check_custom_name(name)?;
    if cache::all(paths).iter().any(|(_, record)| record.reference == name) {
        return Err(name_taken_error(name, "another image"));
    }
    Ok(())
}

fn name_taken_error(name: &str, owner: &str) -> Error {
    Error::new(ErrorKind::Conflict, format!("the name {name} belongs to {owner}"))
        .hint(format!("choose another name, or run `fleetbox image rm {name}` first"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::images::alias::version_from_time;
    use std::time::SystemTime;

    #[test]
    fn an_image_is_named_by_the_second_it_was_made_in() {
        let time = SystemTime::UNIX_EPOCH + std::time::Duration::from_secs(951_782_405);
        assert_eq!(version_from_time(time), "20000229-000005");
    }

    #[tokio::test]
    async fn an_import_in_the_same_second_does_not_overwrite_an_image() {
        let dir = tempfile::tempdir().unwrap();
        let paths = Paths::at(&dir.path().join("state")).unwrap().open().unwrap();
        let file = dir.path().join("disk.raw");
        let mut sectors = [0; 4096];
        sectors[510..512].copy_from_slice(&[0x55, 0xaa]);
        std::fs::write(&file, sectors).unwrap();
        let silent = ProgressSink::new(drop);
        let mut disks = Vec::new();
        for _ in 0..5 {
            disks.push(
                import_image(&paths, &file, "own", Arch::host(), false, &silent)
                    .await
                    .unwrap()
                    .path,
            );
        }
        assert!(disks.is_sorted_by(|older, newer| older < newer), "{disks:?}");
    }
}
