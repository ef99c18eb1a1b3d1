//! Downloads an image into the cache, and converts image files to sparse raw disks.
//!
//! A *slot* is the cache's set of files for one version of an image. `fetch` takes the slot's lock, so that only one
//! process on the host downloads an image while the others wait. `with_retries` then runs `transfer` until the file is
//! complete and verified. Finally, `store` converts the file and commits it to the slot. Imports and local files use
//! `store` too. The caller, `resolve`, decides what to download.

use std::fs::File;
use std::io::{Read, Seek};
use std::path::Path;
use std::time::Duration;

use tempfile::NamedTempFile;

use super::cache::{CacheSlot, ImageRecord};
use super::request::AllowedUrls;
use super::transfer::{FetchedFile, Transfer, TransferFailure};
use super::unpack::{self, ImageUnpackFailure, UnpackProgressReader};
use super::{Checksum, alias, catalog};
use crate::base::digest::Sha256;
use crate::base::env;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::progress::{ProgressSink, Stage};
use crate::base::text::hex;
use crate::base::work::{self, Cancel};
use crate::disk::content::{Content, HEAD_BYTES};
use crate::disk::image::CachedImage;
use crate::disk::{qcow2, space, sparse};
use crate::model::spec::Arch;
use crate::sys::packages;

/// The delay before each retry. Every attempt continues where the previous one stopped, so a few are enough.
const RETRY_DELAYS: [Duration; 4] = [
    Duration::from_millis(500),
    Duration::from_secs(1),
    Duration::from_secs(3),
    Duration::from_secs(8),
];
const SECTOR_BYTES: u64 = 512;

/// The download settings from the environment.
#[derive(Debug, Clone, Default)]
pub(crate) struct Settings {
    /// Fail instead of downloading anything.
    pub offline: bool,
    /// Never replace an alias's pinned image with the publisher's current one.
    pub pinned_only: bool,
    /// A base URL to use instead of the publishers' servers.
    pub mirror: Option<String>,
}

impl Settings {
    pub(crate) fn from_env() -> Result<Self> {
        Ok(Self {
            offline: env::offline(),
            pinned_only: env::is_on(env::PINNED_ONLY),
            mirror: env::text(env::MIRROR)?,
        })
    }
}

/// An image to download, and its place in the cache.
#[derive(Debug, Clone)]
pub(super) struct RemoteImage {
    /// The image's record. Its digest and size are filled in after the download.
    pub record: ImageRecord,
    pub url: String,
    /// The expected checksum of the file at `url`.
    pub checksum: Option<Checksum>,
    /// The slot that provides the lock and the partial file. It also receives the disk, unless `newer` is set.
    pub slot: CacheSlot,
    /// For a refresh, the slot that receives the new version. `slot` keeps the old one, because VMs may be based on it.
    pub newer: Option<CacheSlot>,
    /// A note to show before the download. Processes that only wait for the download do not show it.
    pub note: Option<String>,
}

impl RemoteImage {
    /// The cached image, unless a newer version is wanted.
    fn cached(&self) -> Option<CachedImage> {
        if self.newer.is_some() {
            return None;
        }
        self.slot.cached(self.record.arch)
    }

    fn is_in_catalog(&self) -> bool {
        catalog::find(&self.record.reference, self.record.arch).is_some()
    }
}

/// Returns the cached image, or downloads it.
pub(super) async fn fetch(
    remote: RemoteImage,
    settings: &Settings,
    progress: &ProgressSink,
) -> Result<CachedImage> {
    if let Some(image) = remote.cached() {
        return Ok(image);
    }
    let reference = remote.record.reference.clone();
    let arch = remote.record.arch;
    if settings.offline {
        let message =
            format!("the image {reference} is not in the cache, and FLEETBOX_OFFLINE is set");
        let hint = alternatives_hint(&reference, arch, "unset FLEETBOX_OFFLINE");
        return Err(Error::new(ErrorKind::Offline, message).hint(hint));
    }

    let lock = remote.slot.lock_for_writing(&format!("is fetching {reference}"), progress).await?;
    // Another process may have downloaded the image while we waited for the lock.
    if let Some(image) = remote.cached() {
        return Ok(image);
    }

    if let Some(note) = &remote.note {
        progress.note(note);
    }
    if remote.checksum.is_none() && remote.url.starts_with("http://") {
        progress.note(format!(
            "fetching {reference} over http without a checksum, so it could be modified in transit; use https, \
             or append #sha256= and the checksum"
        ));
    }
    // A mirror only applies to the catalog's aliases, so it is not suggested for other images.
    let remedy = if !remote.is_in_catalog() {
        "check this host's network and proxy"
    } else if settings.mirror.is_some() {
        "check FLEETBOX_MIRROR"
    } else {
        "set FLEETBOX_MIRROR"
    };

    progress.begin(Stage::Download);
    let progress = progress.clone();
    work::run("fetch an image", move |cancel| {
        // The thread owns the lock, because it may still be writing after this future is dropped.
        let _lock = lock;
        fetch_blocking(&remote, &progress, cancel).map_err(|error| {
            if error.kind() == ErrorKind::Download && error.hint_text().is_none() {
                error.hint(alternatives_hint(&reference, arch, remedy))
            } else {
                error
            }
        })
    })
    .await
}

/// Creates the hint for a failed download. It first explains how to get the image without its server, and then offers
/// `remedy`, which would make the download work.
pub(super) fn alternatives_hint(reference: &str, arch: Arch, remedy: &str) -> String {
    if alias::debian_suite(reference).is_some() && packages::can_build_images() {
        let option = if arch == Arch::host() { String::new() } else { format!(" --arch {arch}") };
        format!(
            "run `fleetbox image build {reference}{option}` to build it from Debian packages; or {remedy}"
        )
    } else {
        format!("fetch the file elsewhere and `fleetbox image import` it; or {remedy}")
    }
}

/// Creates the hint for an image with a checksum that the server no longer has.
fn not_published_hint(remote: &RemoteImage) -> String {
    if !remote.is_in_catalog() {
        return "check the URL; if it is correct, the pinned image is no longer published: specify a newer image \
            by its URL and checksum"
            .to_owned();
    }
    let remedy = "set FLEETBOX_MIRROR to a site that still serves it";
    let alternatives = alternatives_hint(&remote.record.reference, remote.record.arch, remedy);
    format!(
        "the pinned image is no longer published: update fleetbox, or specify a newer image by its URL; {alternatives}"
    )
}

/// Downloads the file and stores it in the cache. The caller holds the slot's lock.
fn fetch_blocking(
    remote: &RemoteImage,
    progress: &ProgressSink,
    cancel: &Cancel,
) -> Result<CachedImage> {
    let report_progress = |done, total| progress.advance(Stage::Download, done, total);
    let missing_hint = not_published_hint(remote);
    // A checksum detects tampering, so it makes a redirect to plain HTTP safe.
    let allowed_urls =
        if remote.checksum.is_some() { AllowedUrls::Any } else { AllowedUrls::NoDowngrade };
    let transfer = Transfer {
        missing_file_hint: &missing_hint,
        url: &remote.url,
        checksum: remote.checksum.as_ref(),
        allowed_urls,
        // The *part* is the file that receives the download, until it is stored or discarded.
        part: remote.slot.part_path(),
        part_record: remote.slot.part_record_path(),
        bytes_max: space::DATA_BYTES_MAX,
        cancel,
        progress: &report_progress,
        check_head: &|head| unpack::check_head(head, &remote.url),
    };
    let FetchedFile { sha256, server_version } = with_retries(&transfer, cancel)?;

    let record = ImageRecord { digest: sha256, server_version, ..remote.record.clone() };
    let target = remote.newer.as_ref().unwrap_or(&remote.slot);
    let stored = store(target, &transfer.part, record, progress, cancel);

    // The download is only kept if another attempt could use it, as after a full disk. After a success it is no longer
    // needed, and if it is not a valid image, another attempt would only fail again.
    let is_reusable = stored.as_ref().is_err_and(|e| e.kind() != ErrorKind::ImageUnreadable);
    if !is_reusable {
        transfer.discard()?;
    }
    stored
}

/// Runs the transfer, and retries it with growing delays after transient failures.
pub(crate) fn with_retries(transfer: &Transfer<'_>, cancel: &Cancel) -> Result<FetchedFile> {
    let mut delays = RETRY_DELAYS.iter();
    loop {
        match transfer.run() {
            Ok(fetched) => return Ok(fetched),
            Err(TransferFailure::Final(error)) => return Err(error),
            Err(TransferFailure::Transient(error)) => {
                let Some(delay) = delays.next() else { return Err(error) };
                log::warn!("{}; trying again in {delay:?}", error.report());
                cancel.wait(*delay)?;
            }
        }
    }
}

/// Detects a file's format from its first bytes, and rewinds the file. Fails for a format that cannot contain a
/// supported disk.
pub(super) fn detect_content(mut file: &File, path: &Path) -> Result<Content> {
    let read_error = |e| Error::io("read the image", path, e);
    let mut head = Vec::new();
    file.take(HEAD_BYTES as u64).read_to_end(&mut head).map_err(read_error)?;
    file.rewind().map_err(read_error)?;

    match Content::of(&head) {
        Content::Other(description) => Err(not_a_disk_error(path, description)),
        content => Ok(content),
    }
}

fn not_a_disk_error(path: &Path, description: &str) -> Error {
    ImageUnpackFailure::NotADisk(description.to_owned()).error(&path.display().to_string())
}

/// Rejects a raw disk that is too large, or that was truncated in the middle of a sector.
pub(super) fn check_length(length_bytes: u64, path: &Path) -> Result<()> {
    if !length_bytes.is_multiple_of(SECTOR_BYTES) {
        let path = path.display();
        let message = format!("the size of the image {path} is not a multiple of 512 bytes");
        return Err(Error::new(ErrorKind::ImageUnreadable, message)
            .hint("use a raw or qcow2 disk image, and check that the transfer was complete"));
    }
    space::check_disk_bytes(length_bytes, path)
}

/// Converts the image file at `source` to a raw disk, and commits that disk to the slot.
pub(super) fn store(
    slot: &CacheSlot,
    source: &Path,
    record: ImageRecord,
    progress: &ProgressSink,
    cancel: &Cancel,
) -> Result<CachedImage> {
    let read_error = |e| Error::io("read the image", source, e);
    let file = File::open(source).map_err(read_error)?;
    let content = detect_content(&file, source)?;
    let length_bytes = file.metadata().map_err(read_error)?.len();
    if content == Content::Raw {
        check_length(length_bytes, source)?;
        // A downloaded raw disk only needs to be renamed. `owns_part` tells such a download from a user's file, which
        // must stay where it is, and is therefore copied below.
        if slot.owns_part(source) {
            return slot.commit(&file, source, record);
        }
    }

    let disk = slot.temporary_file()?;
    let report_progress = |done, total| progress.advance(Stage::Prepare, done, Some(total));
    progress.begin(Stage::Prepare);
    match content {
        Content::Qcow2 => qcow2::convert(source, disk.as_file(), report_progress, cancel)?,
        Content::Raw => sparse::copy_into(&file, source, disk.as_file(), |done, total| {
            report_progress(done, total);
            cancel.check()
        })?,
        // The file is compressed, or is a tar archive. `detect_content` has rejected everything else.
        _ => {
            let on_read = |done| report_progress(done, length_bytes);
            let packed =
                UnpackProgressReader { file: &file, done_bytes: 0, cancel, progress: &on_read };
            let unpacked = unpack_into(&disk, slot, packed, source, cancel);
            // To the decompressor, a cancellation looks like a damaged file. Check for it first, so that a valid file
            // is not reported as unreadable.
            cancel.check()?;
            unpacked?;
        }
    }
    slot.commit(disk.as_file(), disk.path(), record)
}

/// Like [`store`], but flattens a qcow2 file and its chain of backing files into one disk.
pub(super) fn store_chain(
    slot: &CacheSlot,
    source: &Path,
    record: ImageRecord,
    progress: &ProgressSink,
    cancel: &Cancel,
) -> Result<CachedImage> {
    let disk = slot.temporary_file()?;
    progress.begin(Stage::Prepare);
    qcow2::convert_chain(source, disk.as_file(), cancel)?;

    // Nothing in a chain is decompressed or unarchived, so check that the result really is a raw disk.
    let read_error = |e| Error::io("read the image", source, e);
    let flattened = File::open(disk.path()).map_err(read_error)?;
    if detect_content(&flattened, source)? != Content::Raw {
        return Err(not_a_disk_error(source, "compressed or archived, or backed by such a file"));
    }
    check_length(flattened.metadata().map_err(read_error)?.len(), source)?;

    // The record's digest only covers the top file, and would miss a change to a backing file. Adding the version gives
    // each import a new digest. `record.snapshot` is that version, and is unrelated to VM snapshots.
    let digest = hex(&Sha256::digest(format!("{} {}", record.digest, record.snapshot)));
    slot.commit(disk.as_file(), disk.path(), ImageRecord { digest, ..record })
}

/// Extracts the disk from a compressed file or an archive, and writes it to `disk` in raw format.
fn unpack_into(
    disk: &NamedTempFile,
    slot: &CacheSlot,
    packed: UnpackProgressReader<'_>,
    source: &Path,
    cancel: &Cancel,
) -> Result<()> {
    // 0 is the nesting depth: no archive or compression has been opened yet.
    let unpacked = unpack::with_disk(Box::new(packed), 0, &mut |content, stream| {
        if content == Content::Raw {
            let length_bytes = unpack::write_sparse(stream, disk.as_file(), source)?;
            return check_length(length_bytes, source);
        }
        // A qcow2 file stores its clusters in any order, so it cannot be converted as a stream.
        let qcow2_file = slot.temporary_file()?;
        unpack::write_sparse(stream, qcow2_file.as_file(), source)?;
        qcow2::convert(qcow2_file.path(), disk.as_file(), |_, _| {}, cancel)
    });
    unpacked.map_err(|failure| failure.error(&source.display().to_string()))
}

/// Replaces the scheme and host of `url` with the mirror's base URL, if there is a mirror.
pub(crate) fn mirrored(url: &str, mirror: Option<&str>) -> Result<String> {
    let Some(mirror) = mirror else { return Ok(url.to_owned()) };
    if !(mirror.starts_with("http://") || mirror.starts_with("https://")) {
        return Err(Error::new(
            ErrorKind::InvalidSetting,
            format!("FLEETBOX_MIRROR={} is not an http or https URL", mirror.escape_debug()),
        )
        .hint("use a base URL such as http://mirror.example/images"));
    }
    // The path follows the third slash in `scheme://host/path`.
    let path = url.splitn(4, '/').nth(3).unwrap_or_default();
    Ok(format!("{}/{path}", mirror.trim_end_matches('/')))
}

#[cfg(test)]
mod tests;
