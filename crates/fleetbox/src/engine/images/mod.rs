//! Owns images: the meaning of a reference, and the cache of raw disks. It must not know what a VM does with an image.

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
pub(crate) use build::build_at;
use cache::{CacheSlot, DiskOrigin, ImageRecord};
pub(crate) use checksum::Checksum;
pub(crate) use download::{Settings, mirrored, with_retries};
pub(crate) use import::{check_derived_name, import_at};
pub(crate) use request::AllowedUrls;
pub(crate) use resolve::{check, resolve, resolve_for};
pub(crate) use transfer::{Transfer, TransferFailure};

/// Fetches an image unless it is cached. `refresh` asks its server for a newer one.
pub(super) async fn pull(
    paths: &Paths,
    reference: &str,
    arch: Arch,
    refresh: bool,
    progress: &ProgressSink,
) -> Result<ImageInfo> {
    let settings = Settings::from_env()?;
    let image = if refresh {
        resolve::refresh(paths, &settings, reference, arch, progress).await
    } else {
        resolve::resolve_with(paths, &settings, reference, arch, progress).await
    };
    let image = match image {
        Ok(image) => image,
        Err(e) => {
            replacement::fetch_if_pin_is_gone(paths, &settings, reference, arch, e, progress)
                .await?
        }
    };
    Ok(info(paths, &image))
}

/// Removes what killed processes left of images that they fetched, imported or built. Returns the removed paths.
pub(crate) fn remove_half_made(paths: &Paths) -> Result<Vec<PathBuf>> {
    let mut removed = cache::remove_half_made(&paths.images())?;
    removed.extend(scratch::remove_abandoned()?);
    removed.extend(layer::remove_half_made(paths)?);
    Ok(removed)
}

pub(super) fn list_at(paths: &Paths) -> Vec<ImageInfo> {
    let cached = cache::all(paths);
    let mut list: Vec<ImageInfo> = cached
        .iter()
        .map(|(slot, record)| describe(slot.raw_path(), record, slot.made_at()))
        .collect();
    for alias in catalog::aliases() {
        let Some(published) = catalog::find(alias, Arch::host()) else { continue };
        let is_here = list.iter().any(|image| {
            image.reference == alias
                && image.arch == Arch::host()
                // An image that was made here is used instead of the published one.
                && (image.snapshot.trim_end_matches(replacement::SUFFIX) == published.snapshot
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
                end_of_life: catalog::end_of_life(alias),
                path: None,
            });
        }
    }
    list.extend(layer::list(paths));
    list.extend(all_unusable(paths).iter().map(UnusableImage::info));
    // The sort is stable: of one reference, the cached images stay first and in their order.
    list.order_by(|a, b| a.reference.cmp(&b.reference));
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
        end_of_life: catalog::end_of_life(&record.reference),
        path: Some(path),
    }
}

pub(super) fn info(paths: &Paths, image: &CachedImage) -> ImageInfo {
    if let Some(info) = layer::info(paths, image) {
        return info;
    }
    let recorded = cache::all(paths).into_iter().find(|(slot, _)| slot.raw_path() == image.path);
    if let Some((slot, record)) = recorded {
        return describe(slot.raw_path(), &record, slot.made_at());
    }
    // A raw file used in place has no record.
    let record = ImageRecord {
        size_bytes: image.size_bytes,
        ..ImageRecord::new(DiskOrigin::Unpacked, &image.reference, "", image.arch)
    };
    let made_at = image.path.metadata().and_then(|metadata| metadata.modified()).ok();
    describe(image.path.clone(), &record, made_at)
}

pub(super) async fn remove_at(paths: &Paths, reference: &str, force: bool) -> Result<u64> {
    if let Some(freed_bytes) = layer::remove(paths, reference, force).await? {
        return Ok(freed_bytes);
    }
    let name = catalog::canonical(resolve::expand_short_name(paths, reference, Arch::host()));
    let slots: Vec<CacheSlot> = cache::all(paths)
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
        .hint("`fleetbox image ls` lists all images"));
    }
    for slot in slots.iter().filter(|_| !force) {
        let users = slot.users(paths)?;
        if !users.is_empty() {
            return Err(Error::new(
                ErrorKind::Conflict,
                format!("the image {name} is in use by {}", users.join(", ")),
            )
            .hint(
                "`fleetbox ls` and `fleetbox snapshot ls` list them; --force removes the image anyway and leaves \
                 them unusable",
            ));
        }
    }
    let mut freed_bytes = 0;
    for slot in slots {
        freed_bytes += layer::remove_on_image(paths, &slot.raw_path()).await?;
        let _held = lock::lock(&slot.lock_path(), || {}).await?;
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

/// Whether the reference names a distribution's stock image.
pub(crate) fn is_in_catalog(reference: &str) -> bool {
    catalog::aliases().any(|alias| alias == catalog::canonical(reference))
}

#[cfg(test)]
mod tests;
