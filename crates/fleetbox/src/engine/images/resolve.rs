//! Owns what a reference means: an alias, a URL or a path, and which of several images is used. It must not transfer or
//! convert by itself.

use std::fs::{File, Metadata};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::SystemTime;

use super::cache::{self, CacheSlot, DiskOrigin, ImageRecord};
use super::download::{self, RemoteImage, mirrored};
use super::{Checksum, Settings, catalog, layer, replacement, transfer};
use crate::base::digest::Sha256;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::mutex::unpoisoned;
use crate::base::progress::ProgressSink;
use crate::base::work::{self, Cancel};
use crate::disk::content::Content;
use crate::disk::image::CachedImage;
use crate::model::machine::Backend;
use crate::model::spec::Arch;
use crate::store::paths::Paths;

/// The raw disk that `reference` stands for. It is fetched or unpacked first if it is not cached. Of a cached image
/// only the record is read, never the disk.
pub(crate) async fn resolve(
    paths: &Paths,
    reference: &str,
    arch: Arch,
    progress: &ProgressSink,
) -> Result<CachedImage> {
    let settings = Settings::from_env()?;
    loop {
        let image = resolve_with(paths, &settings, reference, arch, progress).await;
        let image = image
            .or_else(|e| fall_back_to_cached_pin(paths, &settings, reference, arch, e, progress));
        let image = match image {
            Ok(image) => image,
            Err(e) => {
                replacement::fetch_if_pin_is_gone(paths, &settings, reference, arch, e, progress)
                    .await?
            }
        };
        if let Some(image) = image.shared(paths)? {
            return Ok(image);
        }
    }
}

/// The image that an earlier catalog pinned for this alias, if it is cached and today's cannot be fetched. Otherwise
/// this returns the error.
pub(super) fn fall_back_to_cached_pin(
    paths: &Paths,
    settings: &Settings,
    reference: &str,
    arch: Arch,
    error: Error,
    progress: &ProgressSink,
) -> Result<CachedImage> {
    let alias = catalog::canonical(reference.trim());
    let is_unreachable = matches!(error.kind(), ErrorKind::Offline | ErrorKind::Download);
    let is_allowed = |record: &ImageRecord| {
        !settings.pinned_only || !record.snapshot.ends_with(replacement::SUFFIX)
    };
    let newest =
        cache::fetched_versions(paths, alias, alias, arch).find(|(_, record)| is_allowed(record));
    let Some((slot, record)) = newest.filter(|_| is_unreachable) else { return Err(error) };
    progress.note(format!(
        "{alias} resolves to the cached image {}, not the newest: {}",
        record.snapshot,
        error.line()
    ));
    Ok(slot.image(record))
}

/// The image for VMs of that backend, or of the one that the host has if there is none. VMs that boot no
/// image use the layers that such VMs made, and nothing else of an image.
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
    let layers = layer::resolve(paths, reference, arch)?.filter(CachedImage::is_without_disk);
    Ok(layers.unwrap_or_else(|| CachedImage {
        _in_use: None,
        reference: reference.to_owned(),
        path: PathBuf::new(),
        digest: crate::base::text::hex(&Sha256::digest(format!("no disk {reference}"))),
        size_bytes: 0,
        arch,
        layers: Vec::new(),
    }))
}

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
    if let Some(image) = layer::resolve(paths, reference, arch)? {
        return layer::require_disk(image);
    }
    let alias = catalog::canonical(reference);
    cache::check_readable(paths, alias, arch)?;
    if let Some(warning) = catalog::age_warning(alias, SystemTime::now()) {
        note_once(warning, progress);
    }
    if let Some((slot, record)) = cache::newest_local(paths, alias, arch) {
        if record.origin == DiskOrigin::Built && catalog::find(alias, arch).is_some() {
            note_once(built_locally_note(&slot, &record), progress);
        }
        return Ok(slot.image(record));
    }
    if let Some(published) = catalog::find(alias, arch) {
        let (name, snapshot) = (published.alias, published.snapshot);
        let slot = CacheSlot::new(paths, name, snapshot, arch);
        if !settings.pinned_only
            && slot.load().is_none()
            && let Some(image) = replacement::cached(paths, &published, arch)
        {
            return Ok(image);
        }
        let remote = RemoteImage {
            record: ImageRecord::new(DiskOrigin::Fetched, name, snapshot, arch),
            url: mirrored(published.url, settings.mirror.as_deref())?,
            checksum: Some(published.checksum.clone()),
            slot,
            newer: None,
            note: None,
        };
        return download::fetch(remote, settings, progress).await;
    }
    if Path::new(reference).exists() {
        return resolve_path(paths, Path::new(reference), arch, progress).await;
    }
    Err(unknown_image_error(paths, reference))
}

/// Like [`resolve`], but asks the server for a newer version of an image that is cached and named by a URL. All other
/// images have a checksum or a version, or are files of this host.
pub(super) async fn refresh(
    paths: &Paths,
    settings: &Settings,
    reference: &str,
    arch: Arch,
    progress: &ProgressSink,
) -> Result<CachedImage> {
    let reference = expand_short_name(paths, reference, arch);
    if !is_url(reference) || reference.contains("#sha") {
        // This asks for an alias's pinned image even if a replacement is cached.
        let pinned_only = settings.pinned_only || !settings.offline;
        let settings = Settings { pinned_only, ..settings.clone() };
        return resolve_with(paths, &settings, reference, arch, progress).await;
    }
    let mut remote = remote_from_url(paths, reference, arch)?;
    let Some(record) = remote.slot.load() else {
        return download::fetch(remote, settings, progress).await;
    };
    if settings.offline {
        let what =
            format!("cannot check for a newer version of {reference}: FLEETBOX_OFFLINE is set");
        return Err(Error::new(ErrorKind::Offline, what).hint("unset FLEETBOX_OFFLINE"));
    }
    if let Some(version) = record.server_version.clone() {
        let url = remote.url.clone();
        let ask = move |_: &Cancel| transfer::is_current(&url, &version);
        if work::run("check for a newer image", ask).await? {
            remote.slot.mark_current(&record)?;
            return Ok(remote.slot.image(record));
        }
    }
    remote.record.snapshot = cache::next_version(paths, &url_slot_name(reference), arch);
    remote.newer =
        Some(CacheSlot::new(paths, &url_slot_name(reference), &remote.record.snapshot, arch));
    let image = download::fetch(remote, settings, progress).await?;
    cache::remove_outdated(paths, |slot, record| {
        record.reference == reference && record.arch == arch && slot.raw_path() != image.path
    })?;
    Ok(image)
}

/// The URL of a short name, unless the user has given that name to an image. Any other reference stays as it is.
pub(super) fn expand_short_name<'a>(paths: &Paths, reference: &'a str, arch: Arch) -> &'a str {
    let name = reference.trim();
    let is_taken = || layer::is_reference(paths, name, arch) || is_local(paths, name, arch);
    catalog::short_name_url(name, arch).filter(|_| !is_taken()).unwrap_or(name)
}

/// Whether an image that was made here has that name, or may have it.
fn is_local(paths: &Paths, name: &str, arch: Arch) -> bool {
    cache::newest_local(paths, name, arch).is_some()
        || cache::check_readable(paths, name, arch).is_err()
}

fn is_url(reference: &str) -> bool {
    reference.starts_with("http://") || reference.starts_with("https://")
}

/// The name of the files of the image at a URL. The checksum is part of the URL: the same URL with another checksum is
/// another image.
fn url_slot_name(reference: &str) -> String {
    format!("url-{}", &crate::base::text::hex(&Sha256::digest(reference))[..32])
}

fn unknown_image_error(paths: &Paths, reference: &str) -> Error {
    let mut local = layer::all_names(paths);
    local.extend(cache::all(paths).into_iter().map(|(_, record)| record.reference));
    catalog::unknown_image_error(reference, &local)
}

/// Refuses an unknown name before any work is done.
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

/// Once per process, not per VM.
fn note_once(text: String, progress: &ProgressSink) {
    static SAID: Mutex<Vec<String>> = Mutex::new(Vec::new());
    let mut said = unpoisoned(&SAID);
    if !said.contains(&text) {
        said.push(text.clone());
        progress.note(text);
    }
}

fn built_locally_note(slot: &CacheSlot, record: &ImageRecord) -> String {
    let time = slot.made_at().map(|time| humantime::format_rfc3339_seconds(time).to_string());
    let day = time.as_deref().and_then(|time| time.split('T').next()).unwrap_or("an unknown date");
    format!("{} is the image built locally on {day}, not the published one", record.reference)
}

fn remote_from_url(paths: &Paths, reference: &str, arch: Arch) -> Result<RemoteImage> {
    let (url, fragment) = reference.split_once('#').unwrap_or((reference, ""));
    let checksum = Checksum::parse(fragment);
    if !fragment.is_empty() && checksum.is_none() {
        let what =
            format!("the fragment in the image URL {} is not a checksum", url.escape_debug());
        return Err(Error::new(ErrorKind::InvalidSpec, what)
            .hint("use #sha256= followed by 64 hex digits, or #sha512= followed by 128"));
    }
    let name = url_slot_name(reference);
    let cached =
        cache::fetched_versions(paths, &name, reference, arch).next().map(|(slot, _)| slot);
    Ok(RemoteImage {
        record: ImageRecord::new(DiskOrigin::Fetched, reference, "", arch),
        url: url.to_owned(),
        checksum,
        slot: cached.unwrap_or_else(|| CacheSlot::new(paths, &name, "", arch)),
        newer: None,
        note: None,
    })
}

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
    // The identity is part of the name: a changed file is another image, and VMs made from the old one keep it.
    let slot = CacheSlot::new(paths, &format!("file-{}", &identity[..32]), "", arch);
    if let Some(image) = slot.cached(arch) {
        return Ok(image);
    }
    let held = slot.lock_for_writing(&format!("is unpacking {reference}"), progress).await?;
    if let Some(image) = slot.cached(arch) {
        return Ok(image);
    }
    // The disks that were unpacked from earlier versions of the file go, unless they are in use.
    cache::remove_outdated(paths, |old, record| {
        record.origin == DiskOrigin::Unpacked
            && record.reference == reference
            && old.raw_path() != slot.raw_path()
    })?;
    let record = ImageRecord::new(DiskOrigin::Unpacked, &reference, "", arch);
    let progress = progress.clone();
    work::run("unpack an image", move |cancel| {
        let _held = held;
        let record = ImageRecord { digest: identity, ..record };
        download::store(&slot, &path, record, &progress, cancel)
    })
    .await
}

/// The absolute path and the metadata of a regular file that is readable and not empty.
pub(super) fn check_local_file(path: &Path) -> Result<(PathBuf, Metadata)> {
    let shown = path.display().to_string().escape_debug().to_string();
    let invalid = |what: &str| {
        Error::new(ErrorKind::InvalidPath, format!("the image {shown} {what}"))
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
    // A device or a pipe has no reliable length, and opening a pipe would wait for ever.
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
