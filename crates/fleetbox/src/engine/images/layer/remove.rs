//! Owns removing layers: those of an unwanted image, those that were not used for long, and those that killed processes
//! left half made. It must not decide how much space layers may take.

use std::collections::HashSet;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use super::name::{find_key, name_records, unusable_names};
use super::{Layer, all, dir, disk_bytes, keys, lock_path};
use crate::base::error::{Error, ErrorKind, Result};
use crate::model::image::PREFIX;
use crate::model::spec::Arch;
use crate::store::paths::Paths;
use crate::store::whole::{GONE, HALF_MADE};
use crate::store::{lock, optional, record};

/// Removes the layers that are based on the raw image at `path`, because they are useless without it.
pub(in crate::engine::images) async fn remove_on_image(paths: &Paths, path: &Path) -> Result<u64> {
    let mut freed_bytes = 0;
    for layer in all(paths).into_iter().filter(|layer| optional::is_same(&layer.image_path, path)) {
        for named in name_records(paths).into_iter().filter(|named| named.key == layer.key) {
            named.remove(paths)?;
        }
        freed_bytes += lock_and_remove(paths, &layer.key).await?;
    }
    Ok(freed_bytes)
}

/// Removes the derived image with that name or key, and the layers below it that nothing else needs. Returns `None` if
/// there is no such image. VMs that were made from it keep all the files they need.
pub(in crate::engine::images) async fn remove(
    paths: &Paths,
    reference: &str,
    force: bool,
) -> Result<Option<u64>> {
    let (own, others): (Vec<_>, Vec<_>) =
        unusable_names(paths).into_iter().partition(|name| name.is_named(reference));
    let named: Vec<_> =
        name_records(paths).into_iter().filter(|named| named.name == reference).collect();
    let is_derived = !named.is_empty() || reference.starts_with(PREFIX);
    if let Some(other) = others.first().filter(|_| is_derived && !force) {
        let message =
            format!("the unusable image {} may need the layers of {reference}", other.reference);
        return Err(Error::new(ErrorKind::Conflict, message).hint(
            "`fleetbox image ls` shows why it is unusable; --force removes the layers anyway",
        ));
    }
    own.iter().try_for_each(|name| optional::remove_file(&name.record))?;
    let mut doomed = Vec::new();
    for named in named {
        named.remove(paths)?;
        doomed.push(named.key);
    }
    if reference.starts_with(PREFIX) {
        // A reference by key is the same for all architectures.
        doomed.extend(find_key(paths, reference, Arch::host())?);
    }
    if doomed.is_empty() && own.is_empty() {
        return Ok(None);
    }
    let mut freed_bytes = 0;
    for key in doomed {
        let mut next = Some(key);
        while let Some(key) = next {
            if name_records(paths).iter().any(|named| named.key == key) {
                break;
            }
            let layers = all(paths);
            if layers.iter().any(|layer| layer.parent.as_deref() == Some(&key)) {
                break;
            }
            next = layers.into_iter().find(|l| l.key == key).and_then(|layer| layer.parent);
            freed_bytes += lock_and_remove(paths, &key).await?;
        }
    }
    Ok(Some(freed_bytes))
}

async fn lock_and_remove(paths: &Paths, key: &str) -> Result<u64> {
    let _held = lock::lock(&lock_path(paths, key), || ()).await?;
    remove_locked(paths, key)
}

/// Removes a layer and its lock's file, and returns the bytes of disk that this frees. The directory is renamed first,
/// so that a kill leaves no half of a layer under its name. The caller holds the layer's lock.
fn remove_locked(paths: &Paths, key: &str) -> Result<u64> {
    let (dir, gone) = (dir(paths, key), paths.layers().join(format!("{GONE}{key}")));
    let freed_bytes = disk_bytes(&dir, |m| m.nlink() == 1);
    remove_dir_and_kernel(paths, &gone)?;
    optional::rename(&dir, &gone)?;
    remove_dir_and_kernel(paths, &gone)?;
    optional::remove_file(&lock_path(paths, key))?;
    Ok(freed_bytes)
}

/// Removes a layer's directory, and the kernel that was extracted from the layer unless a VM needs it.
pub(super) fn remove_dir_and_kernel(paths: &Paths, dir: &Path) -> Result<()> {
    if let Ok(Some(layer)) = Layer::read(dir)
        && !is_used_by_vm(paths, &layer.digest)?
    {
        optional::remove_dir(&paths.kernels().join(layer.digest))?;
    }
    optional::remove_dir(dir)
}

/// Whether a VM was or may have been made from the layer with that digest. Such a VM boots the layer's kernel.
fn is_used_by_vm(paths: &Paths, digest: &str) -> Result<bool> {
    Ok(record::all(paths)?.into_iter().any(|vm| vm.ok().is_none_or(|vm| vm.image_digest == digest)))
}

/// The directories of all layers, with the time of the last use and whether the layer may go: it has no name,
/// and its record and those of all names can be read.
pub(crate) fn eviction_candidates(paths: &Paths) -> Vec<(PathBuf, SystemTime, bool)> {
    let named: HashSet<String> = name_records(paths).into_iter().map(|named| named.key).collect();
    let knows_all = unusable_names(paths).is_empty();
    let may_go =
        |key: &String| knows_all && !named.contains(key) && Layer::read(&dir(paths, key)).is_ok();
    let dirs = keys(paths).into_iter().map(|key| (dir(paths, &key), may_go(&key)));
    dirs.map(|(dir, may_go)| (dir.clone(), last_used(&dir), may_go)).collect()
}

/// Removes the layer in that directory, unless another process has its lock.
pub(crate) fn evict(paths: &Paths, dir: &Path) -> Result<()> {
    let key = dir.file_name().unwrap_or_default().to_string_lossy();
    match lock::try_lock(&lock_path(paths, &key))? {
        Some(_held) => remove_locked(paths, &key).map(drop),
        None => Ok(()),
    }
}

/// Removes the layers that killed processes left half made or half removed, and the locks of layers that do not exist.
/// Returns the removed directories.
pub(crate) fn remove_half_made(paths: &Paths) -> Result<Vec<PathBuf>> {
    let (mut removed, mut locks) = (Vec::new(), Vec::new());
    for entry in optional::entries(&paths.layers())? {
        let name = entry.file_name().to_string_lossy().into_owned();
        locks.extend(name.strip_suffix(".lock").map(str::to_owned));
        let key = name.strip_prefix(HALF_MADE).or_else(|| name.strip_prefix(GONE));
        if let Some(key) = key
            && let Some(_held) = lock::try_lock(&lock_path(paths, key))?
        {
            remove_dir_and_kernel(paths, &entry.path())?;
            removed.push(entry.path());
        }
    }
    for key in locks.into_iter().filter(|key| !dir(paths, key).exists()) {
        let path = lock_path(paths, &key);
        if let Some(_held) = lock::try_lock(&path)? {
            optional::remove_file(&path)?;
        }
    }
    Ok(removed)
}

/// The time at which the layer was made or last used.
fn last_used(dir: &Path) -> SystemTime {
    let modified = dir.join("used").metadata().and_then(|metadata| metadata.modified());
    modified.unwrap_or(SystemTime::UNIX_EPOCH)
}
