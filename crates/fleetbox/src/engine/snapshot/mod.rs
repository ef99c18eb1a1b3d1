//! Saves, lists and removes VM snapshots, and keeps them within the cache's size limit. Image *layers*, the cached
//! build steps of derived images, count towards the same limit.
//!
//! A snapshot is a directory with the memory, device state and disks of one or more VMs. Users create named snapshots.
//! fleetbox itself creates *golden* snapshots after a first boot, so that later starts can fork them. Those are only a
//! cache, and can always be recreated.
//!
//! `save` creates a snapshot. It uses `guest_side` to prepare the guests, and `maker` to record which VMM and host can
//! restore it. Restoring is a kind of start, so it is in `launch`. If a golden snapshot cannot be saved or restored,
//! `given_up` remembers that for later starts. This file finds, lists and removes snapshots.

pub(crate) mod given_up;
pub(crate) mod maker;
mod save;
mod guest_side;

use std::cmp::Reverse;
use std::collections::HashSet;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use rustix::fs::OFlags;

pub(crate) use self::save::{
    SaveSource, link_into_member, restore_fixtures, save, save_disk, save_named,
};
use crate::base::erased::sort::Sort;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::text::nearest;
use crate::base::{env, timeouts};
use crate::engine::images::layer;
use crate::model::file_name::SafeFileName;
use crate::model::record::SnapshotRecord;
use crate::model::request::SnapshotId;
use crate::model::spec::Name;
use crate::store::expiry;
use crate::store::paths::{Paths, SnapshotPaths};
use crate::store::snapshot::FORMAT;
use crate::store::whole::{GONE, STAGING_PREFIX};
use crate::store::{lock, optional};
use crate::sys::{holes, nofollow};

pub(super) fn dir(paths: &Paths, id: &SnapshotId) -> SnapshotPaths {
    let parent = if id.golden { paths.goldens() } else { paths.snapshots() };
    SnapshotPaths::at(parent.join(&id.name.0))
}

/// Reads the record of a named snapshot, and fails if there is none.
pub(super) fn find(paths: &Paths, name: &Name) -> Result<SnapshotRecord> {
    SnapshotRecord::read(&paths.snapshot(name))?.ok_or_else(|| not_found_error(paths, name))
}

fn not_found_error(paths: &Paths, name: &Name) -> Error {
    let known = optional::subdirectories(&paths.snapshots()).unwrap_or_default();
    let hint = match nearest(name.as_str(), known.iter().map(String::as_str)) {
        Some(similar) => {
            format!("did you mean {similar}? `fleetbox snapshot ls` lists all snapshots")
        }
        None => "`fleetbox snapshot ls` lists all snapshots".to_owned(),
    };
    Error::new(ErrorKind::NotFound, format!("no snapshot named \"{name}\"")).hint(hint)
}

/// Lists the named snapshots, followed by the usable golden ones. An unreadable named snapshot appears as an error.
pub(super) fn list(paths: &Paths) -> Result<Vec<Result<(SnapshotId, SnapshotRecord)>>> {
    let mut found = list_dir(&paths.snapshots(), false)?;
    found.extend(list_dir(&paths.goldens(), true)?);
    Ok(found)
}

fn list_dir(dir: &Path, golden: bool) -> Result<Vec<Result<(SnapshotId, SnapshotRecord)>>> {
    let mut found = Vec::new();
    for name in optional::subdirectories(dir)? {
        let paths = SnapshotPaths::at(dir.join(&name));
        match read(&paths, golden) {
            Ok(Some(record)) => {
                found.push(Ok((SnapshotId { name: SafeFileName(name), golden }, record)));
            }
            // A golden snapshot is only a cache, so an unusable one is not worth an error.
            Err(e) if !golden => found.push(Err(e)),
            Ok(None) | Err(_) => {}
        }
    }
    Ok(found)
}

/// Reads a snapshot's record. For a golden snapshot, this also fails if no warm start can use it any more.
pub(crate) fn read(paths: &SnapshotPaths, golden: bool) -> Result<Option<SnapshotRecord>> {
    let Some(record) = SnapshotRecord::read(paths)? else { return Ok(None) };
    if golden && let Some(reason) = outdated_reason(&record) {
        let message = format!("the golden snapshot {} cannot be used", paths.dir().display());
        return Err(Error::new(ErrorKind::SnapshotUnusable, message)
            .because(reason)
            .hint("`fleetbox prune` removes it"));
    }
    Ok(Some(record))
}

/// Explains why a golden snapshot can no longer be used, or returns `None` if it can.
fn outdated_reason(record: &SnapshotRecord) -> Option<&'static str> {
    if record.format < FORMAT.newest {
        Some("an earlier release created it")
    } else if record.members.iter().any(|member| member.record.check_base_image().is_err()) {
        Some("its image was changed or removed")
    } else if record.members.iter().any(|member| !maker::is_installed(&member.maker)) {
        Some("its VMM was changed or removed")
    } else {
        None
    }
}

/// Removes the golden snapshots that this release cannot use, and returns their directories.
pub(crate) fn remove_unusable_goldens(paths: &Paths) -> Result<Vec<PathBuf>> {
    let mut removed = Vec::new();
    for name in optional::subdirectories(&paths.goldens())? {
        let golden = SnapshotPaths::at(paths.goldens().join(name));
        // Another release may still use it, so it stays until nobody has for a while.
        let has_expired = expiry::has_expired(last_used(&golden));
        if has_expired && read(&golden, true).is_err() && remove_unless_in_use(&golden)? {
            removed.push(golden.dir().to_owned());
        }
    }
    Ok(removed)
}

/// Marks the snapshot as just used.
pub(crate) fn touch(paths: &SnapshotPaths) -> Result<()> {
    let path = paths.used();
    let write_error = |e| Error::io("write", &path, e);
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::TRUNC;
    let file = nofollow::open_file(&path, flags).map_err(write_error)?;
    file.set_modified(SystemTime::now()).map_err(write_error)
}

/// The time of the last [`touch`], or else the time at which the record was written.
pub(crate) fn last_used(paths: &SnapshotPaths) -> SystemTime {
    let modified = |path: &Path| path.metadata().and_then(|metadata| metadata.modified());
    modified(&paths.used()).or_else(|_| modified(&paths.record())).unwrap_or(SystemTime::UNIX_EPOCH)
}

/// Adds up the disk space of all files below `dir`.
///
/// Layers are hard-linked into many directories. To count each file only once, this skips the device and inode numbers
/// in `seen`, and adds new ones to it.
pub(crate) fn disk_bytes(dir: &Path, seen: &mut HashSet<(u64, u64)>) -> Result<u64> {
    let mut total_bytes = 0;
    for entry in std::fs::read_dir(dir).map_err(|e| Error::io("list", dir, e))?.flatten() {
        let Ok(metadata) = entry.path().symlink_metadata() else { continue };
        if metadata.is_dir() {
            total_bytes += disk_bytes(&entry.path(), seen)?;
        } else if seen.insert((metadata.dev(), metadata.ino())) {
            total_bytes += holes::allocated_bytes(&metadata);
        }
    }
    Ok(total_bytes)
}

/// Removes a snapshot, or fails with [`ErrorKind::Conflict`] if a VM is running from it.
pub(crate) fn remove(paths: &SnapshotPaths) -> Result<()> {
    let dir = paths.dir();
    let name = dir.file_name().unwrap_or_default().to_string_lossy().into_owned();

    // A running fork maps the snapshot's memory file, and its holder has a shared lock on it. Getting the exclusive
    // lock proves that there is no such fork, and keeping it stops a new one from starting during the removal.
    let mut memory_locks = Vec::new();
    for subdirectory in optional::subdirectories(dir)? {
        let Ok(vm) = Name::new(&subdirectory) else { continue };
        let memory = paths.member(&vm).memory();
        if memory.exists() {
            let Some(lock) = lock::try_lock(&memory)? else { return Err(in_use_error(&name)) };
            memory_locks.push(lock);
        }
    }
    // This renames the directory first, so that a killed process cannot leave half a snapshot under its name.
    optional::remove_dir_atomically(dir)
}

fn in_use_error(name: &str) -> Error {
    Error::new(ErrorKind::Conflict, format!("the snapshot {name} is in use"))
        .hint("VMs started from it still use its memory file: stop them first")
}

/// Like [`remove`], but returns `false` instead of failing if the snapshot is in use.
pub(super) fn remove_unless_in_use(paths: &SnapshotPaths) -> Result<bool> {
    match remove(paths) {
        Ok(()) => Ok(true),
        Err(e) if e.kind() == ErrorKind::Conflict => Ok(false),
        Err(e) => Err(e),
    }
}

/// A snapshot or an image layer that counts towards the cache's size limit.
struct BudgetEntry {
    kind: CacheEntryKind,
    dir: PathBuf,
    last_used: SystemTime,
    is_evictable: bool,
}

enum CacheEntryKind {
    Snapshot,
    Layer,
}

/// If `FLEETBOX_CACHE_GIB` is set, removes the least recently used snapshots and image layers until the rest fit.
///
/// Setting the limit also lets fleetbox evict the user's named snapshots. These are never removed: the new entry in
/// `just_created`, entries in use, named layers, and named snapshots whose records cannot be read, since a newer
/// release may have written them.
pub(crate) fn keep_within_budget(paths: &Paths, just_created: &Path) -> Result<()> {
    let Some(budget_bytes) = env::cache_bytes()? else { return Ok(()) };
    let mut entries = budget_entries(paths)?;

    // Add up the sizes from the most recently used entry to the least, and evict whatever lies beyond the budget. A
    // file that several entries share is charged to the most recent one. An evicted entry stays in the total, so all
    // older entries go too, even if a small one would still fit.
    entries.order_by_key(|entry| Reverse(entry.last_used));
    let mut seen = HashSet::new();
    let mut total_bytes = 0;
    for entry in entries {
        total_bytes += disk_bytes(&entry.dir, &mut seen)?;
        if total_bytes <= budget_bytes || entry.dir == just_created || !entry.is_evictable {
            continue;
        }
        match entry.kind {
            CacheEntryKind::Snapshot => {
                remove_unless_in_use(&SnapshotPaths::at(entry.dir))?;
            }
            CacheEntryKind::Layer => layer::evict(paths, &entry.dir)?,
        }
    }
    Ok(())
}

fn budget_entries(paths: &Paths) -> Result<Vec<BudgetEntry>> {
    let mut entries = Vec::new();
    for (parent, golden) in [(paths.snapshots(), false), (paths.goldens(), true)] {
        for name in optional::subdirectories(&parent)? {
            let snapshot = SnapshotPaths::at(parent.join(name));
            entries.push(BudgetEntry {
                kind: CacheEntryKind::Snapshot,
                dir: snapshot.dir().to_owned(),
                is_evictable: golden || SnapshotRecord::read(&snapshot).is_ok(),
                last_used: last_used(&snapshot),
            });
        }
    }
    for usage in layer::eviction_candidates(paths) {
        entries.push(BudgetEntry {
            kind: CacheEntryKind::Layer,
            dir: usage.dir,
            is_evictable: usage.is_evictable,
            last_used: usage.last_used,
        });
    }
    Ok(entries)
}

/// Removes the snapshots in `dir` that killed processes were creating or removing, and returns their paths.
pub(crate) fn remove_half_made(dir: &Path) -> Result<Vec<PathBuf>> {
    let mut removed = Vec::new();
    for entry in optional::entries(dir)? {
        let name = entry.file_name().to_string_lossy().into_owned();
        let path = entry.path();
        // A recent unfinished snapshot stays, because another process may still be writing it.
        let is_abandoned =
            name.starts_with(STAGING_PREFIX) && optional::is_older(&path, timeouts::ABANDONED_AGE);
        if name.starts_with(GONE) || is_abandoned {
            optional::remove_dir(&path)?;
            removed.push(path);
        }
    }
    Ok(removed)
}

/// Identifies the version of the helper program that waits inside a saved guest. It is part of a golden snapshot's key,
/// so a snapshot with another version is not used.
pub(crate) fn helper_version() -> String {
    guest_side::version()
}
