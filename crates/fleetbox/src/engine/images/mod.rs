//! Owns images: the meaning of a reference, the cache of raw disks, and the calls a user has for images. It must not
//! know what a VM does with an image.

mod alias;
mod build;
mod cache;
mod catalog;
mod checksum;
mod download;
mod import;
pub(crate) mod layer;
mod request;
mod resolve;
mod scratch;
mod transfer;
mod unpack;
pub(crate) mod unusable;

use std::path::{Path, PathBuf};
use std::time::SystemTime;

use self::unusable::UnusableImage;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::progress::{Progress, ProgressSink};
use crate::base::untrusted::credentials::without_credentials;
use crate::base::work;
use crate::disk::image::CachedImage;
pub use crate::model::image::{BuildOptions, ImageInfo, ImageState};
use crate::model::spec::Arch;
use crate::store::lock;
use crate::store::paths::Paths;
use cache::{DiskOrigin, ImageRecord, Slot};
pub(crate) use checksum::Checksum;
pub(crate) use download::{Settings, with_retries};
pub(crate) use import::check_derived_name;
pub(crate) use resolve::{check, mirrored, resolve, resolve_for};
pub(crate) use transfer::{Transfer, TransferFailure};

/// The former path of [`Image`](crate::Image).
#[deprecated(note = "use `fleetbox::Image`")]
pub type Image = crate::api::derive::Image;

/// Lists the images that can be used: those in the cache, and the published ones for this host's architecture. The list
/// is sorted by reference; the cached images of one reference come first, from new to old.
///
/// ```no_run
/// # async fn example() -> fleetbox::Result<()> {
/// for image in fleetbox::images::list().await? {
///     println!("{} {:?} {} bytes on disk", image.reference, image.state, image.disk_bytes);
/// }
/// # Ok(())
/// # }
/// ```
pub async fn list() -> Result<Vec<ImageInfo>> {
    let paths = Paths::from_env()?;
    work::run("list images", move |_| Ok(list_at(&paths))).await
}

/// Fetches an image, unless it is cached. `reference` is an alias, a URL (with an optional `#sha256=…` or
/// `#sha512=…`) or a path.
/// Dropping the future ends the transfer; the next call continues it.
///
/// # Errors
/// [`ErrorKind::UnknownImage`], [`ErrorKind::Download`], [`ErrorKind::Offline`],
/// [`ErrorKind::ChecksumMismatch`], [`ErrorKind::NoSpace`], [`ErrorKind::ImageUnreadable`].
///
/// ```no_run
/// # async fn example() -> fleetbox::Result<()> {
/// let image = fleetbox::images::pull("debian-12", fleetbox::Arch::host(), |_| {}).await?;
/// println!("{}", image.reference);
/// # Ok(())
/// # }
/// ```
pub async fn pull(
    reference: &str,
    arch: Arch,
    progress: impl Fn(Progress) + Send + Sync + 'static,
) -> Result<ImageInfo> {
    let paths = Paths::from_env()?;
    let (settings, sink) = (Settings::from_env()?, ProgressSink::new(progress));
    let image = resolve::resolve_with(&paths, &settings, reference, arch, &sink).await?;
    Ok(info(&paths, &image))
}

/// Like [`pull`], but asks the server again if `reference` is a URL without a checksum whose image is cached: what such a
/// URL names may change, as with `latest`. The image is fetched if the server has a newer one. VMs that are based on the
/// older one keep it.
///
/// # Errors
/// The errors of [`pull`].
///
/// ```no_run
/// # async fn example() -> fleetbox::Result<()> {
/// let url = "https://example.org/images/latest.raw.xz";
/// fleetbox::images::refresh(url, fleetbox::Arch::host(), |_| {}).await?;
/// # Ok(())
/// # }
/// ```
pub async fn refresh(
    reference: &str,
    arch: Arch,
    progress: impl Fn(Progress) + Send + Sync + 'static,
) -> Result<ImageInfo> {
    let (paths, sink) = (Paths::from_env()?, ProgressSink::new(progress));
    let image = resolve::refresh(&paths, &Settings::from_env()?, reference, arch, &sink).await?;
    Ok(info(&paths, &image))
}

/// Removes all cached images that `reference` names, and returns the bytes of disk that this frees. A
/// [derived](crate::Image) image can be removed at any time: VMs and images made from it have all the files they need.
///
/// # Errors
/// [`ErrorKind::NotFound`] if the image is not in the cache; [`ErrorKind::UnknownImage`] for a `derived:` reference
/// that fits no image; [`ErrorKind::Conflict`] if a VM, a snapshot or a derived image is based on it or has a record that cannot be
/// read, unless `force` is set. With `force` such a VM or snapshot can never start again, and such derived images are removed, too.
///
/// ```no_run
/// # async fn example() -> fleetbox::Result<()> {
/// let freed_bytes = fleetbox::images::remove("debian-12", false).await?;
/// println!("{freed_bytes} bytes freed");
/// # Ok(())
/// # }
/// ```
pub async fn remove(reference: &str, force: bool) -> Result<u64> {
    let paths = Paths::from_env()?;
    remove_at(&paths, reference, force).await
}

/// Copies the raw or qcow2 disk at `path` into the cache under `alias`. From then on `alias` stands for this image,
/// even if a published image has that name. The file at `path` is not changed.
///
/// # Errors
/// [`ErrorKind::InvalidPath`], [`ErrorKind::ImageUnreadable`], [`ErrorKind::NoSpace`]; [`ErrorKind::InvalidName`] if
/// `alias` could be taken for a path; [`ErrorKind::Conflict`] if a derived image has that name.
///
/// ```no_run
/// # async fn example() -> fleetbox::Result<()> {
/// let path = std::path::Path::new("golden.qcow2");
/// fleetbox::images::import(path, "golden", fleetbox::Arch::host(), |_| {}).await?;
/// # Ok(())
/// # }
/// ```
pub async fn import(
    path: &Path,
    alias: &str,
    arch: Arch,
    progress: impl Fn(Progress) + Send + Sync + 'static,
) -> Result<ImageInfo> {
    let paths = Paths::from_env()?;
    let (store, sink) = (download::store, ProgressSink::new(progress));
    let image = import::import_at(&paths, path, alias, arch, store, &sink).await?;
    Ok(info(&paths, &image))
}

/// Like [`import`], but for a qcow2 disk that is based on other files. They must be in the same directory as `path`. All
/// of them become one disk. Use this only if you trust whoever made the files: they choose which files of the directory
/// the guest can read.
///
/// # Errors
/// The errors of [`import`]; [`ErrorKind::ImageUnreadable`] if a file is based on one in another directory.
///
/// ```no_run
/// # async fn example() -> fleetbox::Result<()> {
/// let path = std::path::Path::new("top.qcow2");
/// fleetbox::images::import_with_backing(path, "golden", fleetbox::Arch::host(), |_| {}).await?;
/// # Ok(())
/// # }
/// ```
pub async fn import_with_backing(
    path: &Path,
    alias: &str,
    arch: Arch,
    progress: impl Fn(Progress) + Send + Sync + 'static,
) -> Result<ImageInfo> {
    let (paths, store) = (Paths::from_env()?, download::store_chain);
    let sink = ProgressSink::new(progress);
    let image = import::import_at(&paths, path, alias, arch, store, &sink).await?;
    Ok(info(&paths, &image))
}

/// Builds `alias` (debian-12 or debian-13) from the host's own Debian packages with mmdebstrap, in about a minute. This
/// works as root, or as an ordinary user with subordinate ids. From then on `alias` stands for the built image instead
/// of the published one, unless the options set another name. Dropping the future ends the build and leaves nothing
/// behind.
///
/// # Errors
/// [`ErrorKind::HostUnsupported`] if mmdebstrap or mke2fs is missing or cannot work; the hint names the fix. Before any
/// work: [`ErrorKind::UnknownImage`] if `alias` cannot be built, [`ErrorKind::InvalidSpec`] and
/// [`ErrorKind::InvalidName`] for bad options, [`ErrorKind::Conflict`] if a derived image has the name.
///
/// ```no_run
/// # async fn example() -> fleetbox::Result<()> {
/// use fleetbox::images::{BuildOptions, build};
/// build("debian-12", fleetbox::Arch::host(), BuildOptions::default(), |_| {}).await?;
/// # Ok(())
/// # }
/// ```
pub async fn build(
    alias: &str,
    arch: Arch,
    options: BuildOptions,
    progress: impl Fn(Progress) + Send + Sync + 'static,
) -> Result<ImageInfo> {
    let paths = Paths::from_env()?;
    let sink = ProgressSink::new(progress);
    let image = build::build_at(&paths, catalog::canonical(alias), arch, options, &sink).await?;
    Ok(info(&paths, &image))
}

/// Removes what killed processes left of images that they fetched, imported or built. Returns the removed paths.
pub(crate) fn remove_half_made(paths: &Paths) -> Result<Vec<PathBuf>> {
    let mut removed = cache::remove_half_made(&paths.images())?;
    removed.extend(scratch::remove_left()?);
    removed.extend(layer::remove_half_made(paths)?);
    Ok(removed)
}

fn list_at(paths: &Paths) -> Vec<ImageInfo> {
    let cached = cache::all(paths);
    let mut list: Vec<ImageInfo> =
        cached.iter().map(|(slot, record)| describe(slot.raw(), record, slot.made_at())).collect();
    for alias in catalog::aliases() {
        let Some(published) = catalog::find(alias, Arch::host()) else { continue };
        let is_here = list.iter().any(|image| {
            image.reference == alias
                && image.arch == Arch::host()
                // An image that was made here is used instead of the published one.
                && (image.snapshot == published.snapshot
                    || matches!(image.state, ImageState::Built | ImageState::Imported))
        });
        if !is_here {
            list.push(ImageInfo {
                reference: alias.to_owned(),
                arch: Arch::host(),
                snapshot: published.snapshot.to_owned(),
                size_bytes: None,
                disk_bytes: 0,
                state: ImageState::Available,
                created_at: None,
                from: None,
                path: None,
            });
        }
    }
    list.extend(layer::list(paths));
    list.extend(all_unusable(paths).iter().map(UnusableImage::info));
    // The sort is stable: of one reference, the cached images stay first and in their order.
    list.sort_by(|a, b| a.reference.cmp(&b.reference));
    list
}

fn describe(path: PathBuf, record: &ImageRecord, made_at: Option<SystemTime>) -> ImageInfo {
    ImageInfo {
        reference: without_credentials(&record.reference).into_owned(),
        arch: record.arch,
        snapshot: record.snapshot.clone(),
        size_bytes: Some(record.size_bytes),
        disk_bytes: cache::disk_bytes(&path),
        state: match record.origin {
            DiskOrigin::Fetched | DiskOrigin::Unpacked => ImageState::Cached,
            DiskOrigin::Built => ImageState::Built,
            DiskOrigin::Imported => ImageState::Imported,
        },
        created_at: made_at.map(|time| humantime::format_rfc3339_seconds(time).to_string()),
        from: None,
        path: Some(path),
    }
}

fn info(paths: &Paths, image: &CachedImage) -> ImageInfo {
    if let Some(info) = layer::info(paths, image) {
        return info;
    }
    let recorded = cache::all(paths).into_iter().find(|(slot, _)| slot.raw() == image.path);
    if let Some((slot, record)) = recorded {
        return describe(slot.raw(), &record, slot.made_at());
    }
    // A raw file used in place has no record.
    let record = ImageRecord {
        size_bytes: image.size_bytes,
        ..ImageRecord::new(DiskOrigin::Unpacked, &image.reference, "", image.arch)
    };
    let made_at = image.path.metadata().and_then(|metadata| metadata.modified()).ok();
    describe(image.path.clone(), &record, made_at)
}

async fn remove_at(paths: &Paths, reference: &str, force: bool) -> Result<u64> {
    if let Some(freed_bytes) = layer::remove(paths, reference, force).await? {
        return Ok(freed_bytes);
    }
    let name = catalog::canonical(resolve::spelled_out(paths, reference, Arch::host()));
    let slots: Vec<Slot> = cache::all(paths)
        .into_iter()
        // A URL may be given as it is, or as a list shows it.
        .filter(|(_, record)| {
            record.reference == name || without_credentials(&record.reference) == name
        })
        .map(|(slot, _)| slot)
        .chain(
            cache::unusable(paths)
                .into_iter()
                .filter_map(|(slot, image)| image.is_named(name).then_some(slot)),
        )
        .collect();
    if slots.is_empty() {
        return Err(Error::new(
            ErrorKind::NotFound,
            format!("no image named \"{}\" in the cache", name.escape_debug()),
        )
        .hint("`fleetbox image ls` shows all"));
    }
    for slot in slots.iter().filter(|_| !force) {
        let users = slot.users(paths)?;
        if !users.is_empty() {
            return Err(Error::new(
                ErrorKind::Conflict,
                format!("the image {name} is in use by {}", users.join(", ")),
            )
            .hint(
                "`fleetbox ls` and `fleetbox snapshot ls` show them; with --force they are lost",
            ));
        }
    }
    let mut freed_bytes = 0;
    for slot in slots {
        freed_bytes += layer::remove_on_image(paths, &slot.raw()).await?;
        let _held = lock::lock(&slot.lock(), || {}).await?;
        freed_bytes += slot.remove(paths)?;
    }
    Ok(freed_bytes)
}

pub(crate) fn all_unusable(paths: &Paths) -> Vec<UnusableImage> {
    let disks = cache::unusable(paths).into_iter().map(|(_, image)| image);
    disks
        .chain(layer::unusable(paths).into_iter().map(|(_, image)| image))
        .chain(layer::unusable_names(paths))
        .collect()
}

#[cfg(test)]
mod tests;
