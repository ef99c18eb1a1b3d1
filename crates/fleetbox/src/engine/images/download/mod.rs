//! Owns getting a remote image into the cache: one process per host fetches it, resumes a partial file, retries, and
//! checks the result. It must not choose what to fetch.

use std::fs::File;
use std::io::{Read, Seek};
use std::path::Path;
use std::time::Duration;

use tempfile::NamedTempFile;

use super::Checksum;
use super::cache::{CacheSlot, ImageRecord};
use super::request::AllowedUrls;
use super::transfer::{FetchedFile, Transfer, TransferFailure};
use super::unpack::{self, ImageUnpackFailure, UnpackProgressReader};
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

/// The pauses before the second and later tries. A transfer continues where it broke off, so a few tries suffice.
const RETRY_DELAYS: [Duration; 4] = [
    Duration::from_millis(500),
    Duration::from_secs(1),
    Duration::from_secs(3),
    Duration::from_secs(8),
];

/// A remote image and the slot it goes into.
#[derive(Debug, Clone)]
pub(super) struct RemoteImage {
    /// The record of the image. Its content is known once it is fetched.
    pub record: ImageRecord,
    pub url: String,
    /// The expected checksum of the file at `url`.
    pub checksum: Option<Checksum>,
    /// The place of the image, of its lock and of its partial file.
    pub slot: CacheSlot,
    /// The place of a newer version, if the image is cached already.
    pub newer: Option<CacheSlot>,
    /// What to tell the user before the download. Callers that only wait for it are not told.
    pub note: Option<String>,
}

/// Returns the cached image, or fetches it.
pub(super) async fn fetch(
    remote: RemoteImage,
    settings: &Settings,
    progress: &ProgressSink,
) -> Result<CachedImage> {
    let (reference, arch) = (remote.record.reference.clone(), remote.record.arch);
    let cached = || remote.slot.cached(arch).filter(|_| remote.newer.is_none());
    if let Some(image) = cached() {
        return Ok(image);
    }
    if settings.offline {
        let what =
            format!("the image {reference} is not in the cache, and FLEETBOX_OFFLINE is set");
        return Err(Error::new(ErrorKind::Offline, what).hint(alternatives_hint(
            &reference,
            arch,
            "unset FLEETBOX_OFFLINE",
        )));
    }
    let held = remote.slot.lock_for_writing(&format!("is fetching {reference}"), progress).await?;
    if let Some(image) = cached() {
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
    // A mirror only applies to the catalog's aliases.
    let setting = match (super::catalog::find(&reference, arch), &settings.mirror) {
        (None, _) => "check this host's network and proxy",
        (Some(_), None) => "set FLEETBOX_MIRROR",
        (Some(_), Some(_)) => "check FLEETBOX_MIRROR",
    };
    progress.begin(Stage::Download);
    let progress = progress.clone();
    work::run("fetch an image", move |cancel| {
        // The thread keeps the lock: it may still write after the future was dropped.
        let _held = held;
        fetch_blocking(&remote, &progress, cancel).map_err(|error| {
            if error.kind() == ErrorKind::Download && error.hint_text().is_none() {
                error.hint(alternatives_hint(&reference, arch, setting))
            } else {
                error
            }
        })
    })
    .await
}

/// How to get the image without its server, or to reach the server after all.
pub(super) fn alternatives_hint(reference: &str, arch: Arch, setting: &str) -> String {
    if super::alias::debian_suite(reference).is_some() && packages::can_build_images() {
        let option = if arch == Arch::host() { String::new() } else { format!(" --arch {arch}") };
        format!(
            "run `fleetbox image build {reference}{option}` to build it from Debian packages; or {setting}"
        )
    } else {
        format!("fetch the file elsewhere and `fleetbox image import` it; or {setting}")
    }
}

fn fetch_blocking(
    remote: &RemoteImage,
    progress: &ProgressSink,
    cancel: &Cancel,
) -> Result<CachedImage> {
    let advance = |done, total| progress.advance(Stage::Download, done, total);
    let if_aged = match super::catalog::find(&remote.record.reference, remote.record.arch) {
        Some(_) => format!(
            "the pinned image is no longer published: update fleetbox, or specify a newer image by its URL; {}",
            alternatives_hint(&remote.record.reference, remote.record.arch, "set FLEETBOX_MIRROR to a site that still serves it")
        ),
        None => "check the URL; if it is correct, the pinned image is no longer published: specify a newer image \
            by its URL and checksum".to_owned(),
    };
    let transfer = Transfer {
        if_aged: &if_aged,
        url: &remote.url,
        checksum: remote.checksum.as_ref(),
        allowed_urls: if remote.checksum.is_some() {
            AllowedUrls::Any
        } else {
            AllowedUrls::NoDowngrade
        },
        part: remote.slot.part_path(),
        part_record: remote.slot.part_record_path(),
        bytes_max: space::DATA_BYTES_MAX,
        cancel,
        progress: &advance,
        check_head: &|head| unpack::check_head(head, &remote.url),
    };
    let FetchedFile { sha256: digest, server_version } = with_retries(&transfer, cancel)?;
    let record = ImageRecord { digest, server_version, ..remote.record.clone() };
    let target = remote.newer.as_ref().unwrap_or(&remote.slot);
    let image = store(target, &transfer.part, record, progress, cancel);
    // A whole file that is not an image is discarded: the next try would only fail on it again.
    if image.is_ok() || image.as_ref().is_err_and(|e| e.kind() == ErrorKind::ImageUnreadable) {
        transfer.discard()?;
    }
    image
}

/// Retries after transient failures, with growing delays.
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

/// What the file at `path` is by its first bytes.
pub(super) fn detect_content(file: &File, path: &Path) -> Result<Content> {
    let mut head = Vec::new();
    file.take(HEAD_BYTES as u64)
        .read_to_end(&mut head)
        .and_then(|_| (&mut &*file).rewind())
        .map_err(|e| Error::io("read the image", path, e))?;
    match Content::of(&head) {
        Content::Other(what) => {
            Err(ImageUnpackFailure::NotADisk(what.to_owned()).error(&path.display().to_string()))
        }
        content => Ok(content),
    }
}

/// Refuses a raw disk that is too large, or was cut off.
pub(super) fn check_length(length_bytes: u64, path: &Path) -> Result<()> {
    if !length_bytes.is_multiple_of(512) {
        let path = path.display();
        let what = format!("the size of the image {path} is not a multiple of 512 bytes");
        return Err(Error::new(ErrorKind::ImageUnreadable, what)
            .hint("use a raw or qcow2 disk image, and check that the transfer was complete"));
    }
    space::check_disk_bytes(length_bytes, path)
}

/// Puts the image file at `source` into the slot as a sparse raw disk. A partial file of the cache is not kept.
pub(super) fn store(
    slot: &CacheSlot,
    source: &Path,
    record: ImageRecord,
    progress: &ProgressSink,
    cancel: &Cancel,
) -> Result<CachedImage> {
    let read = |e| Error::io("read the image", source, e);
    let file = File::open(source).map_err(read)?;
    let content = detect_content(&file, source)?;
    let length = file.metadata().map_err(read)?.len();
    if content == Content::Raw {
        check_length(length, source)?;
        if slot.owns_part(source) {
            return slot.commit(&file, source, record);
        }
    }
    let disk = slot.temporary_file()?;
    let advance = |done, total| progress.advance(Stage::Prepare, done, Some(total));
    progress.begin(Stage::Prepare);
    match content {
        Content::Qcow2 => qcow2::convert(source, disk.as_file(), advance, cancel)?,
        Content::Raw => sparse::copy_into(&file, source, disk.as_file(), |done, total| {
            advance(done, total);
            cancel.check()
        })?,
        _ => {
            let shown = |done| advance(done, length);
            let packed =
                UnpackProgressReader { file: &file, done_bytes: 0, cancel, progress: &shown };
            let unpacked = unpack_into(&disk, slot, packed, source, cancel);
            // The reader of a packed file cannot tell why the file ended early.
            cancel.check()?;
            unpacked?;
        }
    }
    slot.commit(disk.as_file(), disk.path(), record)
}

/// Like [`store`], but for a qcow2 file and the files that it is based on.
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
    let read = |e| Error::io("read the image", source, e);
    let whole = File::open(disk.path()).map_err(read)?;
    if detect_content(&whole, source)? != Content::Raw {
        let what = "compressed or archived, or backed by such a file".to_owned();
        return Err(ImageUnpackFailure::NotADisk(what).error(&source.display().to_string()));
    }
    check_length(whole.metadata().map_err(read)?.len(), source)?;
    // The file's own identity does not tell whether a file below it has changed.
    let digest = hex(&Sha256::digest(format!("{} {}", record.digest, record.snapshot)));
    slot.commit(disk.as_file(), disk.path(), ImageRecord { digest, ..record })
}

/// Writes the disk in a packed file to `disk`.
fn unpack_into(
    disk: &NamedTempFile,
    slot: &CacheSlot,
    packed: UnpackProgressReader<'_>,
    source: &Path,
    cancel: &Cancel,
) -> Result<()> {
    let unpacked = unpack::with_disk(Box::new(packed), 0, &mut |content, bytes| {
        if content == Content::Raw {
            let length = unpack::write_sparse(bytes, disk.as_file(), source)?;
            return check_length(length, source);
        }
        // The clusters of a qcow2 file are in any order, so the file is needed whole.
        let whole = slot.temporary_file()?;
        unpack::write_sparse(bytes, whole.as_file(), source)?;
        qcow2::convert(whole.path(), disk.as_file(), |_, _| {}, cancel)
    });
    unpacked.map_err(|e| e.error(&source.display().to_string()))
}

/// The catalog's URL, with the mirror's URL in place of its scheme and host.
pub(crate) fn mirrored(url: &str, mirror: Option<&str>) -> Result<String> {
    let Some(mirror) = mirror else { return Ok(url.to_owned()) };
    if !(mirror.starts_with("http://") || mirror.starts_with("https://")) {
        return Err(Error::new(
            ErrorKind::InvalidSetting,
            format!("FLEETBOX_MIRROR={} is not an http or https URL", mirror.escape_debug()),
        )
        .hint("use a base URL such as http://mirror.example/images"));
    }
    let path = url.splitn(4, '/').nth(3).unwrap_or_default();
    Ok(format!("{}/{path}", mirror.trim_end_matches('/')))
}

/// The settings for fetching, from the environment.
#[derive(Debug, Clone, Default)]
pub(crate) struct Settings {
    pub offline: bool,
    pub pinned_only: bool,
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

#[cfg(test)]
mod tests;
