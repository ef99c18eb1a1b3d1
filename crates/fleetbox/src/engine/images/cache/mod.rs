//! Owns the cache of raw disks: the record beside each disk, when a record is valid, and who uses a disk. A disk counts
//! as cached only if its record is valid and fits it. The record is written last, and a recorded disk is never changed,
//! only removed. This file must not fetch, build or convert a disk.

use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};

use super::alias;
use super::unusable::{self, UnusableImage};
use crate::base::digest::Sha256;
use crate::base::erased::sort::Sort;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::progress::ProgressSink;
use crate::base::text::hex;
use crate::base::{timeouts, work};
use crate::disk::image::CachedImage;
use crate::engine::images::scratch;
use crate::model::spec::Arch;
use crate::store::format::Format;
use crate::store::lock::{self, Lock};
use crate::store::optional::{self, is_same};
use crate::store::paths::Paths;
use crate::store::record;
use crate::store::whole::{HALF_MADE, write_json};
use crate::sys::nofollow;

const FORMAT: Format = Format {
    field: "version",
    newest: 1,
    kind: ErrorKind::ImageUnreadable,
    // Release 1d7dc80 noted where an image came from, which nothing reads.
    upgrade: |_, record| {
        if let Some(record) = record.as_object_mut() {
            record.retain(|field, _| !["source", "made_on", "suite"].contains(&field.as_str()));
        }
    },
};
/// The prefix of the names of disks that are being written. Each is locked. Half-written records have another prefix and
/// no lock.
const UNFINISHED_DISK_PREFIX: &str = ".disk-";

/// Where a cached disk came from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum DiskOrigin {
    /// It was fetched from the catalog or a URL.
    Fetched,
    /// It was built from packages on this host.
    Built,
    /// The user imported it under an alias.
    Imported,
    /// It was unpacked from a local file, which its reference names by path.
    Unpacked,
}

impl DiskOrigin {
    /// Whether the disk was made on this host, and given its name here.
    pub(super) fn is_local(self) -> bool {
        matches!(self, Self::Built | Self::Imported)
    }
}

/// The record beside each cached disk.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct ImageRecord {
    pub version: u32,
    pub reference: String,
    pub arch: Arch,
    pub snapshot: String,
    pub origin: DiskOrigin,
    /// The identity of the content: 64 hex digits.
    pub digest: String,
    pub size_bytes: u64,
    /// What the server told this version of the file apart by.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub server_version: Option<String>,
}

impl ImageRecord {
    /// The record of an image whose disk has no content yet.
    pub(super) fn new(origin: DiskOrigin, reference: &str, snapshot: &str, arch: Arch) -> Self {
        Self {
            version: FORMAT.newest,
            reference: reference.to_owned(),
            arch,
            snapshot: snapshot.to_owned(),
            origin,
            digest: String::new(),
            size_bytes: 0,
            server_version: None,
        }
    }
}

/// The files of one cached disk, whether or not they exist.
#[derive(Debug, Clone)]
pub(super) struct CacheSlot {
    dir: PathBuf,
    stem: String,
}

impl CacheSlot {
    pub(super) fn new(paths: &Paths, name: &str, snapshot: &str, arch: Arch) -> Self {
        let stem = if snapshot.is_empty() {
            format!("{name}-{}", arch.debian())
        } else {
            format!("{name}-{snapshot}-{}", arch.debian())
        };
        Self { dir: paths.images(), stem }
    }

    fn file(&self, extension: &str) -> PathBuf {
        self.dir.join(format!("{}.{extension}", self.stem))
    }

    pub(super) fn raw_path(&self) -> PathBuf {
        self.file("raw")
    }

    pub(super) fn record_path(&self) -> PathBuf {
        self.file("json")
    }

    pub(super) fn lock_path(&self) -> PathBuf {
        self.file("lock")
    }

    /// The partial file of an unfinished transfer.
    pub(super) fn part_path(&self) -> PathBuf {
        self.file("part")
    }

    /// Whether the file is a partial file of the cache that this slot belongs to.
    pub(super) fn owns_part(&self, path: &Path) -> bool {
        path.parent() == Some(&self.dir) && path.extension().is_some_and(|kind| kind == "part")
    }

    /// The record of the image that the partial file belongs to.
    pub(super) fn part_record_path(&self) -> PathBuf {
        self.file("part.json")
    }

    /// The time at which the disk was put into the cache, or last confirmed.
    pub(super) fn made_at(&self) -> Option<SystemTime> {
        self.record_path().metadata().and_then(|metadata| metadata.modified()).ok()
    }

    /// Records that the disk still is the server's newest one.
    pub(super) fn mark_current(&self, record: &ImageRecord) -> Result<()> {
        write_json(&self.record_path(), record)
    }

    /// Takes the lock of whoever fills the slot. `what` tells what another process may be doing, such as "fetches x".
    pub(super) async fn lock_for_writing(
        &self,
        what: &str,
        progress: &ProgressSink,
    ) -> Result<Lock> {
        // The disk of a record that cannot be read is not replaced: VMs may be based on it.
        self.read_record()?;
        // What killed processes left may take the room that is needed.
        let dir = self.dir.clone();
        let removed = work::run("clean up after killed processes", move |_| {
            remove_half_made(&dir)?;
            scratch::remove_abandoned()
        });
        if let Err(error) = removed.await {
            log::warn!("{}", error.report());
        }
        let waiting = || progress.note(format!("waiting for another process that {what}"));
        lock::lock(&self.lock_path(), waiting).await
    }

    fn read_record(&self) -> Result<Option<ImageRecord>> {
        FORMAT.read(&self.record_path(), &format!("fleetbox image rm {}", self.stem))
    }

    /// The record, if the disk is cached: its record can be read, and it has the right length.
    pub(super) fn load(&self) -> Option<ImageRecord> {
        let record = self.read_record().ok()??;
        let metadata = self.raw_path().symlink_metadata().ok()?;
        let fits =
            metadata.is_file() && metadata.len() == record.size_bytes && is_digest(&record.digest);
        fits.then_some(record)
    }

    /// The cached image, if it is for `arch`.
    pub(super) fn cached(&self, arch: Arch) -> Option<CachedImage> {
        let record = self.load().filter(|record| record.arch == arch)?;
        Some(self.image(record))
    }

    pub(super) fn image(&self, record: ImageRecord) -> CachedImage {
        CachedImage {
            _in_use: None,
            reference: record.reference,
            path: self.raw_path(),
            digest: record.digest,
            size_bytes: record.size_bytes,
            arch: record.arch,
            layers: Vec::new(),
        }
    }

    /// Makes the finished disk at `path` the cached one: the data is synced, the disk gets its name, the record is
    /// written.
    pub(super) fn commit(
        &self,
        disk: &File,
        path: &Path,
        mut record: ImageRecord,
    ) -> Result<CachedImage> {
        let raw = self.raw_path();
        let io = |e| Error::io("write the image", &raw, e);
        disk.sync_all().map_err(io)?;
        record.size_bytes = disk.metadata().map_err(io)?.len();
        nofollow::rename(path, &raw).map_err(io)?;
        write_json(&self.record_path(), &record)?;
        Ok(self.image(record))
    }

    /// A temporary file in the cache. It is readable by its owner only, and removed when dropped. Its lock tells that
    /// somebody works on it.
    pub(super) fn temporary_file(&self) -> Result<tempfile::NamedTempFile> {
        let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL;
        tempfile::Builder::new()
            .prefix(UNFINISHED_DISK_PREFIX)
            .make_in(&self.dir, |path| {
                let file = nofollow::open_file(path, flags)?;
                // Another process may have removed the file before it had its lock. Then another name is tried.
                match file.try_lock() {
                    Ok(()) if file.metadata()?.nlink() > 0 => Ok(file),
                    _ => Err(std::io::ErrorKind::AlreadyExists.into()),
                }
            })
            .map_err(|e| Error::io("create a file in", &self.dir, e))
    }

    /// Removes the disk and its kernel, and returns the bytes of disk that this frees. The record is removed first, so
    /// that a disk which a crash leaves behind does not count as cached.
    pub(super) fn remove(&self, paths: &Paths) -> Result<u64> {
        let raw = self.raw_path();
        let freed_bytes = disk_bytes(&raw);
        if let Some(record) = self.load() {
            optional::remove_dir(&paths.kernels().join(record.digest))?;
        }
        for path in [self.record_path(), raw, self.part_path(), self.part_record_path()] {
            optional::remove_file(&path)?;
        }
        Ok(freed_bytes)
    }

    /// The VMs whose disks are backed by this one, and the derived images and snapshots that are based on it. Whatever
    /// has a record that cannot be read may be. Golden snapshots do not count: they can be made again.
    pub(super) fn users(&self, paths: &Paths) -> Result<Vec<String>> {
        let raw = self.raw_path();
        let mut users = Vec::new();
        for vm in record::all(paths)? {
            users.extend(match vm {
                Ok(vm) => is_same(&vm.image_path, &raw).then(|| format!("the disk of {}", vm.name)),
                Err(e) => e.vm_name().map(|name| format!("possibly the unusable VM {name}")),
            });
        }
        users.extend(super::layer::users_of_image(paths, &raw));
        users.extend(crate::store::snapshot::on_image(paths, &raw)?);
        if lock::is_shared(&self.file(crate::disk::image::IN_USE))? {
            users.push("a VM that is being started".to_owned());
        }
        users.sort();
        Ok(users)
    }
}

/// The disks whose records cannot be read.
pub(super) fn unusable(paths: &Paths) -> Vec<(CacheSlot, UnusableImage)> {
    let unusable = |slot: CacheSlot| {
        let (error, record) = (slot.read_record().err()?, slot.record_path());
        let reference =
            unusable::read_text_field(&record, "reference").unwrap_or_else(|| slot.stem.clone());
        let (alias, disk_bytes) = (slot.stem.clone(), disk_bytes(&slot.raw_path()));
        Some((slot, UnusableImage { reference, alias, record, disk_bytes, error }))
    };
    slots(paths, "").filter_map(unusable).collect()
}

/// Returns an error if a record that cannot be read may be that of the newest image of this name.
pub(super) fn check_readable(paths: &Paths, name: &str, arch: Arch) -> Result<()> {
    let newest = newest_local(paths, name, arch).map(|(slot, _)| slot.stem);
    let (prefix, suffix) = (format!("{name}-"), format!("-{}", arch.debian()));
    for slot in slots(paths, &prefix) {
        // The version of an image that was made here, as `import::version_from_time` writes it.
        let is_version = |text: &str| text.split('-').map(str::len).eq([8, 6]);
        let is_it = slot.stem[prefix.len()..].strip_suffix(&suffix).is_some_and(is_version);
        if is_it && Some(&slot.stem) > newest.as_ref() {
            slot.read_record()?;
        }
    }
    Ok(())
}

/// All cached disks, sorted by reference; the newest snapshot comes first.
pub(super) fn all(paths: &Paths) -> Vec<(CacheSlot, ImageRecord)> {
    scan(paths, "")
}

/// Removes the outdated disks, except those that are in use or locked.
pub(super) fn remove_outdated(
    paths: &Paths,
    is_outdated: impl Fn(&CacheSlot, &ImageRecord) -> bool,
) -> Result<()> {
    for (slot, record) in all(paths) {
        if is_outdated(&slot, &record)
            && slot.users(paths)?.is_empty()
            && let Some(_held) = lock::try_lock(&slot.lock_path())?
        {
            slot.remove(paths)?;
        }
    }
    Ok(())
}

/// Removes the temporary files that killed processes left. Returns the removed files.
pub(super) fn remove_half_made(dir: &Path) -> Result<Vec<PathBuf>> {
    let mut removed = Vec::new();
    for entry in optional::entries(dir)? {
        let (name, path) = (entry.file_name(), entry.path());
        let name = name.to_string_lossy();
        let is_disk = name.starts_with(UNFINISHED_DISK_PREFIX);
        // Whoever makes such a disk must not get its lock between the look at it and its removal.
        let held = if is_disk { lock::try_lock(&path)? } else { None };
        let is_record = name.starts_with(HALF_MADE);
        if held.is_some() || is_record && optional::is_older(&path, timeouts::SNAPSHOT_LEFT) {
            optional::remove_file(&path)?;
            removed.push(path);
        }
    }
    Ok(removed)
}

/// The newest built or imported image of this name and architecture.
pub(super) fn newest_local(
    paths: &Paths,
    name: &str,
    arch: Arch,
) -> Option<(CacheSlot, ImageRecord)> {
    scan(paths, &format!("{name}-")).into_iter().find(|(_, record)| {
        record.reference == name && record.arch == arch && record.origin.is_local()
    })
}

/// A version for a new image of that name. It is later than all cached ones, even those from the same second, because
/// VMs may be running on their files.
pub(super) fn next_version(paths: &Paths, name: &str, arch: Arch) -> String {
    let cached = scan(paths, &format!("{name}-"));
    let own = cached.iter().filter(|(slot, record)| {
        slot.stem == CacheSlot::new(paths, name, &record.snapshot, arch).stem
    });
    let times = own.filter_map(|(_, record)| alias::time_from_version(&record.snapshot));
    let after_each = times.map(|time| time + std::time::Duration::from_secs(1));
    alias::version_from_time(after_each.fold(SystemTime::now(), SystemTime::max))
}

/// The versions of the image that were fetched for a URL or an alias, newest first. Their files begin with `name`.
pub(super) fn fetched_versions(
    paths: &Paths,
    name: &str,
    url: &str,
    arch: Arch,
) -> impl Iterator<Item = (CacheSlot, ImageRecord)> {
    let versions = scan(paths, &format!("{name}-")).into_iter();
    versions.filter(move |(_, record)| record.reference == url && record.arch == arch)
}

/// The slots that have a record, and whose names begin with `prefix`.
fn slots<'a>(paths: &Paths, prefix: &'a str) -> impl Iterator<Item = CacheSlot> + use<'a> {
    let dir = paths.images();
    // Without a readable directory there are no images. A writer reports an error about it.
    let entries = optional::entries(&dir).unwrap_or_default().into_iter();
    entries
        .filter_map(|entry| entry.file_name().into_string().ok())
        .filter(move |name| {
            name.starts_with(prefix) && !name.starts_with('.') && !name.ends_with(".part.json")
        })
        .filter_map(move |name| {
            Some(CacheSlot { dir: dir.clone(), stem: name.strip_suffix(".json")?.to_owned() })
        })
}

fn scan(paths: &Paths, prefix: &str) -> Vec<(CacheSlot, ImageRecord)> {
    let mut found: Vec<_> =
        slots(paths, prefix).filter_map(|slot| slot.load().map(|record| (slot, record))).collect();
    found.order_by(|(_, a), (_, b)| (&a.reference, &b.snapshot).cmp(&(&b.reference, &a.snapshot)));
    found
}

/// The space that a file takes on the disk, in bytes.
pub(super) fn disk_bytes(path: &Path) -> u64 {
    path.symlink_metadata().map_or(0, |metadata| metadata.blocks().saturating_mul(512))
}

/// Whether the text is the identity of a content, such as a sha256.
pub(super) fn is_digest(text: &str) -> bool {
    text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// The identity of a local file, without reading it: a hash of its path, size, times and inode, as 64 hex digits.
pub(super) fn file_identity(path: &Path, metadata: &std::fs::Metadata) -> String {
    let mut hash = Sha256::new();
    hash.update(path.as_os_str().as_encoded_bytes());
    hash.update(
        [metadata.len(), metadata.dev(), metadata.ino()].map(u64::to_le_bytes).as_flattened(),
    );
    let times = [metadata.mtime(), metadata.mtime_nsec(), metadata.ctime(), metadata.ctime_nsec()];
    hash.update(times.map(i64::to_le_bytes).as_flattened());
    hex(&hash.finalize())
}

#[cfg(test)]
mod tests;
