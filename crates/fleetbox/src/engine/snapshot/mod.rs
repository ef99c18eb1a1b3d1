//! Owns the list of saved VMs, and their removal. It must not restore a VM: that is a start.

pub(crate) mod given_up;
pub(crate) mod maker;
mod save;
mod guest_side;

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
use crate::model::file_name::FileWord;
use crate::model::record::SnapshotRecord;
use crate::model::request::SnapshotId;
use crate::model::spec::Name;
use crate::store::expiry;
use crate::store::paths::{Paths, SnapshotPaths};
use crate::store::snapshot::FORMAT;
use crate::store::whole::{GONE, HALF_MADE};
use crate::store::{lock, optional};
use crate::sys::nofollow;

pub(super) fn dir(paths: &Paths, id: &SnapshotId) -> SnapshotPaths {
    SnapshotPaths::at(if id.golden { paths.goldens() } else { paths.snapshots() }.join(&id.name.0))
}

pub(super) fn find(paths: &Paths, name: &Name) -> Result<SnapshotRecord> {
    SnapshotRecord::read(&paths.snapshot(name))?.ok_or_else(|| not_found_error(paths, name))
}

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
                found.push(Ok((SnapshotId { name: FileWord(name), golden }, record)));
            }
            Err(e) if !golden => found.push(Err(e)),
            Ok(None) | Err(_) => {}
        }
    }
    Ok(found)
}

/// The record of a snapshot. That of a golden snapshot is an error, too, if no warm start can use it any more.
pub(crate) fn read(paths: &SnapshotPaths, golden: bool) -> Result<Option<SnapshotRecord>> {
    let record = SnapshotRecord::read(paths)?;
    let Some(saved) = record.as_ref().filter(|_| golden) else { return Ok(record) };
    let why = if saved.format < FORMAT.newest {
        "an earlier release created it"
    } else if saved.members.iter().any(|member| member.record.check_base_image().is_err()) {
        "its image was changed or removed"
    } else if !saved.members.iter().all(|member| maker::is_installed(&member.maker)) {
        "its VMM was changed or removed"
    } else {
        return Ok(record);
    };
    let message = format!("the golden snapshot {} cannot be used", paths.dir().display());
    Err(Error::new(ErrorKind::SnapshotUnusable, message)
        .because(why)
        .hint("`fleetbox prune` removes it"))
}

/// Removes golden snapshots that this release cannot use. Another release may, so they stay until they were not used for a
/// while.
pub(crate) fn remove_unusable_goldens(paths: &Paths) -> Result<Vec<PathBuf>> {
    let mut removed = Vec::new();
    for name in optional::subdirectories(&paths.goldens())? {
        let saved = SnapshotPaths::at(paths.goldens().join(name));
        let unused = expiry::has_expired(last_used(&saved));
        if !unused || read(&saved, true).is_ok() {
            continue;
        }
        match remove(&saved) {
            Err(e) if e.kind() == ErrorKind::Conflict => {}
            gone => {
                gone?;
                removed.push(saved.dir().to_owned());
            }
        }
    }
    Ok(removed)
}

fn not_found_error(paths: &Paths, name: &Name) -> Error {
    let known = optional::subdirectories(&paths.snapshots()).unwrap_or_default();
    let hint = match nearest(name.as_str(), known.iter().map(String::as_str)) {
        Some(nearest) => {
            format!("did you mean {nearest}? `fleetbox snapshot ls` lists all snapshots")
        }
        None => "`fleetbox snapshot ls` lists all snapshots".to_owned(),
    };
    Error::new(ErrorKind::NotFound, format!("no snapshot named \"{name}\"")).hint(hint)
}

/// Marks the snapshot as used now.
pub(crate) fn touch(paths: &SnapshotPaths) -> Result<()> {
    let path = paths.used();
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::TRUNC;
    let touched =
        nofollow::open_file(&path, flags).and_then(|file| file.set_modified(SystemTime::now()));
    touched.map_err(|e| Error::io("write", &path, e))
}

pub(crate) fn last_used(paths: &SnapshotPaths) -> SystemTime {
    let modified = |path: &Path| path.metadata().and_then(|metadata| metadata.modified());
    modified(&paths.used()).or_else(|_| modified(&paths.record())).unwrap_or(SystemTime::UNIX_EPOCH)
}

/// The space that the directory's files take, in bytes. A file with several names counts once.
pub(crate) fn disk_bytes(dir: &Path, seen: &mut HashSet<(u64, u64)>) -> Result<u64> {
    let mut bytes = 0;
    for entry in std::fs::read_dir(dir).map_err(|e| Error::io("list", dir, e))?.flatten() {
        let Ok(metadata) = entry.path().symlink_metadata() else { continue };
        if metadata.is_dir() {
            bytes += disk_bytes(&entry.path(), seen)?;
        } else if seen.insert((metadata.dev(), metadata.ino())) {
            bytes += metadata.blocks() * 512;
        }
    }
    Ok(bytes)
}

/// Removes a snapshot that is not in use. Its directory is renamed first, so that a kill leaves no half of a snapshot.
pub(crate) fn remove(paths: &SnapshotPaths) -> Result<()> {
    let dir = paths.dir();
    let name = dir.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let mut taken = Vec::new();
    for vm in optional::subdirectories(dir)?.iter().filter_map(|vm| Name::new(vm).ok()) {
        let memory = paths.member(&vm).memory();
        if memory.exists() {
            let Some(lock) = lock::try_lock(&memory)? else { return Err(in_use_error(&name)) };
            taken.push(lock);
        }
    }
    optional::remove_whole_dir(dir)
}

fn in_use_error(name: &str) -> Error {
    Error::new(ErrorKind::Conflict, format!("the snapshot {name} is in use"))
        .hint("VMs started from it still use its memory file: stop them first")
}

/// If `FLEETBOX_CACHE_GIB` is set, removes snapshots and image layers until they take no more than that together. The
/// least recently used ones go first. Those in use, layers with a name, snapshots whose records cannot be read,
/// and the new entry `made` stay.
pub(crate) fn keep_within_budget(paths: &Paths, made: &Path) -> Result<()> {
    let Some(budget_bytes) = env::cache_bytes()? else { return Ok(()) };
    let mut kept = Vec::new();
    for (dir, golden) in [(paths.snapshots(), false), (paths.goldens(), true)] {
        for name in optional::subdirectories(&dir)? {
            let saved = SnapshotPaths::at(dir.join(name));
            let may_go = golden || SnapshotRecord::read(&saved).is_ok();
            kept.push((
                last_used(&saved),
                saved.dir().to_owned(),
                may_go,
                CacheEntryKind::Snapshot,
            ));
        }
    }
    let layers = layer::eviction_candidates(paths).into_iter();
    kept.extend(layers.map(|(dir, used, may_go)| (used, dir, may_go, CacheEntryKind::Layer)));
    kept.order_by_key(|(used, ..)| std::cmp::Reverse(*used));
    let (mut seen, mut bytes) = (HashSet::new(), 0);
    for (_, dir, may_go, kind) in kept {
        bytes += disk_bytes(&dir, &mut seen)?;
        if bytes <= budget_bytes || dir == made || !may_go {
            continue;
        }
        match kind {
            CacheEntryKind::Snapshot => match remove(&SnapshotPaths::at(dir)) {
                Err(e) if e.kind() == ErrorKind::Conflict => {}
                removed => removed?,
            },
            CacheEntryKind::Layer => layer::evict(paths, &dir)?,
        }
    }
    Ok(())
}

/// A kind of cache entry that can be made again.
enum CacheEntryKind {
    Snapshot,
    Layer,
}

/// Removes what killed processes left of snapshots that they were making or removing. A half-made snapshot stays while
/// it is so new that a process may still work on it.
pub(crate) fn remove_half_made(dir: &Path) -> Result<Vec<PathBuf>> {
    let mut removed = Vec::new();
    for entry in optional::entries(dir)? {
        let name = entry.file_name().to_string_lossy().into_owned();
        let is_old = || optional::is_older(&entry.path(), timeouts::SNAPSHOT_LEFT);
        if name.starts_with(GONE) || (name.starts_with(HALF_MADE) && is_old()) {
            optional::remove_dir(&entry.path())?;
            removed.push(entry.path());
        }
    }
    Ok(removed)
}

/// The text of the helper that waits in guests. A golden snapshot made with another version of it is not used.
pub(crate) fn helper_version() -> String {
    guest_side::version()
}
