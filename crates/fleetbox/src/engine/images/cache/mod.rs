//! Stores raw disk images in the state directory, and finds out who is using them.
//!
//! Each version of an image has a *slot*: a set of files that share the name `NAME-VERSION-ARCH`.
//!
//! ```text
//! .raw               the disk
//! .json              its record
//! .lock              held while the slot is filled or removed
//! .use               locked by starts whose VM has no record yet
//! .part, .part.json  an unfinished download
//! ```
//!
//! A disk counts as cached only if its record is valid and matches it. The record is written last and removed first,
//! so a killed process never leaves an incomplete disk that looks cached. A cached disk backs the disks of VMs, so it
//! is never changed, only removed. Nothing here downloads, builds or converts a disk.

use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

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
use crate::store::whole::{STAGING_PREFIX, write_json};
use crate::sys::{holes, nofollow};

const FORMAT: Format = Format {
    field: "version",
    newest: 1,
    kind: ErrorKind::ImageUnreadable,
    // Release 1d7dc80 also recorded where an image came from. Nothing reads those fields, so they are dropped.
    upgrade: |_, record| {
        if let Some(record) = record.as_object_mut() {
            record.retain(|field, _| !["source", "made_on", "suite"].contains(&field.as_str()));
        }
    },
};
/// Starts the name of a disk that is still being written. Its writer keeps it locked.
const UNFINISHED_DISK_PREFIX: &str = ".disk-";

/// Where a cached disk came from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum DiskOrigin {
    /// Downloaded for a catalog alias or a URL.
    Fetched,
    /// Built from Debian packages on this host.
    Built,
    /// Imported by the user under a name.
    Imported,
    /// Unpacked from a local file, whose path is the image's reference.
    Unpacked,
}

impl DiskOrigin {
    /// Whether the disk was created and named on this host.
    pub(super) fn is_local(self) -> bool {
        matches!(self, Self::Built | Self::Imported)
    }
}

/// The JSON file beside each cached disk.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct ImageRecord {
    /// The format version of this record.
    pub version: u32,
    /// The alias, URL, path or name by which users refer to the image.
    pub reference: String,
    pub arch: Arch,
    /// The image's version, or empty if it has none. This is unrelated to VM snapshots.
    pub snapshot: String,
    pub origin: DiskOrigin,
    /// Identifies the content, in 64 hex digits.
    pub digest: String,
    pub size_bytes: u64,
    /// The `ETag` or `Last-Modified` header of the download, which a refresh compares with the server's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub server_version: Option<String>,
}

impl ImageRecord {
    /// Creates the record of a disk that is not written yet, so its digest and size are still unset.
    pub(super) fn new(origin: DiskOrigin, reference: &str, version: &str, arch: Arch) -> Self {
        Self {
            version: FORMAT.newest,
            reference: reference.to_owned(),
            arch,
            snapshot: version.to_owned(),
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
    /// The files' common name, without an extension.
    stem: String,
}

impl CacheSlot {
    pub(super) fn new(paths: &Paths, name: &str, version: &str, arch: Arch) -> Self {
        let stem = if version.is_empty() {
            format!("{name}-{}", arch.debian())
        } else {
            format!("{name}-{version}-{}", arch.debian())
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

    /// The partial file that a download writes to.
    pub(super) fn part_path(&self) -> PathBuf {
        self.file("part")
    }

    /// The file that records which URL and version the partial file came from.
    pub(super) fn part_record_path(&self) -> PathBuf {
        self.file("part.json")
    }

    /// Whether `path` is the partial file of any slot in this cache, as opposed to a user's file.
    pub(super) fn owns_part(&self, path: &Path) -> bool {
        path.parent() == Some(&self.dir) && path.extension().is_some_and(|kind| kind == "part")
    }

    /// When the disk was cached, or last found to be current by a refresh.
    pub(super) fn made_at(&self) -> Option<SystemTime> {
        self.record_path().metadata().and_then(|metadata| metadata.modified()).ok()
    }

    /// Notes that the server still has the same version. Rewriting the record updates [`Self::made_at`].
    pub(super) fn mark_current(&self, record: &ImageRecord) -> Result<()> {
        write_json(&self.record_path(), record)
    }

    /// Takes the lock that is needed to fill the slot. `activity`, such as "is fetching debian-12", completes the note
    /// that the user sees if another process holds the lock.
    pub(super) async fn lock_for_writing(
        &self,
        activity: &str,
        progress: &ProgressSink,
    ) -> Result<Lock> {
        // Fail if the slot has an unreadable record. VMs may be based on its disk, so it must not be overwritten.
        self.read_record()?;

        // The leftovers of killed processes may occupy space that the new disk needs. There may be room anyway, so a
        // failed cleanup is only a warning.
        let dir = self.dir.clone();
        let cleanup = work::run("clean up after killed processes", move |_| {
            remove_half_made(&dir)?;
            scratch::remove_abandoned()
        });
        if let Err(error) = cleanup.await {
            log::warn!("{}", error.report());
        }

        let on_wait = || progress.note(format!("waiting for another process that {activity}"));
        lock::lock(&self.lock_path(), on_wait).await
    }

    fn read_record(&self) -> Result<Option<ImageRecord>> {
        let removal_command = format!("fleetbox image rm {}", self.stem);
        FORMAT.read(&self.record_path(), &removal_command)
    }

    /// Returns the record if the disk is cached, which requires a valid record and a disk of the recorded size.
    pub(super) fn load(&self) -> Option<ImageRecord> {
        let record = self.read_record().ok()??;
        let metadata = self.raw_path().symlink_metadata().ok()?;
        let is_valid =
            metadata.is_file() && metadata.len() == record.size_bytes && is_digest(&record.digest);
        is_valid.then_some(record)
    }

    /// Returns the cached image, if there is one for `arch`.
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

    /// Moves the finished `disk`, which is at `path`, into the slot.
    pub(super) fn commit(
        &self,
        disk: &File,
        path: &Path,
        mut record: ImageRecord,
    ) -> Result<CachedImage> {
        let raw_path = self.raw_path();
        let write_error = |e| Error::io("write the image", &raw_path, e);

        // The record makes the disk count as cached, so the data must be durable and in place before it is written.
        disk.sync_all().map_err(write_error)?;
        record.size_bytes = disk.metadata().map_err(write_error)?.len();
        nofollow::rename(path, &raw_path).map_err(write_error)?;
        write_json(&self.record_path(), &record)?;
        Ok(self.image(record))
    }

    /// Creates a temporary file in the cache, which only its owner can read and which is removed when dropped. It stays
    /// locked, so that [`remove_half_made`] can tell it from the leftovers of a killed process.
    pub(super) fn temporary_file(&self) -> Result<tempfile::NamedTempFile> {
        let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL;
        tempfile::Builder::new()
            .prefix(UNFINISHED_DISK_PREFIX)
            .make_in(&self.dir, |path| {
                let file = nofollow::open_file(path, flags)?;
                // Until it is locked, the new file looks abandoned, so another process's cleanup may have locked or
                // unlinked it. `AlreadyExists` makes tempfile try again with another name.
                match file.try_lock() {
                    Ok(()) if file.metadata()?.nlink() > 0 => Ok(file),
                    _ => Err(std::io::ErrorKind::AlreadyExists.into()),
                }
            })
            .map_err(|e| Error::io("create a file in", &self.dir, e))
    }

    /// Removes the disk and the kernel that was extracted from it. Returns the space that the disk occupied, in bytes.
    pub(super) fn remove(&self, paths: &Paths) -> Result<u64> {
        let raw_path = self.raw_path();
        let freed_bytes = disk_bytes(&raw_path);
        if let Some(record) = self.load() {
            optional::remove_dir(&paths.kernels().join(record.digest))?;
        }
        // The record goes first, so that a disk left behind by a crash does not count as cached.
        for path in [self.record_path(), raw_path, self.part_path(), self.part_record_path()] {
            optional::remove_file(&path)?;
        }
        Ok(freed_bytes)
    }

    /// Describes the VMs, derived images and snapshots that are based on this disk, for an error message.
    ///
    /// Anything with an unreadable record counts as a possible user. Golden snapshots (cached first boots) do not
    /// count, because they can be recreated.
    pub(super) fn users(&self, paths: &Paths) -> Result<Vec<String>> {
        let raw_path = self.raw_path();
        let mut users = Vec::new();
        for vm in record::all(paths)? {
            match vm {
                Ok(vm) if is_same(&vm.image_path, &raw_path) => {
                    users.push(format!("the disk of {}", vm.name));
                }
                Ok(_) => {}
                Err(error) => {
                    if let Some(name) = error.vm_name() {
                        users.push(format!("possibly the unusable VM {name}"));
                    }
                }
            }
        }
        users.extend(super::layer::users_of_image(paths, &raw_path));
        users.extend(crate::store::snapshot::on_image(paths, &raw_path)?);

        // A VM that is being created has no record yet, so its start holds a shared lock on this file instead.
        if lock::is_shared(&self.file(crate::disk::image::IN_USE))? {
            users.push("a VM that is being started".to_owned());
        }
        users.sort();
        Ok(users)
    }
}

/// Lists the disks whose records cannot be read.
pub(super) fn unusable(paths: &Paths) -> Vec<(CacheSlot, UnusableImage)> {
    let mut found = Vec::new();
    for slot in slots(paths, "") {
        let Err(error) = slot.read_record() else { continue };
        let record = slot.record_path();
        let reference = unusable::read_text_field(&record, "reference");
        let image = UnusableImage {
            reference: reference.unwrap_or_else(|| slot.stem.clone()),
            alias: slot.stem.clone(),
            record,
            disk_bytes: disk_bytes(&slot.raw_path()),
            error,
        };
        found.push((slot, image));
    }
    found
}

/// Fails if the newest built or imported version of `name` may have an unreadable record. Lookups skip such records, so
/// they would otherwise silently return an older version or the published image.
pub(super) fn check_readable(paths: &Paths, name: &str, arch: Arch) -> Result<()> {
    let newest_readable = newest_local(paths, name, arch).map(|(slot, _)| slot.stem);
    let prefix = format!("{name}-");
    let suffix = format!("-{}", arch.debian());
    for slot in slots(paths, &prefix) {
        // Without the record, only the file name shows what a slot contains. Versions sort by time. An older version
        // would not be chosen anyway, so its record may be unreadable.
        let version = slot.stem[prefix.len()..].strip_suffix(&suffix);
        let is_newer = newest_readable.as_ref().is_none_or(|newest| slot.stem > *newest);
        if version.is_some_and(is_local_version) && is_newer {
            slot.read_record()?;
        }
    }
    Ok(())
}

/// Whether the text has the shape `YYYYMMDD-HHMMSS`, which [`alias::version_from_time`] produces.
fn is_local_version(text: &str) -> bool {
    text.split('-').map(str::len).eq([8, 6])
}

/// Lists all cached disks, sorted by reference and then newest version first.
pub(super) fn all(paths: &Paths) -> Vec<(CacheSlot, ImageRecord)> {
    scan(paths, "")
}

/// Removes the disks that `is_outdated` selects, unless they are in use or locked.
pub(super) fn remove_outdated(
    paths: &Paths,
    is_outdated: impl Fn(&CacheSlot, &ImageRecord) -> bool,
) -> Result<()> {
    for (slot, record) in all(paths) {
        if is_outdated(&slot, &record)
            && slot.users(paths)?.is_empty()
            && let Some(_lock) = lock::try_lock(&slot.lock_path())?
        {
            slot.remove(paths)?;
        }
    }
    Ok(())
}

/// Removes the temporary files of killed processes, and returns their paths.
pub(super) fn remove_half_made(dir: &Path) -> Result<Vec<PathBuf>> {
    let mut removed = Vec::new();
    for entry in optional::entries(dir)? {
        let name = entry.file_name().to_string_lossy().into_owned();
        let path = entry.path();

        // An unfinished disk is abandoned if nobody has it locked. We keep the lock until the file is gone, so that a
        // process that has only just created it cannot lock it in between.
        let is_disk = name.starts_with(UNFINISHED_DISK_PREFIX);
        let disk_lock = if is_disk { lock::try_lock(&path)? } else { None };
        // An unfinished record is never locked, so only its age shows that it is abandoned.
        let is_old_record =
            name.starts_with(STAGING_PREFIX) && optional::is_older(&path, timeouts::ABANDONED_AGE);

        if disk_lock.is_some() || is_old_record {
            optional::remove_file(&path)?;
            removed.push(path);
        }
    }
    Ok(removed)
}

/// Finds the newest built or imported image with this name and architecture.
pub(super) fn newest_local(
    paths: &Paths,
    name: &str,
    arch: Arch,
) -> Option<(CacheSlot, ImageRecord)> {
    scan(paths, &format!("{name}-")).into_iter().find(|(_, record)| {
        record.reference == name && record.arch == arch && record.origin.is_local()
    })
}

/// Chooses the version for a new image with this name, normally from the current time.
pub(super) fn next_version(paths: &Paths, name: &str, arch: Arch) -> String {
    let cached = scan(paths, &format!("{name}-"));

    // Versions only have a resolution of one second. Two images from the same second would share a file, on which a VM
    // may be running, so the new version must be later than every cached one.
    let mut time = SystemTime::now();
    for (slot, record) in cached {
        // The prefix also matches longer names and other architectures.
        let is_same_image = slot.stem == CacheSlot::new(paths, name, &record.snapshot, arch).stem;
        if is_same_image && let Some(cached_time) = alias::time_from_version(&record.snapshot) {
            time = time.max(cached_time + Duration::from_secs(1));
        }
    }
    alias::version_from_time(time)
}

/// Lists the cached versions of a URL or an alias, newest first. Their file names start with `slot_name`.
pub(super) fn fetched_versions(
    paths: &Paths,
    slot_name: &str,
    reference: &str,
    arch: Arch,
) -> impl Iterator<Item = (CacheSlot, ImageRecord)> {
    let versions = scan(paths, &format!("{slot_name}-")).into_iter();
    versions.filter(move |(_, record)| record.reference == reference && record.arch == arch)
}

/// Lists the slots that start with `prefix` and have a record, whether or not it can be read.
fn slots(paths: &Paths, prefix: &str) -> Vec<CacheSlot> {
    let dir = paths.images();
    let mut found = Vec::new();
    // An unreadable directory counts as empty. The first attempt to write to it reports the problem.
    for entry in optional::entries(&dir).unwrap_or_default() {
        let Ok(name) = entry.file_name().into_string() else { continue };
        let is_unfinished = name.starts_with('.') || name.ends_with(".part.json");
        if name.starts_with(prefix)
            && !is_unfinished
            && let Some(stem) = name.strip_suffix(".json")
        {
            found.push(CacheSlot { dir: dir.clone(), stem: stem.to_owned() });
        }
    }
    found
}

/// Like [`all`], but only reads the slots that start with `prefix`.
fn scan(paths: &Paths, prefix: &str) -> Vec<(CacheSlot, ImageRecord)> {
    let mut found: Vec<(CacheSlot, ImageRecord)> = Vec::new();
    for slot in slots(paths, prefix) {
        if let Some(record) = slot.load() {
            found.push((slot, record));
        }
    }
    found.order_by(|(_, a), (_, b)| {
        let newest_first = b.snapshot.cmp(&a.snapshot);
        a.reference.cmp(&b.reference).then(newest_first)
    });
    found
}

/// The disk space that a file occupies, which is less than its length if it is sparse.
pub(super) fn disk_bytes(path: &Path) -> u64 {
    path.symlink_metadata().map_or(0, |metadata| holes::allocated_bytes(&metadata))
}

/// Whether the text consists of 64 hex digits, like a SHA-256.
pub(super) fn is_digest(text: &str) -> bool {
    text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Computes a digest for a local file without reading it, by hashing its path, size, inode and times.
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
