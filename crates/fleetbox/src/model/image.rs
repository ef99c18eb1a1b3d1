//! Owns what callers say and hear about images.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::spec::Arch;

/// An image that can be used, as [`list`](crate::images::list) reports it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ImageInfo {
    /// The reference that names the image: an alias, a URL without its credentials, or a path.
    pub reference: String,
    /// The architecture that the image is for.
    pub arch: Arch,
    /// The dated version of the image; empty for URLs and paths.
    pub snapshot: String,
    /// The size of the disk that a guest sees, in bytes; `None` until the image is cached.
    pub size_bytes: Option<u64>,
    /// The space that the image takes on the host's disk, in bytes.
    pub disk_bytes: u64,
    /// Whether the image is cached, and where it came from.
    pub state: ImageState,
    /// The time at which the image was made or fetched, or last found to be the newest at its URL: RFC 3339, in UTC.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub created_at: Option<String>,
    /// The image that a derived image was made from, as the caller named it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
    /// The raw disk, or the topmost layer of a derived image; `None` until the image is cached.
    pub path: Option<PathBuf>,
}

/// Whether an image is cached, and where it came from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum ImageState {
    /// It was fetched, and checked against its published checksum if there is one.
    Cached,
    /// It was built on this host from packages.
    Built,
    /// It was imported with [`import`](crate::images::import).
    Imported,
    /// It was made from another image by steps, as [`ImageRecipe`](crate::ImageRecipe) describes.
    Derived,
    /// It is published, and is fetched when it is first used.
    Available,
    /// Its record cannot be read; [`unusable`](crate::unusable) says why.
    Unusable,
}

/// The options of [`build`](crate::images::build). By default the disk is as large as the published image's.
///
/// ```
/// use fleetbox::images::BuildOptions;
/// let options = BuildOptions::default().package("nginx").name("web-base");
/// ```
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[must_use]
pub struct BuildOptions {
    pub(crate) name: Option<String>,
    pub(crate) packages: Vec<String>,
    pub(crate) mirror: Option<String>,
}

impl BuildOptions {
    /// Sets the alias of the built image; the default is the alias that is built. It may have lowercase letters,
    /// digits, dots, hyphens and underscores, and must not be the name of a published image.
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.name = Some(name.into());
        self
    }

    /// Installs one more Debian package and its dependencies. The image then needs a [`name`](Self::name) of its own,
    /// because the name of a release stands for the plain release. The disk has about 3 GiB more room.
    pub fn package(mut self, name: impl Into<String>) -> Self {
        self.packages.push(name.into());
        self
    }

    /// Takes all packages from this Debian mirror instead of the host's sources.
    pub fn mirror(mut self, url: impl Into<String>) -> Self {
        self.mirror = Some(url.into());
        self
    }
}

/// The prefix of references to layers without a name. It is followed by the first digits of the key.
pub(crate) const PREFIX: &str = "derived:";
