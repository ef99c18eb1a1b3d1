//! Owns the cache of layers: the disks that the steps of derived images wrote, found by key. `name` owns the names of
//! derived images, `remove` removes layers. A layer exists if its directory does, which appears and disappears by a
//! rename. VMs and layers based on a layer have links of their own to its files, so a layer can be removed at any
//! time. This file must not build a layer.
//!
//! ```text
//! cache/layers/KEY/layer.json, used     cache/layers/KEY.lock: held while the layer is made or removed
//!                  layer-1.qcow2        the changes of this step, and of earlier ones on the same VM
//!                  layer-2.qcow2 …      the layers below that VM's disk, down to the raw image
//! cache/derived/NAME-ARCH.json          the key of the layer that has this name
//! ```

mod name;
mod remove;

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::MetadataExt;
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
use crate::store::whole::{HALF_MADE, make_private_dir, write_json};
use crate::sys::nofollow;

/// The format of a layer's record and of its name's. Format 2 adds `file_sizes`.
pub(crate) const FORMAT: Format =
    Format { field: "format", newest: 2, kind: ErrorKind::ImageUnreadable, upgrade: |_, _| () };
const RECORD: &str = "layer.json";
/// The number of a key's digits that are shown.
const SHOWN_DIGITS: usize = 16;

/// The record of the layer that one step made.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Layer {
    pub format: u32,
    #[serde(deserialize_with = "file_name::read")]
    pub key: String,
    /// The identity of the content. It is new each time the layer is built, as the same steps may have another result.
    #[serde(deserialize_with = "file_name::read")]
    pub digest: String,
    /// The key of the layer that the previous step made; `None` for the first step.
    #[serde(deserialize_with = "file_name::read")]
    pub parent: Option<String>,
    /// The image that the first step ran on, as the caller named it.
    pub from: String,
    /// A short description of the step.
    pub step: String,
    pub arch: Arch,
    pub disk_gib: u32,
    /// The raw image below all layers; empty if a VM that boots no image made the layer.
    pub image_path: PathBuf,
    pub image_stamp: ImageStamp,
    /// The names of the disk files in the layer's directory; the layer's own is the first.
    #[serde(deserialize_with = "file_name::read")]
    pub layers: Vec<String>,
    /// The sizes of those files, to detect truncation.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub file_sizes: BTreeMap<String, u64>,
    /// The time in RFC 3339 form, in UTC.
    pub created_at: String,
}

impl Layer {
    /// The layer with that key, if all its files exist and the raw image below it is unchanged.
    pub(crate) fn find(paths: &Paths, key: &str) -> Option<Self> {
        let layer = Self::read(&dir(paths, key)).ok()??;
        (layer.key == key && layer.is_usable(paths)).then_some(layer)
    }

    pub(crate) fn read(dir: &Path) -> Result<Option<Self>> {
        let removal = format!(
            "fleetbox image rm {}",
            reference(&dir.file_name().unwrap_or_default().to_string_lossy())
        );
        let mut layer: Option<Self> = FORMAT.read(&dir.join(RECORD), &removal)?;
        if let Some(layer) = &mut layer
            && let Some(root) = dir.ancestors().nth(3)
        {
            moved::relocate_image(root, &mut layer.image_path, &layer.image_stamp);
        }
        Ok(layer.filter(|layer| !layer.layers.is_empty()))
    }

    fn is_usable(&self, paths: &Paths) -> bool {
        let dir = dir(paths, &self.key);
        self.has_unchanged_base()
            && self.layers.iter().all(|layer| dir.join(layer).is_file())
            && moved::truncated_file(&dir, &self.file_sizes).is_none()
    }

    fn has_unchanged_base(&self) -> bool {
        ImageStamp::of(&self.image_path).is_ok_and(|s| s.matches(&self.image_stamp))
    }

    pub(crate) fn image(&self, paths: &Paths, reference: &str) -> CachedImage {
        self.image_in(&dir(paths, &self.key), reference)
    }

    /// The same image, with its files in `dir`.
    pub(crate) fn image_in(&self, dir: &Path, reference: &str) -> CachedImage {
        CachedImage {
            _in_use: None,
            reference: reference.to_owned(),
            path: self.image_path.clone(),
            digest: self.digest.clone(),
            size_bytes: u64::from(self.disk_gib) << 30,
            arch: self.arch,
            layers: self.layers.iter().map(|layer| dir.join(layer)).collect(),
        }
    }

    pub(crate) fn reference(&self) -> String {
        reference(&self.key)
    }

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
            path: self.layers.first().map(|layer| dir.join(layer)),
        }
    }

    /// Writes the layer's record into the directory that [`half_made`] returned, beside the layer's files. If the layer
    /// is never finished, the record tells which kernel to remove with it. The caller holds the layer's lock.
    pub(crate) fn write(&self, paths: &Paths) -> Result<()> {
        let half_made = half_made_dir(paths, &self.key);
        write_json(&half_made.join(RECORD), self)?;
        touch(&half_made)
    }

    /// Gives the finished directory its final name.
    pub(crate) fn commit(&self, paths: &Paths) -> Result<()> {
        let dir = dir(paths, &self.key);
        // An existing layer is unusable, or this one would not have been made.
        remove::remove_dir_and_kernel(paths, &dir)?;
        nofollow::rename(&half_made_dir(paths, &self.key), &dir)
            .map_err(|e| Error::io("create", &dir, e))
    }
}

fn reference(key: &str) -> String {
    PREFIX.chars().chain(key.chars().take(SHOWN_DIGITS)).collect()
}

pub(crate) fn dir(paths: &Paths, key: &str) -> PathBuf {
    paths.layers().join(key)
}

/// The lock that is held while the layer is made or removed.
pub(crate) fn lock_path(paths: &Paths, key: &str) -> PathBuf {
    paths.layers().join(format!("{key}.lock"))
}

fn half_made_dir(paths: &Paths, key: &str) -> PathBuf {
    paths.layers().join(format!("{HALF_MADE}{key}"))
}

/// Makes an empty directory for the files of a new layer. The caller holds the layer's lock.
pub(crate) fn half_made(paths: &Paths, key: &str) -> Result<PathBuf> {
    let dir = half_made_dir(paths, key);
    remove::remove_dir_and_kernel(paths, &dir)?;
    make_private_dir(&dir)?;
    Ok(dir)
}

/// Marks the layer as used now.
pub(crate) fn touch_key(paths: &Paths, key: &str) -> Result<()> {
    touch(&dir(paths, key))
}

fn touch(dir: &Path) -> Result<()> {
    let path = dir.join("used");
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::TRUNC;
    let touched =
        nofollow::open_file(&path, flags).and_then(|file| file.set_modified(SystemTime::now()));
    touched.map_err(|e| Error::io("write", &path, e))
}

fn keys(paths: &Paths) -> Vec<String> {
    // Without a readable directory there are no layers. A writer reports an error about it.
    optional::subdirectories(&paths.layers()).unwrap_or_default()
}

fn all(paths: &Paths) -> Vec<Layer> {
    keys(paths).iter().filter_map(|key| Layer::read(&dir(paths, key)).ok()?).collect()
}

/// The layers whose records cannot be read, each with its key.
pub(super) fn unusable(paths: &Paths) -> Vec<(String, UnusableImage)> {
    let unusable = |key: String| {
        let (dir, alias) = (dir(paths, &key), reference(&key));
        let error = Layer::read(&dir).err()?;
        let named = name::name_records(paths).into_iter().find(|named| named.key == key);
        let reference = named.map_or_else(|| alias.clone(), |named| named.name);
        let (record, disk_bytes) = (dir.join(RECORD), disk_bytes(&dir, |_| true));
        Some((key, UnusableImage { reference, alias, record, disk_bytes, error }))
    };
    keys(paths).into_iter().filter_map(unusable).collect()
}

/// The disk space of the directory's files that `counted` accepts, in bytes.
fn disk_bytes(dir: &Path, counted: impl Fn(&std::fs::Metadata) -> bool) -> u64 {
    let entries = optional::entries(dir).unwrap_or_default().into_iter();
    let found = entries.filter_map(|entry| entry.metadata().ok());
    found.filter(|m| m.is_file() && counted(m)).map(|m| m.blocks().saturating_mul(512)).sum()
}

/// Links the layers into the directory `to`, under their own names.
pub(crate) fn link(layers: &[PathBuf], to: &Path) -> Result<()> {
    for layer in layers {
        let name = layer.file_name().unwrap_or_default();
        nofollow::hard_link(layer, &to.join(name)).map_err(|e| match e.kind() {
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
