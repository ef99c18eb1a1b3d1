//! Removes the layers of derived images: on a user's request, to free cache space, or after a process was killed.
//!
//! VMs have their own hard links to the layer files that they use, so removing a layer never breaks a VM. The cache's
//! size limit is enforced by `snapshot::keep_within_budget`, which chooses the layers to evict.

use std::collections::HashSet;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use super::name::{find_key, name_records, unusable_names};
use super::{Layer, USED, all, dir, disk_bytes, keys, lock_path};
use crate::base::error::{Error, ErrorKind, Result};
use crate::model::image::PREFIX;
use crate::model::spec::Arch;
use crate::store::paths::Paths;
use crate::store::whole::{GONE, STAGING_PREFIX};
use crate::store::{lock, optional, record};

/// The facts about a layer that decide whether and when it is evicted.
pub(crate) struct LayerUsage {
    pub dir: PathBuf,
    pub last_used: SystemTime,
    pub is_evictable: bool,
}

/// Removes the layers that are based on the raw image at `path`, because they are useless without it. Returns the
/// number of bytes freed.
pub(in crate::engine::images) async fn remove_on_image(paths: &Paths, path: &Path) -> Result<u64> {
    let mut freed_bytes = 0;
    for layer in all(paths) {
        // This compares the files, since the state directory can be reached by several paths.
        if !optional::is_same(&layer.image_path, path) {
            continue;
        }
        for name_record in name_records(paths) {
            if name_record.key == layer.key {
                name_record.remove(paths)?;
            }
        }
        freed_bytes += lock_and_remove(paths, &layer.key).await?;
    }
    Ok(freed_bytes)
}

/// Removes the derived image with this name or `derived:` reference, along with the layers that only it needs. Returns
/// the number of bytes freed, or `None` if the reference is not a derived image.
pub(in crate::engine::images) async fn remove(
    paths: &Paths,
    reference: &str,
    force: bool,
) -> Result<Option<u64>> {
    // An *unusable* name is one whose record is unreadable. Its file name still tells whether it is `reference`.
    let (unreadable_matches, unreadable_others): (Vec<_>, Vec<_>) =
        unusable_names(paths).into_iter().partition(|name| name.is_named(reference));
    // A name has one record for each architecture.
    let readable_matches: Vec<_> =
        name_records(paths).into_iter().filter(|record| record.name == reference).collect();
    let is_key_reference = reference.starts_with(PREFIX);

    // Another name with an unreadable record could point to any of the layers that we are about to remove.
    let may_remove_layers = !readable_matches.is_empty() || is_key_reference;
    if may_remove_layers
        && !force
        && let Some(other) = unreadable_others.first()
    {
        let message =
            format!("the unusable image {} may need the layers of {reference}", other.reference);
        return Err(Error::new(ErrorKind::Conflict, message).hint(
            "`fleetbox image ls` shows why it is unusable; --force removes the layers anyway",
        ));
    }

    // Remove the names first, because a layer stays as long as any name points to it.
    for name in &unreadable_matches {
        optional::remove_file(&name.record)?;
    }
    let mut top_keys = Vec::new();
    for name_record in readable_matches {
        name_record.remove(paths)?;
        top_keys.push(name_record.key);
    }
    // The architecture only matters for looking up a name, not a key.
    if is_key_reference && let Some(key) = find_key(paths, reference, Arch::host())? {
        top_keys.push(key);
    }
    if top_keys.is_empty() && unreadable_matches.is_empty() {
        return Ok(None);
    }

    let mut freed_bytes = 0;
    for key in top_keys {
        freed_bytes += remove_unneeded_chain(paths, key).await?;
    }
    Ok(Some(freed_bytes))
}

/// Removes a layer, then its parent, and so on. It stops at the first layer that has a name or another child.
async fn remove_unneeded_chain(paths: &Paths, top_key: String) -> Result<u64> {
    let mut freed_bytes = 0;
    let mut next_key = Some(top_key);
    while let Some(key) = next_key {
        let is_named = name_records(paths).iter().any(|record| record.key == key);
        if is_named {
            break;
        }
        let layers = all(paths);
        let has_child = layers.iter().any(|layer| layer.parent.as_ref() == Some(&key));
        if has_child {
            break;
        }

        next_key = layers.into_iter().find(|layer| layer.key == key).and_then(|layer| layer.parent);
        freed_bytes += lock_and_remove(paths, &key).await?;
    }
    Ok(freed_bytes)
}

async fn lock_and_remove(paths: &Paths, key: &str) -> Result<u64> {
    let _lock = lock::lock(&lock_path(paths, key), || ()).await?;
    remove_locked(paths, key)
}

/// Removes a layer and its lock file, and returns the number of bytes freed. The caller holds the layer's lock.
fn remove_locked(paths: &Paths, key: &str) -> Result<u64> {
    let dir = dir(paths, key);
    // A file that a VM or another layer also links to stays on the disk.
    let freed_bytes = disk_bytes(&dir, |metadata| metadata.nlink() == 1);

    // The directory is first renamed with the prefix `GONE`, so that a killed process cannot leave a partial layer
    // under its key. An earlier removal may have been killed and left a directory with that temporary name.
    let renamed = paths.layers().join(format!("{GONE}{key}"));
    remove_dir_and_kernel(paths, &renamed)?;
    // The `optional` functions accept a missing file: another process may have removed the layer before we got the
    // lock.
    optional::rename(&dir, &renamed)?;
    remove_dir_and_kernel(paths, &renamed)?;

    optional::remove_file(&lock_path(paths, key))?;
    Ok(freed_bytes)
}

/// Removes a layer's directory. The kernel that was extracted from the layer goes too, unless a VM still boots it.
pub(super) fn remove_dir_and_kernel(paths: &Paths, dir: &Path) -> Result<()> {
    if let Ok(Some(layer)) = Layer::read(dir)
        && !is_used_by_vm(paths, &layer.digest)?
    {
        optional::remove_dir(&paths.kernels().join(layer.digest))?;
    }
    optional::remove_dir(dir)
}

/// Whether a VM was created from the layer with this digest. A VM with an unreadable record counts too.
fn is_used_by_vm(paths: &Paths, digest: &str) -> Result<bool> {
    let vms = record::all(paths)?;
    Ok(vms.iter().any(|vm| match vm {
        Ok(vm) => vm.image_digest == digest,
        Err(_) => true,
    }))
}

/// Lists all layers for cache eviction. Only a layer that has no name and a readable record may be evicted.
pub(crate) fn eviction_candidates(paths: &Paths) -> Vec<LayerUsage> {
    let named_keys: HashSet<String> =
        name_records(paths).into_iter().map(|record| record.key).collect();
    // An unreadable name could point to any layer, so it protects all of them.
    let are_names_readable = unusable_names(paths).is_empty();

    let mut layers = Vec::new();
    for key in keys(paths) {
        let dir = dir(paths, &key);
        let is_evictable =
            are_names_readable && !named_keys.contains(&key) && Layer::read(&dir).is_ok();
        layers.push(LayerUsage { last_used: last_used(&dir), dir, is_evictable });
    }
    layers
}

/// When the layer was created or last used, which is the modification time of its empty `USED` file. A layer without
/// that file counts as the oldest.
fn last_used(dir: &Path) -> SystemTime {
    let modified = dir.join(USED).metadata().and_then(|metadata| metadata.modified());
    modified.unwrap_or(SystemTime::UNIX_EPOCH)
}

/// Removes the layer in `dir`, unless another process holds its lock.
pub(crate) fn evict(paths: &Paths, dir: &Path) -> Result<()> {
    let key = dir.file_name().unwrap_or_default().to_string_lossy();
    if let Some(_lock) = lock::try_lock(&lock_path(paths, &key))? {
        remove_locked(paths, &key)?;
    }
    Ok(())
}

/// Removes the layers that killed processes were creating or removing, and the lock files of layers that do not exist.
/// Returns the removed directories.
pub(crate) fn remove_half_made(paths: &Paths) -> Result<Vec<PathBuf>> {
    let mut removed = Vec::new();
    let mut keys_with_lock_file = Vec::new();
    for entry in optional::entries(&paths.layers())? {
        let name = entry.file_name().to_string_lossy().into_owned();
        if let Some(key) = name.strip_suffix(".lock") {
            keys_with_lock_file.push(key.to_owned());
        }
        // A process holds the layer's lock while it works on such a directory, so a free lock means it was abandoned.
        let unfinished_key = name.strip_prefix(STAGING_PREFIX).or_else(|| name.strip_prefix(GONE));
        if let Some(key) = unfinished_key
            && let Some(_lock) = lock::try_lock(&lock_path(paths, key))?
        {
            remove_dir_and_kernel(paths, &entry.path())?;
            removed.push(entry.path());
        }
    }

    for key in keys_with_lock_file {
        let path = lock_path(paths, &key);
        if !dir(paths, &key).exists()
            && let Some(_lock) = lock::try_lock(&path)?
        {
            optional::remove_file(&path)?;
        }
    }
    Ok(removed)
}
