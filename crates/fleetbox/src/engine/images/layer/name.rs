//! Names, resolves and lists derived images.
//!
//! A derived image is built from a recipe, whose steps each leave a disk *layer* under a hash called its *key*. The
//! image is its topmost layer. Users refer to it by a name, or by `derived:` (`PREFIX`) and the first digits of the
//! layer's key. A name is a small record that points to a key, so one layer can have several names, or none.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::{FORMAT, Layer, all, dir, keys, mark_layer_used};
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

/// How many digits of a key a `derived:` reference must contain.
const KEY_DIGITS_MIN: usize = 8;

/// The record that gives a layer a name.
///
/// The name and the key become parts of paths, so `file_name::read` rejects a value that is not a plain file name.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct LayerName {
    format: u32,
    #[serde(deserialize_with = "file_name::read")]
    pub name: String,
    arch: Arch,
    #[serde(deserialize_with = "file_name::read")]
    pub key: String,
}

impl LayerName {
    /// Removes the name, but not its layer.
    pub(super) fn remove(&self, paths: &Paths) -> Result<()> {
        optional::remove_file(&name_path(paths, &self.name, self.arch))
    }
}

/// Returns the derived image for `reference`, and marks it as used. Returns `None` for any other kind of reference.
///
/// # Errors
/// [`ErrorKind::UnknownImage`] if no layer has the given key. [`ErrorKind::ImageUnreadable`] if one of the image's
/// files is missing, or its base image was changed or removed.
pub(crate) fn resolve(paths: &Paths, reference: &str, arch: Arch) -> Result<Option<CachedImage>> {
    let Some(key) = find_key(paths, reference, arch)? else { return Ok(None) };
    // These are the checks of `Layer::find`, made one at a time so that the error can say which failed.
    let Some(layer) = Layer::read(&dir(paths, &key))? else {
        return Err(unusable_error(reference, "its layer is missing"));
    };
    if !layer.has_unchanged_base() {
        let base = layer.image_path.display();
        let reason = format!("its base image {base} was changed or removed");
        return Err(unusable_error(reference, &reason));
    }
    if !layer.is_usable(paths) {
        return Err(unusable_error(reference, "one of its layer files is missing or truncated"));
    }
    mark_layer_used(paths, &key)?;
    Ok(Some(layer.image(paths, reference)))
}

/// Whether the reference starts with `derived:`, or is a name with a record, even an unreadable one.
pub(in crate::engine::images) fn is_reference(paths: &Paths, reference: &str, arch: Arch) -> bool {
    reference.starts_with(PREFIX) || !matches!(find_name_record(paths, reference, arch), Ok(None))
}

/// Rejects an image that the fake backend has built, because it has no disk for a real guest to boot.
pub(in crate::engine::images) fn require_disk(image: CachedImage) -> Result<CachedImage> {
    if image.is_without_disk() {
        return Err(unusable_error(&image.reference, "it was built by the fake backend"));
    }
    Ok(image)
}

fn unusable_error(reference: &str, reason: &str) -> Error {
    Error::new(ErrorKind::ImageUnreadable, format!("cannot use the derived image {reference}"))
        .because(reason)
        .hint("build it again")
}

/// Finds the full key for a name or a `derived:` reference.
///
/// An unknown name gives `None`, since it may belong to another kind of image. A `derived:` reference cannot, so it is
/// an error unless exactly one key matches.
pub(super) fn find_key(paths: &Paths, reference: &str, arch: Arch) -> Result<Option<String>> {
    let Some(digits) = reference.strip_prefix(PREFIX) else {
        return Ok(find_name_record(paths, reference, arch)?.map(|record| record.key));
    };
    let unknown = |problem: &str| {
        let message = format!("{problem} \"{}\"", reference.escape_debug());
        Error::new(ErrorKind::UnknownImage, message).hint("`fleetbox image ls` lists all images")
    };

    let is_key_prefix =
        digits.len() >= KEY_DIGITS_MIN && digits.bytes().all(|byte| byte.is_ascii_hexdigit());
    if !is_key_prefix {
        return Err(unknown("no image named"));
    }
    let matching: Vec<String> =
        keys(paths).into_iter().filter(|key| key.starts_with(digits)).collect();
    match matching.as_slice() {
        [] => Err(unknown("no image named")),
        [key] => Ok(Some(key.clone())),
        _ => Err(unknown("several images match")),
    }
}

fn name_path(paths: &Paths, name: &str, arch: Arch) -> PathBuf {
    paths.derived().join(format!("{name}-{}.json", arch.debian()))
}

/// The inverse of [`name_path`], which works even if the record cannot be read.
fn name_from_path(path: &Path) -> String {
    let stem = path.file_stem().unwrap_or_default().to_string_lossy();
    let (name, _arch) = stem.rsplit_once('-').unwrap_or((&*stem, ""));
    name.to_owned()
}

fn find_name_record(paths: &Paths, name: &str, arch: Arch) -> Result<Option<LayerName>> {
    // Any reference can get here, including a path or a URL, but only a valid name may become part of a file name.
    if check_alias(name).is_err() {
        return Ok(None);
    }
    let record = read_name(&name_path(paths, name, arch))?;
    Ok(record.filter(|record| record.name == name))
}

fn read_name(path: &Path) -> Result<Option<LayerName>> {
    let removal_command = format!("fleetbox image rm {}", name_from_path(path));
    FORMAT.read(path, &removal_command)
}

/// Whether a derived image of any architecture has this name.
pub(in crate::engine::images) fn has_name(paths: &Paths, name: &str) -> bool {
    name_files(paths).iter().any(|path| name_from_path(path) == name)
}

/// Points `name` at this layer, even if it pointed to another layer before.
pub(crate) fn set_name(paths: &Paths, name: &str, layer: &Layer) -> Result<()> {
    let record = LayerName {
        format: FORMAT.newest,
        name: name.to_owned(),
        arch: layer.arch,
        key: layer.key.clone(),
    };
    make_private_dir(&paths.derived())?;
    let path = name_path(paths, name, layer.arch);
    // Fail rather than overwrite a record that cannot be read, because a newer release may have written it.
    read_name(&path)?;
    // Like all writes in `store::whole`, this is atomic: the record appears complete or not at all.
    write_json(&path, &record)
}

/// Lists the paths of all name records.
fn name_files(paths: &Paths) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in optional::entries(&paths.derived()).unwrap_or_default() {
        let path = entry.path();
        let is_unfinished = entry.file_name().to_string_lossy().starts_with('.');
        if !is_unfinished && path.extension().is_some_and(|extension| extension == "json") {
            files.push(path);
        }
    }
    files
}

/// Lists the names whose records cannot be read. Each of them may point to any layer.
pub(in crate::engine::images) fn unusable_names(paths: &Paths) -> Vec<UnusableImage> {
    let mut images = Vec::new();
    for path in name_files(paths) {
        let Err(error) = read_name(&path) else { continue };
        let name = name_from_path(&path);
        images.push(UnusableImage {
            reference: name.clone(),
            alias: name,
            record: path,
            disk_bytes: 0,
            error,
        });
    }
    images
}

/// Lists the readable name records, sorted by name.
pub(super) fn name_records(paths: &Paths) -> Vec<LayerName> {
    let mut records: Vec<LayerName> =
        name_files(paths).iter().filter_map(|path| read_name(path).ok()?).collect();
    // `order_by` is `sort_by` in a form that compiles faster.
    records.order_by(|a, b| a.name.cmp(&b.name));
    records
}

/// Lists the names of all derived images, for hints.
pub(in crate::engine::images) fn all_names(paths: &Paths) -> Vec<String> {
    name_records(paths).into_iter().map(|record| record.name).collect()
}

/// Describes the derived images for `fleetbox image ls`.
pub(in crate::engine::images) fn list(paths: &Paths) -> Vec<ImageInfo> {
    listed_images(paths).iter().map(|(reference, layer)| layer.describe(paths, reference)).collect()
}

/// Describes a resolved image, or returns `None` if it is not a derived image.
pub(in crate::engine::images) fn info(paths: &Paths, image: &CachedImage) -> Option<ImageInfo> {
    if image.layers.is_empty() {
        return None;
    }
    let layer = all(paths).into_iter().find(|layer| layer.digest == image.digest)?;
    Some(layer.describe(paths, &image.reference))
}

/// Lists the layers that users see as images, each with its reference.
fn listed_images(paths: &Paths) -> Vec<(String, Layer)> {
    let layers = all(paths);
    let names = name_records(paths);

    let mut images = Vec::new();
    for record in &names {
        if let Some(layer) = layers.iter().find(|layer| layer.key == record.key) {
            images.push((record.name.clone(), layer.clone()));
        }
    }
    // An unnamed layer is left out if another layer builds on it, because it is then only an intermediate step.
    for layer in &layers {
        let is_named = names.iter().any(|record| record.key == layer.key);
        let has_child = layers.iter().any(|other| other.parent.as_ref() == Some(&layer.key));
        if !is_named && !has_child {
            images.push((layer.reference(), layer.clone()));
        }
    }
    images
}

/// Describes the derived images that are based on the raw image at `path`, for an error message. Every layer with an
/// unreadable record counts as a possible user.
pub(in crate::engine::images) fn users_of_image(paths: &Paths, path: &Path) -> Vec<String> {
    let mut users = Vec::new();
    for (reference, layer) in listed_images(paths) {
        // This compares the files rather than the text of their paths, which may differ because of a symlink.
        if optional::is_same(&layer.image_path, path) {
            users.push(format!("the image {reference}"));
        }
    }
    for image in super::unusable(paths) {
        users.push(format!("possibly the unusable image {}", image.reference));
    }
    users
}
