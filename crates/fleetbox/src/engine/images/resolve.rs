//! Resolves an image reference, such as an alias, a URL or a path, to a raw disk that a VM can use.
//!
//! A reference can match several images, so `resolve_with` tries them in a fixed order: a URL, a path with a slash, a
//! derived image, a built or imported image, a catalog alias, and finally a file in the current directory. The catalog
//! *pins* each alias to one dated image. Downloading and converting are left to `download`.

use std::fs::{File, Metadata};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::SystemTime;

use super::cache::{self, CacheSlot, DiskOrigin, ImageRecord};
use super::catalog::PublishedImage;
use super::download::{self, RemoteImage, mirrored};
use super::{Checksum, Settings, catalog, layer, replacement, transfer};
use crate::base::digest::Sha256;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::mutex::unpoisoned;
use crate::base::progress::ProgressSink;
use crate::base::text::hex;
use crate::base::work::{self, Cancel};
use crate::disk::content::Content;
use crate::disk::image::CachedImage;
use crate::model::machine::Backend;
use crate::model::spec::Arch;
use crate::store::paths::Paths;

/// How many hex digits of a hash go into a cache file name.
const SLOT_NAME_DIGITS: usize = 32;

/// Returns the image for `reference`, after fetching or unpacking it if it is not cached. For a cached image, this
/// reads only the record, never the disk.
///
/// The returned value marks the image as in use until it is dropped.
pub(crate) async fn resolve(
    paths: &Paths,
    reference: &str,
    arch: Arch,
    progress: &ProgressSink,
) -> Result<CachedImage> {
    let settings = Settings::from_env()?;
    loop {
        // If an alias cannot be downloaded, use an older cached version, which also works offline. Without one, and
        // only if the pinned image is no longer published, fetch the publisher's current image.
        let resolved = resolve_with(paths, &settings, reference, arch, progress).await;
        let resolved = resolved
            .or_else(|e| fall_back_to_cached_pin(paths, &settings, reference, arch, e, progress));
        let image = match resolved {
            Ok(image) => image,
            Err(e) => {
                replacement::fetch_if_pin_is_gone(paths, &settings, reference, arch, e, progress)
                    .await?
            }
        };

        // Another process can remove the image before it is marked as in use. In that case, resolve it again.
        if let Some(image) = image.shared(paths)? {
            return Ok(image);
        }
    }
}

/// Returns the newest cached version of an alias if `error` means that its current pin cannot be downloaded. Such a
/// version was pinned by an earlier release's catalog. If there is none, this returns the error.
pub(super) fn fall_back_to_cached_pin(
    paths: &Paths,
    settings: &Settings,
    reference: &str,
    arch: Arch,
    error: Error,
    progress: &ProgressSink,
) -> Result<CachedImage> {
    if !matches!(error.kind(), ErrorKind::Offline | ErrorKind::Download) {
        return Err(error);
    }

    let alias = catalog::canonical(reference.trim());
    for (slot, record) in cache::fetched_versions(paths, alias, alias, arch) {
        // A replacement is the publisher's current image, fetched because a pinned one was gone. No catalog pinned it.
        if settings.pinned_only && record.snapshot.ends_with(replacement::SUFFIX) {
            continue;
        }
        progress.note(format!(
            "{alias} resolves to the cached image {}, not the newest: {}",
            record.snapshot,
            error.line()
        ));
        return Ok(slot.image(record));
    }
    Err(error)
}

/// Like [`resolve`], for a VM on `backend`. `None` stands for any backend that runs real guests.
///
/// The fake backend boots no guest, so nothing is downloaded for it. It gets a derived image that fake VMs have built,
/// or else a placeholder without a disk.
pub(crate) async fn resolve_for(
    backend: Option<Backend>,
    paths: &Paths,
    reference: &str,
    arch: Arch,
    progress: &ProgressSink,
) -> Result<CachedImage> {
    if backend.is_none_or(|backend| backend.capabilities().guest) {
        return resolve(paths, reference, arch, progress).await;
    }
    if let Some(derived) = layer::resolve(paths, reference, arch)?
        && derived.is_without_disk()
    {
        return Ok(derived);
    }
    Ok(CachedImage {
        _in_use: None,
        reference: reference.to_owned(),
        path: PathBuf::new(),
        digest: hex(&Sha256::digest(format!("no disk {reference}"))),
        size_bytes: 0,
        arch,
        layers: Vec::new(),
    })
}

/// Resolves the reference once, without the fallbacks of [`resolve`].
pub(super) async fn resolve_with(
    paths: &Paths,
    settings: &Settings,
    reference: &str,
    arch: Arch,
    progress: &ProgressSink,
) -> Result<CachedImage> {
    let reference = expand_short_name(paths, reference, arch);
    if is_url(reference) {
        let remote = remote_from_url(paths, reference, arch)?;
        return download::fetch(remote, settings, progress).await;
    }
    if reference.contains('/') {
        return resolve_path(paths, Path::new(reference), arch, progress).await;
    }
    if let Some(derived) = layer::resolve(paths, reference, arch)? {
        return layer::require_disk(derived);
    }

    let alias = catalog::canonical(reference);
    // The lookup below skips a local image whose record is unreadable, and would silently return another image.
    cache::check_readable(paths, alias, arch)?;
    if let Some(warning) = catalog::age_warning(alias, SystemTime::now()) {
        note_once(warning, progress);
    }

    // A built or imported image takes precedence over a published image with the same name.
    if let Some((slot, record)) = cache::newest_local(paths, alias, arch) {
        if record.origin == DiskOrigin::Built && catalog::find(alias, arch).is_some() {
            note_once(built_locally_note(&slot, &record), progress);
        }
        return Ok(slot.image(record));
    }
    if let Some(pin) = catalog::find(alias, arch) {
        return resolve_pin(paths, settings, &pin, arch, progress).await;
    }
    // This comes last, so that a stray file in the current directory cannot change what a name means.
    if Path::new(reference).exists() {
        return resolve_path(paths, Path::new(reference), arch, progress).await;
    }
    Err(unknown_image_error(paths, reference))
}

/// Returns the image that the catalog pins, or its cached replacement.
async fn resolve_pin(
    paths: &Paths,
    settings: &Settings,
    pin: &PublishedImage,
    arch: Arch,
    progress: &ProgressSink,
) -> Result<CachedImage> {
    let slot = CacheSlot::new(paths, pin.alias, pin.snapshot, arch);
    // A cached replacement (the publisher's current image) shows that the pinned image was gone before, so the server
    // is not asked for it again.
    if !settings.pinned_only
        && slot.load().is_none()
        && let Some(image) = replacement::cached(paths, pin, arch)
    {
        return Ok(image);
    }

    let remote = RemoteImage {
        record: ImageRecord::new(DiskOrigin::Fetched, pin.alias, pin.snapshot, arch),
        url: mirrored(pin.url, settings.mirror.as_deref())?,
        checksum: Some(pin.checksum.clone()),
        slot,
        newer: None,
        note: None,
    };
    download::fetch(remote, settings, progress).await
}

/// Like [`resolve_with`], but asks the server whether a cached image has changed.
///
/// Only a URL without a checksum can change. Every other image is fixed by a checksum or a version, or is a local file.
pub(super) async fn refresh(
    paths: &Paths,
    settings: &Settings,
    reference: &str,
    arch: Arch,
    progress: &ProgressSink,
) -> Result<CachedImage> {
    let reference = expand_short_name(paths, reference, arch);
    let can_change = is_url(reference) && !reference.contains("#sha");
    if !can_change {
        // An alias may be using a cached replacement for its pinned image. `pinned_only` makes `resolve_pin` ignore
        // that and try the pinned image again. Offline, that attempt is bound to fail, so it is not forced.
        let pinned_only = settings.pinned_only || !settings.offline;
        let settings = Settings { pinned_only, ..settings.clone() };
        return resolve_with(paths, &settings, reference, arch, progress).await;
    }

    let mut remote = remote_from_url(paths, reference, arch)?;
    let Some(cached) = remote.slot.load() else {
        return download::fetch(remote, settings, progress).await;
    };
    if settings.offline {
        let message =
            format!("cannot check for a newer version of {reference}: FLEETBOX_OFFLINE is set");
        return Err(Error::new(ErrorKind::Offline, message).hint("unset FLEETBOX_OFFLINE"));
    }

    // This is the `ETag` or date of the cached download. If the server sent neither, the file is always fetched again.
    if let Some(version) = cached.server_version.clone() {
        let url = remote.url.clone();
        let is_current = move |_: &Cancel| transfer::is_current(&url, &version);
        if work::run("check for a newer image", is_current).await? {
            remote.slot.mark_current(&cached)?;
            return Ok(remote.slot.image(cached));
        }
    }

    // VMs may be using the cached disk, so the download goes into a new slot. Unused old versions are then removed.
    let slot_name = url_slot_name(reference);
    remote.record.snapshot = cache::next_version(paths, &slot_name, arch);
    remote.newer = Some(CacheSlot::new(paths, &slot_name, &remote.record.snapshot, arch));
    let image = download::fetch(remote, settings, progress).await?;
    cache::remove_outdated(paths, |slot, record| {
        record.reference == reference && record.arch == arch && slot.raw_path() != image.path
    })?;
    Ok(image)
}

/// Expands a short name such as `rocky-9` to its URL, unless the user has given that name to an image. Any other
/// reference is only trimmed.
pub(super) fn expand_short_name<'a>(paths: &Paths, reference: &'a str, arch: Arch) -> &'a str {
    let name = reference.trim();
    let Some(url) = catalog::short_name_url(name, arch) else { return name };
    let is_taken = layer::is_reference(paths, name, arch) || is_local(paths, name, arch);
    if is_taken { name } else { url }
}

/// Whether a built or imported image has this name. An unreadable record that may belong to one counts too.
fn is_local(paths: &Paths, name: &str, arch: Arch) -> bool {
    cache::newest_local(paths, name, arch).is_some()
        || cache::check_readable(paths, name, arch).is_err()
}

fn is_url(reference: &str) -> bool {
    reference.starts_with("http://") || reference.starts_with("https://")
}

/// The name under which a URL's image is cached. The hash covers the checksum fragment, so the same URL with another
/// checksum is another image.
fn url_slot_name(reference: &str) -> String {
    format!("url-{}", &hex(&Sha256::digest(reference))[..SLOT_NAME_DIGITS])
}

fn unknown_image_error(paths: &Paths, reference: &str) -> Error {
    let mut local_names = layer::all_names(paths);
    local_names.extend(cache::all(paths).into_iter().map(|(_, record)| record.reference));
    catalog::unknown_image_error(reference, &local_names)
}

/// Rejects an unknown image name before any work is done. URLs and paths with a slash always pass.
pub(crate) fn check(paths: &Paths, reference: &str, arch: Arch) -> Result<()> {
    let reference = expand_short_name(paths, reference, arch);
    let alias = catalog::canonical(reference);
    let is_known = reference.contains('/')
        || layer::is_reference(paths, reference, arch)
        || catalog::find(alias, arch).is_some()
        || is_local(paths, alias, arch)
        || Path::new(reference).exists();
    if is_known { Ok(()) } else { Err(unknown_image_error(paths, reference)) }
}

/// Shows a note once per process, rather than once for each VM.
fn note_once(text: String, progress: &ProgressSink) {
    static SHOWN: Mutex<Vec<String>> = Mutex::new(Vec::new());
    let mut shown = unpoisoned(&SHOWN);
    if !shown.contains(&text) {
        shown.push(text.clone());
        progress.note(text);
    }
}

fn built_locally_note(slot: &CacheSlot, record: &ImageRecord) -> String {
    let time = slot.made_at().map(|time| humantime::format_rfc3339_seconds(time).to_string());
    let day = time.as_deref().and_then(|time| time.split('T').next()).unwrap_or("an unknown date");
    format!("{} is the image built locally on {day}, not the published one", record.reference)
}

/// Splits off the URL's checksum fragment, and finds the slot of its newest cached version, or an empty slot.
fn remote_from_url(paths: &Paths, reference: &str, arch: Arch) -> Result<RemoteImage> {
    let (url, fragment) = reference.split_once('#').unwrap_or((reference, ""));
    let checksum = Checksum::parse(fragment);
    if !fragment.is_empty() && checksum.is_none() {
        let message =
            format!("the fragment in the image URL {} is not a checksum", url.escape_debug());
        return Err(Error::new(ErrorKind::InvalidSpec, message)
            .hint("use #sha256= followed by 64 hex digits, or #sha512= followed by 128"));
    }

    let slot_name = url_slot_name(reference);
    let newest = cache::fetched_versions(paths, &slot_name, reference, arch).next();
    let slot = match newest {
        Some((slot, _)) => slot,
        None => CacheSlot::new(paths, &slot_name, "", arch),
    };
    Ok(RemoteImage {
        record: ImageRecord::new(DiskOrigin::Fetched, reference, "", arch),
        url: url.to_owned(),
        checksum,
        slot,
        newer: None,
        note: None,
    })
}

/// Resolves a local file. A raw disk is used where it is. Any other format is unpacked into the cache once.
async fn resolve_path(
    paths: &Paths,
    path: &Path,
    arch: Arch,
    progress: &ProgressSink,
) -> Result<CachedImage> {
    let (path, metadata) = check_local_file(path)?;
    let identity = cache::file_identity(&path, &metadata);
    let reference = path.display().to_string();
    let file = File::open(&path).map_err(|e| Error::io("read the image", &path, e))?;
    if download::detect_content(&file, &path)? == Content::Raw {
        download::check_length(metadata.len(), &path)?;
        return Ok(CachedImage {
            _in_use: None,
            reference,
            path,
            digest: identity,
            size_bytes: metadata.len(),
            arch,
            layers: Vec::new(),
        });
    }

    // The slot is named after the file's identity. A changed file therefore gets a new slot, and VMs that were created
    // from the old content keep their disk.
    let slot = CacheSlot::new(paths, &format!("file-{}", &identity[..SLOT_NAME_DIGITS]), "", arch);
    if let Some(image) = slot.cached(arch) {
        return Ok(image);
    }
    let lock = slot.lock_for_writing(&format!("is unpacking {reference}"), progress).await?;
    // Another process may have unpacked the file while we waited for the lock.
    if let Some(image) = slot.cached(arch) {
        return Ok(image);
    }

    // Remove the disks that were unpacked from earlier versions of this file, unless they are in use.
    cache::remove_outdated(paths, |other_slot, record| {
        record.origin == DiskOrigin::Unpacked
            && record.reference == reference
            && other_slot.raw_path() != slot.raw_path()
    })?;

    let record = ImageRecord::new(DiskOrigin::Unpacked, &reference, "", arch);
    let progress = progress.clone();
    work::run("unpack an image", move |cancel| {
        // The thread owns the lock, because it may still be writing after this future is dropped.
        let _lock = lock;
        let record = ImageRecord { digest: identity, ..record };
        download::store(&slot, &path, record, &progress, cancel)
    })
    .await
}

/// Checks that `path` is a readable, non-empty regular file, and returns its absolute path and metadata.
pub(super) fn check_local_file(path: &Path) -> Result<(PathBuf, Metadata)> {
    let shown = path.display().to_string().escape_debug().to_string();
    let invalid = |problem: &str| {
        Error::new(ErrorKind::InvalidPath, format!("the image {shown} {problem}"))
            .hint("specify the path of a readable raw or qcow2 disk image")
    };

    let absolute = path.canonicalize().map_err(|e| match e.kind() {
        std::io::ErrorKind::NotFound => invalid("does not exist"),
        _ => invalid("cannot be accessed").source(e),
    })?;
    let metadata = absolute.metadata().map_err(|e| invalid("cannot be examined").source(e))?;
    if metadata.is_dir() {
        return Err(invalid("is a directory"));
    }
    // A device or a pipe has no reliable length, and opening a pipe could block forever.
    if !metadata.is_file() {
        return Err(invalid("is not a regular file"));
    }
    if metadata.len() == 0 {
        return Err(Error::new(ErrorKind::ImageUnreadable, format!("the image {shown} is empty"))
            .hint("fetch or build it again"));
    }
    File::open(&absolute).map_err(|e| invalid("cannot be read").source(e))?;
    Ok((absolute, metadata))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mirror_replaces_scheme_and_host_and_keeps_the_path() {
        let url = "https://cloud.example/a/b.img";
        assert_eq!(mirrored(url, None).unwrap(), url);
        assert_eq!(mirrored(url, Some("http://m:8/x/")).unwrap(), "http://m:8/x/a/b.img");
        let error = mirrored(url, Some("m")).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidSetting);
    }

    #[test]
    fn a_url_may_carry_its_checksum() {
        let paths = Paths::at(Path::new("/nowhere")).unwrap();
        let pin = "AB".repeat(32);
        let url = format!("https://h/x.img#sha256={pin}");
        let remote = remote_from_url(&paths, &url, Arch::X86_64).unwrap();
        assert_eq!(remote.url, "https://h/x.img");
        assert_eq!(remote.checksum, Some(Checksum::Sha256(pin.to_lowercase())));
        let remote =
            remote_from_url(&paths, &format!("https://h/x#sha512={pin}{pin}"), Arch::X86_64)
                .unwrap();
        assert_eq!(remote.checksum, Some(Checksum::Sha512("ab".repeat(64))));
        assert!(
            remote_from_url(&paths, &format!("https://h/x#sha512={pin}"), Arch::X86_64).is_err()
        );
        for bad in ["https://h/x#sha256=12", "https://h/x#md5=1", "https://h/x#frag"] {
            let error = remote_from_url(&paths, bad, Arch::X86_64).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::InvalidSpec);
        }
    }

    #[test]
    fn what_is_no_image_file_is_refused_by_name() {
        let dir = tempfile::tempdir().unwrap();
        let empty = dir.path().join("empty");
        std::fs::write(&empty, "").unwrap();
        let kind = |path: &Path| check_local_file(path).unwrap_err().kind();
        assert_eq!(kind(dir.path()), ErrorKind::InvalidPath);
        assert_eq!(kind(&dir.path().join("absent")), ErrorKind::InvalidPath);
        assert_eq!(kind(Path::new("/dev/null")), ErrorKind::InvalidPath);
        assert_eq!(kind(&empty), ErrorKind::ImageUnreadable);
    }
}
