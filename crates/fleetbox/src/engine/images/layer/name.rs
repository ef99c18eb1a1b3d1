//! Owns the names of derived images, their references by key, and the list of both. It must not make or remove a layer.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::{FORMAT, Layer, all, dir, keys, touch_key};
use crate::base::erased::sort::Sort;
use crate::base::error::{Error, ErrorKind, Result};
use crate::disk::image::CachedImage;
use crate::engine::images::alias::check_alias;
use crate::engine::images::unusable::UnusableImage;
use crate::model::file_name;
use crate::model::image::{ImageInfo, PREFIX};
use crate::model::spec::Arch;
use crate::store::optional;
use crate::store::paths::Paths;
use crate::store::whole::{make_private_dir, write_json};

/// The minimum number of a key's digits in a reference.
const KEY_DIGITS_MIN: usize = 8;

/// The record that gives a layer its name.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct LayerName {
    format: u32,
    #[serde(deserialize_with = "file_name::read")]
    pub name: String,
    arch: Arch,
    #[serde(deserialize_with = "file_name::read")]
    pub key: String,
}

/// The derived image that the reference names; `None` if it names another image. Marks the image as used.
///
/// # Errors
/// [`ErrorKind::UnknownImage`] if no layer has that key; [`ErrorKind::ImageUnreadable`] if a file of the image is gone,
/// or the raw image below it was changed or removed.
pub(crate) fn resolve(paths: &Paths, reference: &str, arch: Arch) -> Result<Option<CachedImage>> {
    let Some(key) = find_key(paths, reference, arch)? else { return Ok(None) };
    let Some(layer) = Layer::read(&dir(paths, &key))? else {
        return Err(unusable_error(reference, "its layer is missing"));
    };
    if !layer.has_unchanged_base() {
        let base = layer.image_path.display();
        let why = format!("its base image {base} was changed or removed");
        return Err(unusable_error(reference, &why));
    }
    if !layer.is_usable(paths) {
        return Err(unusable_error(reference, "one of its layer files is missing or truncated"));
    }
    touch_key(paths, &key)?;
    Ok(Some(layer.image(paths, reference)))
}

/// Whether the reference names a derived image, or begins like a reference by key.
pub(in crate::engine::images) fn is_reference(paths: &Paths, reference: &str, arch: Arch) -> bool {
    reference.starts_with(PREFIX) || !matches!(find_name_record(paths, reference, arch), Ok(None))
}

/// Refuses an image that fake VMs made, because it has no disk.
pub(in crate::engine::images) fn require_disk(image: CachedImage) -> Result<CachedImage> {
    if image.is_without_disk() {
        return Err(unusable_error(&image.reference, "it was built by the fake backend"));
    }
    Ok(image)
}

fn unusable_error(reference: &str, why: &str) -> Error {
    Error::new(ErrorKind::ImageUnreadable, format!("cannot use the derived image {reference}"))
        .because(why)
        .hint("build it again")
}

pub(super) fn find_key(paths: &Paths, reference: &str, arch: Arch) -> Result<Option<String>> {
    let Some(digits) = reference.strip_prefix(PREFIX) else {
        return Ok(find_name_record(paths, reference, arch)?.map(|named| named.key));
    };
    let unknown = |what: &str| {
        let message = format!("{what} \"{}\"", reference.escape_debug());
        Error::new(ErrorKind::UnknownImage, message).hint("`fleetbox image ls` lists all images")
    };
    let is_key = digits.len() >= KEY_DIGITS_MIN && digits.bytes().all(|b| b.is_ascii_hexdigit());
    if !is_key {
        return Err(unknown("no image named"));
    }
    let mut matching = keys(paths).into_iter().filter(|key| key.starts_with(digits));
    match (matching.next(), matching.next()) {
        (Some(key), None) => Ok(Some(key)),
        (Some(_), Some(_)) => Err(unknown("several images match")),
        (None, _) => Err(unknown("no image named")),
    }
}

fn name_path(paths: &Paths, name: &str, arch: Arch) -> PathBuf {
    paths.derived().join(format!("{name}-{}.json", arch.debian()))
}

fn find_name_record(paths: &Paths, name: &str, arch: Arch) -> Result<Option<LayerName>> {
    if check_alias(name).is_err() {
        return Ok(None);
    }
    Ok(read_name(&name_path(paths, name, arch))?.filter(|named| named.name == name))
}

fn read_name(path: &Path) -> Result<Option<LayerName>> {
    FORMAT.read(path, &format!("fleetbox image rm {}", name_from_path(path)))
}

/// The reverse of [`name_path`].
fn name_from_path(path: &Path) -> String {
    let stem = path.file_stem().unwrap_or_default().to_string_lossy();
    stem.rsplit_once('-').map_or(&*stem, |(name, _)| name).to_owned()
}

/// Whether a derived image of any architecture has that name.
pub(in crate::engine::images) fn has_name(paths: &Paths, name: &str) -> bool {
    name_files(paths).any(|record| name_from_path(&record) == name)
}

/// Gives the layer that name. If another layer has the name, it loses it.
pub(crate) fn set_name(paths: &Paths, name: &str, layer: &Layer) -> Result<()> {
    let named = LayerName {
        format: FORMAT.newest,
        name: name.to_owned(),
        arch: layer.arch,
        key: layer.key.clone(),
    };
    make_private_dir(&paths.derived())?;
    // A record that cannot be read is not replaced.
    read_name(&name_path(paths, name, layer.arch))?;
    write_json(&name_path(paths, name, layer.arch), &named)
}

impl LayerName {
    pub(super) fn remove(&self, paths: &Paths) -> Result<()> {
        optional::remove_file(&name_path(paths, &self.name, self.arch))
    }
}

/// The files of all names.
fn name_files(paths: &Paths) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = optional::entries(&paths.derived()).unwrap_or_default().into_iter();
    let records = entries.filter(|entry| !entry.file_name().to_string_lossy().starts_with('.'));
    records.map(|entry| entry.path()).filter(|path| path.extension().is_some_and(|it| it == "json"))
}

/// The names whose records cannot be read. Each may stand for any layer.
pub(in crate::engine::images) fn unusable_names(paths: &Paths) -> Vec<UnusableImage> {
    let unusable = |record: PathBuf| {
        let (error, alias) = (read_name(&record).err()?, name_from_path(&record));
        Some(UnusableImage { reference: alias.clone(), alias, record, disk_bytes: 0, error })
    };
    name_files(paths).filter_map(unusable).collect()
}

pub(super) fn name_records(paths: &Paths) -> Vec<LayerName> {
    let mut names: Vec<_> =
        name_files(paths).filter_map(|record| read_name(&record).ok()?).collect();
    names.order_by(|a, b| a.name.cmp(&b.name));
    names
}

/// The names of all derived images, for hints.
pub(in crate::engine::images) fn all_names(paths: &Paths) -> Vec<String> {
    name_records(paths).into_iter().map(|named| named.name).collect()
}

/// Lists the derived images: those with a name, and the layers without a name that no other layer is based on.
pub(in crate::engine::images) fn list(paths: &Paths) -> Vec<ImageInfo> {
    listed_images(paths).iter().map(|(reference, layer)| layer.describe(paths, reference)).collect()
}

/// The entry of a derived image in the list; `None` for other images.
pub(in crate::engine::images) fn info(paths: &Paths, image: &CachedImage) -> Option<ImageInfo> {
    if image.layers.is_empty() {
        return None;
    }
    let layer = all(paths).into_iter().find(|layer| layer.digest == image.digest)?;
    Some(layer.describe(paths, &image.reference))
}

fn listed_images(paths: &Paths) -> Vec<(String, Layer)> {
    let (layers, names) = (all(paths), name_records(paths));
    let layer_of = |named: &LayerName| layers.iter().find(|layer| layer.key == named.key).cloned();
    let has_name = |layer: &&Layer| names.iter().any(|named| named.key == layer.key);
    let is_used = |layer: &&Layer| layers.iter().any(|l| l.parent.as_ref() == Some(&layer.key));
    let named = names.iter().filter_map(|named| Some((named.name.clone(), layer_of(named)?)));
    let others = layers.iter().filter(|layer| !has_name(layer) && !is_used(layer));
    named.chain(others.map(|layer| (layer.reference(), layer.clone()))).collect()
}

/// Describes the derived images that are based on the raw image at `path`, or may be.
pub(in crate::engine::images) fn users_of_image(paths: &Paths, path: &Path) -> Vec<String> {
    let images = listed_images(paths)
        .into_iter()
        .filter(|(_, layer)| optional::is_same(&layer.image_path, path));
    let unusable = super::unusable(paths).into_iter();
    let unusable =
        unusable.map(|(_, image)| format!("possibly the unusable image {}", image.reference));
    images.map(|(reference, _)| format!("the image {reference}")).chain(unusable).collect()
}
