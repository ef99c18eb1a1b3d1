//! Finds, downloads, imports and builds disk images, and caches them in the state directory as raw disks.
//!
//! Users name an image by a *reference*: an *alias* from the built-in catalog (`debian-12`), a *short name* for a URL
//! (`rocky-9`), a URL, a path, or the name of an image that was imported, built or derived on this host. A *derived*
//! image is a stack of qcow2 layers that a recipe has added on top of a raw disk. One reference can have several cached
//! versions. For images, a field called `snapshot` holds that version, and has nothing to do with VM snapshots.
//!
//! A request for an image goes through these files:
//!
//! 1. `resolve` decides what the reference means, using `catalog` for aliases and `layer` for derived images.
//! 2. `cache` returns the disk if it is already there.
//! 3. Otherwise `download` fetches it. `transfer` makes each attempt, with `request` for HTTP and `checksum` for
//!    verification. `download` then converts the file to a raw disk, with `unpack` if it is compressed.
//! 4. If the publisher has removed the image that an alias is pinned to, `replacement` fetches the current one.
//!
//! `import` and `build` add images without downloading them. `alias` validates their names, and `scratch` isolates a
//! build. `unusable` describes images whose records cannot be read. This file pulls, lists and removes images.

mod alias;
mod build;
mod cache;
mod catalog;
mod checksum;
mod download;
mod import;
pub(crate) mod layer;
mod replacement;
mod request;
mod resolve;
mod scratch;
mod transfer;
mod unpack;
pub(crate) mod unusable;

use std::path::PathBuf;
use std::time::SystemTime;

use self::unusable::UnusableImage;
use crate::base::erased::sort::Sort;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::progress::ProgressSink;
use crate::base::untrusted::credentials::without_credentials;
use crate::disk::image::CachedImage;
use crate::model::image::{ImageInfo, ImageState};
use crate::model::spec::Arch;
use crate::store::lock;
use crate::store::paths::Paths;
pub(crate) use build::build_image;
use cache::{CacheSlot, DiskOrigin, ImageRecord};
pub(crate) use checksum::Checksum;
pub(crate) use download::{Settings, mirrored, with_retries};
pub(crate) use import::{check_derived_name, import_image};
pub(crate) use request::AllowedUrls;
pub(crate) use resolve::{check, resolve, resolve_for};
pub(crate) use transfer::{Transfer, TransferFailure};

/// Fetches an image unless it is cached. With `refresh`, it also asks the server for a newer version.
///
/// Unlike the start of a VM, this never falls back to an older cached version of an alias. Pulling is how a user who
/// has such a version gets the newer one.
pub(super) async fn pull(
    paths: &Paths,
    reference: &str,
    arch: Arch,
    refresh: bool,
    progress: &ProgressSink,
) -> Result<ImageInfo> {
    let settings = Settings::from_env()?;
    let resolved = if refresh {
        resolve::refresh(paths, &settings, reference, arch, progress).await
    } else {
        resolve::resolve_with(paths, &settings, reference, arch, progress).await
    };
    let image = match resolved {
        Ok(image) => image,
        Err(e) => {
            replacement::fetch_if_pin_is_gone(paths, &settings, reference, arch, e, progress)
                .await?
        }
    };
    Ok(info(paths, &image))
}

/// Removes the files of downloads, imports and builds whose processes were killed. Returns the removed paths.
pub(crate) fn remove_half_made(paths: &Paths) -> Result<Vec<PathBuf>> {
    let mut removed = cache::remove_half_made(&paths.images())?;
    removed.extend(scratch::remove_abandoned()?);
    removed.extend(layer::remove_half_made(paths)?);
    Ok(removed)
}

/// Lists the cached, derived and unusable images, and the aliases that are not downloaded yet.
pub(super) fn list_images(paths: &Paths) -> Vec<ImageInfo> {
    let mut list = Vec::new();
    for (slot, record) in cache::all(paths) {
        list.push(describe(slot.raw_path(), &record, slot.made_at()));
    }

    for alias in catalog::aliases() {
        let Some(published) = catalog::find(alias, Arch::host()) else { continue };
        if !list.iter().any(|image| provides_alias(image, alias, published.snapshot)) {
            list.push(ImageInfo {
                reference: alias.to_owned(),
                arch: Arch::host(),
                snapshot: published.snapshot.to_owned(),
                size_bytes: None,
                disk_bytes: 0,
                state: ImageState::Available,
                created_at: None,
                from: None,
                end_of_life: catalog::end_of_life(alias),
                path: None,
            });
        }
    }

    list.extend(layer::list(paths));
    list.extend(all_unusable(paths).iter().map(UnusableImage::info));
    // The sort is stable, so the cached versions of a reference stay ahead of its other entries, newest first.
    list.order_by(|a, b| a.reference.cmp(&b.reference));
    list
}

/// Whether a cached image makes it unnecessary to download the alias for this host's architecture.
fn provides_alias(image: &ImageInfo, alias: &str, pinned_version: &str) -> bool {
    if image.reference != alias || image.arch != Arch::host() {
        return false;
    }
    let is_pin_or_replacement =
        image.snapshot.trim_end_matches(replacement::SUFFIX) == pinned_version;
    // A built or imported image takes precedence over the published one.
    let is_local = matches!(image.state, ImageState::Built | ImageState::Imported);
    is_pin_or_replacement || is_local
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
        end_of_life: catalog::end_of_life(&record.reference),
        path: Some(path),
    }
}

/// Describes a resolved image for the user.
pub(super) fn info(paths: &Paths, image: &CachedImage) -> ImageInfo {
    if let Some(info) = layer::info(paths, image) {
        return info;
    }
    let cached = cache::all(paths).into_iter().find(|(slot, _)| slot.raw_path() == image.path);
    if let Some((slot, record)) = cached {
        return describe(slot.raw_path(), &record, slot.made_at());
    }

    // A user's raw file is used where it is, so the cache has no record of it.
    let record = ImageRecord {
        size_bytes: image.size_bytes,
        ..ImageRecord::new(DiskOrigin::Unpacked, &image.reference, "", image.arch)
    };
    let made_at = image.path.metadata().and_then(|metadata| metadata.modified()).ok();
    describe(image.path.clone(), &record, made_at)
}

/// Removes every version and architecture of an image, and returns the number of bytes freed.
///
/// Without `force`, this fails if any version is in use.
pub(super) async fn remove_image(paths: &Paths, reference: &str, force: bool) -> Result<u64> {
    if let Some(freed_bytes) = layer::remove(paths, reference, force).await? {
        return Ok(freed_bytes);
    }

    let name = catalog::canonical(resolve::expand_short_name(paths, reference, Arch::host()));
    let slots = slots_named(paths, name);
    if slots.is_empty() {
        return Err(Error::new(
            ErrorKind::NotFound,
            format!("no image named \"{}\" in the cache", name.escape_debug()),
        )
        .hint("`fleetbox image ls` lists all images"));
    }
    // Each *slot* holds one version for one architecture. All are checked first, so that a refusal removes nothing.
    if !force {
        for slot in &slots {
            check_unused(paths, slot, name)?;
        }
    }

    let mut freed_bytes = 0;
    for slot in slots {
        // The derived images that are based on this disk are useless without it.
        freed_bytes += layer::remove_on_image(paths, &slot.raw_path()).await?;
        let _lock = lock::lock(&slot.lock_path(), || {}).await?;
        freed_bytes += slot.remove(paths)?;
    }
    Ok(freed_bytes)
}

/// Finds the cached disks with this name, even if their records cannot be read.
fn slots_named(paths: &Paths, name: &str) -> Vec<CacheSlot> {
    let mut slots = Vec::new();
    for (slot, record) in cache::all(paths) {
        // `image ls` masks the credentials in a URL, so the masked form is accepted too.
        if record.reference == name || without_credentials(&record.reference) == name {
            slots.push(slot);
        }
    }
    for (slot, image) in cache::unusable(paths) {
        if image.is_named(name) {
            slots.push(slot);
        }
    }
    slots
}

fn check_unused(paths: &Paths, slot: &CacheSlot, name: &str) -> Result<()> {
    let users = slot.users(paths)?;
    if users.is_empty() {
        return Ok(());
    }
    let message = format!("the image {name} is in use by {}", users.join(", "));
    Err(Error::new(ErrorKind::Conflict, message).hint(
        "`fleetbox ls` and `fleetbox snapshot ls` list them; --force removes the image anyway and leaves \
         them unusable",
    ))
}

/// Lists the cached disks, layers and derived image names whose records cannot be read.
pub(crate) fn all_unusable(paths: &Paths) -> Vec<UnusableImage> {
    let mut images = Vec::new();
    images.extend(cache::unusable(paths).into_iter().map(|(_, image)| image));
    images.extend(layer::unusable(paths));
    images.extend(layer::unusable_names(paths));
    images
}

/// Whether the reference names a distribution's stock image.
pub(crate) fn is_in_catalog(reference: &str) -> bool {
    catalog::aliases().any(|alias| alias == catalog::canonical(reference))
}

#[cfg(test)]
mod tests;
