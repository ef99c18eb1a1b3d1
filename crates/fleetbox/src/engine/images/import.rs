//! Owns the names and versions of images that are imported or built on this host, and replacing an older one by a newer
//! one. It must not read the content of an image.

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

pub(crate) async fn import_at(
    paths: &Paths,
    path: &Path,
    alias: &str,
    arch: Arch,
    with_backing: bool,
    progress: &ProgressSink,
) -> Result<CachedImage> {
    let alias = catalog::canonical(alias);
    check_alias(alias)?;
    check_not_derived(paths, alias)?;
    let (path, metadata) = resolve::check_local_file(path)?;
    let turn = CacheSlot::new(paths, alias, "build", arch);
    let _turn = turn.lock_for_writing(&format!("is creating {alias}"), progress).await?;
    let snapshot = cache::next_version(paths, alias, arch);
    let slot = CacheSlot::new(paths, alias, &snapshot, arch);
    let held = slot.lock_for_writing(&format!("is importing {alias}"), progress).await?;
    let digest = cache::file_identity(&path, &metadata);
    let record = ImageRecord::new(DiskOrigin::Imported, alias, &snapshot, arch);
    let store = if with_backing { download::store_chain } else { download::store };
    let (thread_slot, sink) = (slot.clone(), progress.clone());
    let image = work::run("import an image", move |cancel| {
        let _held = held;
        store(&thread_slot, &path, ImageRecord { digest, ..record }, &sink, cancel)
    })
    .await?;
    remove_older_versions(paths, alias, arch, &slot)?;
    Ok(image)
}

/// Removes the local images that a newer one of the same name replaces, except those in use.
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

/// Refuses a name that a derived image has: the derived image would hide the other one.
pub(super) fn check_not_derived(paths: &Paths, alias: &str) -> Result<()> {
    check_free(alias, "a derived image", !layer::has_name(paths, alias))
}

/// Refuses a name for a derived image if a cached or published image has it.
pub(crate) fn check_derived_name(paths: &Paths, name: &str) -> Result<()> {
    check_custom_name(name)?;
    let is_free = cache::all(paths).iter().all(|(_, record)| record.reference != name);
    check_free(name, "another image", is_free)
}

fn check_free(name: &str, owner: &str, is_free: bool) -> Result<()> {
    if is_free {
        return Ok(());
    }
    Err(Error::new(ErrorKind::Conflict, format!("the name {name} belongs to {owner}"))
        .hint(format!("choose another name, or run `fleetbox image rm {name}` first")))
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
                import_at(&paths, &file, "own", Arch::host(), false, &silent).await.unwrap().path,
            );
        }
        assert!(disks.is_sorted_by(|older, newer| older < newer), "{disks:?}");
    }
}
