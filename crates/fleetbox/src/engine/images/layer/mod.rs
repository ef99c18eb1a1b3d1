//! Caches the layers of derived images.
//!
//! A *derived image* is built from a recipe. After each step, the VM's disk is saved as a *layer*: a qcow2 overlay on
//! top of a raw base image. A layer is stored under its *key*, a hash of the base image and all steps up to this one.
//!
//! ```text
//! cache/layers/KEY/layer.json        the layer's record
//!                  used              an empty file, whose time is the layer's last use
//!                  layer-1.qcow2     the changes of this step, and of earlier steps in the same VM
//!                  layer-2.qcow2 …   the layers below that VM's disk, down to the raw image
//! cache/layers/KEY.lock              held while the layer is created or removed
//! cache/derived/NAME-ARCH.json       the key of the layer that has this name
//! ```
//!
//! One VM runs all missing steps of a build, and each layer is a copy of that VM's whole overlay. The chain of disk
//! files therefore grows by one per build, not per step, which matters because cloud-hypervisor opens at most ten.
//!
//! `engine/derived.rs` creates a layer: it gets a temporary directory from `half_made`, fills it, and calls
//! `Layer::write` and `Layer::commit`. `name` names, resolves and lists derived images, and `remove` deletes layers.
//!
//! A layer exists if its directory does, and that directory appears and disappears by a rename. Every VM or layer that
//! builds on a layer has its own hard links to the layer's files, so a layer can be removed at any time.

mod name;
mod remove;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};

pub(super) use self::name::{
    all_names, has_name, info, is_reference, list, require_disk, unusable_names, users_of_image,
};
pub(crate) use self::name::{resolve, set_name};
pub(crate) use self::remove::{evict, eviction_candidates, remove_half_made};
pub(super) use self::remove::{remove, remove_on_image};
use super::unusable::UnusableImage;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::untrusted::credentials::without_credentials;
use crate::disk::image::CachedImage;
use crate::model::file_name;
use crate::model::image::{ImageInfo, ImageState, PREFIX};
use crate::model::record::ImageStamp;
use crate::model::spec::Arch;
use crate::store::format::Format;
use crate::store::moved;
use crate::store::optional;
use crate::store::paths::Paths;
use crate::store::whole::{STAGING_PREFIX, make_private_dir, write_json};
use crate::sys::{holes, nofollow};

/// The format of layer records and name records. Format 2 added `file_sizes`.
pub(crate) const FORMAT: Format =
    Format { field: "format", newest: 2, kind: ErrorKind::ImageUnreadable, upgrade: |_, _| () };
const RECORD: &str = "layer.json";
/// The file whose modification time is the layer's last use.
const USED: &str = "used";
/// How many digits of a key appear in a reference such as `derived:0123456789abcdef`.
const SHOWN_DIGITS: usize = 16;

/// The record of the layer that one recipe step created.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Layer {
    pub format: u32,
    #[serde(deserialize_with = "file_name::read")]
    pub key: String,
    /// Identifies the content. Unlike the key, it changes with every build, since the same steps can produce different
    /// files.
    #[serde(deserialize_with = "file_name::read")]
    pub digest: String,
    /// The key of the previous step's layer, or `None` for the first step. This only relates the steps, for listing and
    /// removal. The files that the disk needs are in `layers`.
    #[serde(deserialize_with = "file_name::read")]
    pub parent: Option<String>,
    /// The image that the first step ran on, as the caller named it.
    pub from: String,
    /// A short description of the step.
    pub step: String,
    pub arch: Arch,
    pub disk_gib: u32,
    /// The raw image below all layers. Empty if the fake backend, which boots no image, created the layer.
    pub image_path: PathBuf,
    /// The raw image's size and modification time, to detect a change.
    pub image_stamp: ImageStamp,
    /// The names of the disk files in the layer's directory, starting with the layer's own.
    #[serde(deserialize_with = "file_name::read")]
    pub layers: Vec<String>,
    /// The sizes of those files, to detect truncation.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub file_sizes: BTreeMap<String, u64>,
    /// In RFC 3339 format and UTC.
    pub created_at: String,
}

impl Layer {
    /// Returns the layer with this key, if all its files are complete and its base image is unchanged.
    pub(crate) fn find(paths: &Paths, key: &str) -> Option<Self> {
        let layer = Self::read(&dir(paths, key)).ok()??;
        (layer.key == key && layer.is_usable(paths)).then_some(layer)
    }

    /// Reads the record in a layer's directory, without checking the layer's files.
    pub(crate) fn read(dir: &Path) -> Result<Option<Self>> {
        let key = dir.file_name().unwrap_or_default().to_string_lossy();
        let removal_command = format!("fleetbox image rm {}", reference(&key));
        let Some(mut layer) = FORMAT.read::<Self>(&dir.join(RECORD), &removal_command)? else {
            return Ok(None);
        };

        // The state directory may have moved since the record was written. `dir` is `STATE/cache/layers/KEY`.
        if let Some(state_dir) = dir.ancestors().nth(3) {
            moved::relocate_image(state_dir, &mut layer.image_path, &layer.image_stamp);
        }
        // A record that lists no files describes no disk, so the layer counts as missing.
        if layer.layers.is_empty() { Ok(None) } else { Ok(Some(layer)) }
    }

    fn is_usable(&self, paths: &Paths) -> bool {
        let dir = dir(paths, &self.key);
        self.has_unchanged_base()
            && self.layers.iter().all(|file| dir.join(file).is_file())
            && moved::truncated_file(&dir, &self.file_sizes).is_none()
    }

    fn has_unchanged_base(&self) -> bool {
        ImageStamp::of(&self.image_path).is_ok_and(|stamp| stamp.matches(&self.image_stamp))
    }

    /// The image that has this layer on top.
    pub(crate) fn image(&self, paths: &Paths, reference: &str) -> CachedImage {
        self.image_in(&dir(paths, &self.key), reference)
    }

    /// Like [`Self::image`], for a layer whose files are in `dir` because it is not committed yet.
    pub(crate) fn image_in(&self, dir: &Path, reference: &str) -> CachedImage {
        CachedImage {
            _in_use: None,
            reference: reference.to_owned(),
            path: self.image_path.clone(),
            digest: self.digest.clone(),
            size_bytes: u64::from(self.disk_gib) << 30,
            arch: self.arch,
            layers: self.layers.iter().map(|file| dir.join(file)).collect(),
        }
    }

    /// The reference by which users can select this layer even if it has no name.
    pub(crate) fn reference(&self) -> String {
        reference(&self.key)
    }

    /// The layer's entry in `fleetbox image ls`.
    pub(crate) fn describe(&self, paths: &Paths, reference: &str) -> ImageInfo {
        let dir = dir(paths, &self.key);
        ImageInfo {
            end_of_life: None,
            reference: reference.to_owned(),
            arch: self.arch,
            snapshot: String::new(),
            size_bytes: Some(u64::from(self.disk_gib) << 30),
            disk_bytes: disk_bytes(&dir, |_| true),
            state: ImageState::Derived,
            created_at: Some(self.created_at.clone()),
            from: Some(without_credentials(&self.from).into_owned()),
            path: self.layers.first().map(|file| dir.join(file)),
        }
    }

    /// Writes the record into the directory from [`half_made`]. The caller holds the layer's lock.
    ///
    /// This is separate from [`Self::commit`] because the layer's kernel is extracted in between. If the layer is never
    /// committed, the record tells the cleanup which kernel to remove with it.
    pub(crate) fn write(&self, paths: &Paths) -> Result<()> {
        let half_made = create_staging_dir(paths, &self.key);
        write_json(&half_made.join(RECORD), self)?;
        touch(&half_made)
    }

    /// Renames the finished directory, which makes the layer visible.
    pub(crate) fn commit(&self, paths: &Paths) -> Result<()> {
        let dir = dir(paths, &self.key);
        // Any existing layer with this key is unusable, or it would not have been built again.
        remove::remove_dir_and_kernel(paths, &dir)?;
        nofollow::rename(&create_staging_dir(paths, &self.key), &dir)
            .map_err(|e| Error::io("create", &dir, e))
    }
}

fn reference(key: &str) -> String {
    let digits: String = key.chars().take(SHOWN_DIGITS).collect();
    format!("{PREFIX}{digits}")
}

pub(crate) fn dir(paths: &Paths, key: &str) -> PathBuf {
    paths.layers().join(key)
}

/// The lock that is held while the layer is created or removed.
pub(crate) fn lock_path(paths: &Paths, key: &str) -> PathBuf {
    paths.layers().join(format!("{key}.lock"))
}

/// The path of the temporary directory for a new layer. This creates nothing; `half_made` does.
fn create_staging_dir(paths: &Paths, key: &str) -> PathBuf {
    paths.layers().join(format!("{STAGING_PREFIX}{key}"))
}

/// Creates an empty temporary directory for a new layer's files. The caller holds the layer's lock.
pub(crate) fn half_made(paths: &Paths, key: &str) -> Result<PathBuf> {
    let dir = create_staging_dir(paths, key);
    remove::remove_dir_and_kernel(paths, &dir)?;
    make_private_dir(&dir)?;
    Ok(dir)
}

/// Marks the layer as just used, which protects it from eviction for longer.
pub(crate) fn mark_layer_used(paths: &Paths, key: &str) -> Result<()> {
    touch(&dir(paths, key))
}

fn touch(dir: &Path) -> Result<()> {
    let path = dir.join(USED);
    let write_error = |e| Error::io("write", &path, e);
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::TRUNC;
    let file = nofollow::open_file(&path, flags).map_err(write_error)?;
    file.set_modified(SystemTime::now()).map_err(write_error)
}

fn keys(paths: &Paths) -> Vec<String> {
    // An unreadable directory counts as empty. The first attempt to write to it reports the problem.
    optional::subdirectories(&paths.layers()).unwrap_or_default()
}

/// Lists the layers whose records can be read.
fn all(paths: &Paths) -> Vec<Layer> {
    keys(paths).iter().filter_map(|key| Layer::read(&dir(paths, key)).ok()?).collect()
}

/// Lists the layers whose records cannot be read.
pub(super) fn unusable(paths: &Paths) -> Vec<UnusableImage> {
    let mut images = Vec::new();
    for key in keys(paths) {
        let dir = dir(paths, &key);
        let Err(error) = Layer::read(&dir) else { continue };
        let alias = reference(&key);
        let name_record = name::name_records(paths).into_iter().find(|record| record.key == key);
        images.push(UnusableImage {
            reference: name_record.map_or_else(|| alias.clone(), |record| record.name),
            alias,
            record: dir.join(RECORD),
            disk_bytes: disk_bytes(&dir, |_| true),
            error,
        });
    }
    images
}

/// Adds up the disk space of the files in `dir` that `is_counted` accepts.
fn disk_bytes(dir: &Path, is_counted: impl Fn(&std::fs::Metadata) -> bool) -> u64 {
    let mut total_bytes = 0;
    for entry in optional::entries(dir).unwrap_or_default() {
        let Ok(metadata) = entry.metadata() else { continue };
        if metadata.is_file() && is_counted(&metadata) {
            total_bytes += holes::allocated_bytes(&metadata);
        }
    }
    total_bytes
}

/// Hard-links layer files into `target_dir`, keeping their names.
pub(crate) fn link(layers: &[PathBuf], target_dir: &Path) -> Result<()> {
    for layer in layers {
        let name = layer.file_name().unwrap_or_default();
        nofollow::hard_link(layer, &target_dir.join(name)).map_err(|e| match e.kind() {
            io::ErrorKind::NotFound => Error::new(
                ErrorKind::ImageUnreadable,
                format!("the layer {} is missing", layer.display()),
            )
            .hint("it was removed in the meantime; build the image again")
            .source(e),
            _ => Error::io("link", layer, e),
        })?;
    }
    Ok(())
}

#[cfg(test)]
mod tests;
