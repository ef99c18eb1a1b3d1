//! Defines the public types for listing disk images and for building an image from Debian packages.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::spec::Arch;

/// Information about an image, as returned by [`list`](crate::images::list).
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
    /// The disk space that the image uses on the host, in bytes.
    pub disk_bytes: u64,
    /// Whether the image is cached, and where it came from.
    pub state: ImageState,
    /// When the image was created, downloaded, or last confirmed to be up to date with its URL (RFC 3339, UTC).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub created_at: Option<String>,
    /// The base image of a derived image, as the caller specified it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
    /// For a built-in alias, the last day on which its distribution provides free security updates (`YYYY-MM-DD`).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub end_of_life: Option<String>,
    /// The raw disk, or the topmost layer of a derived image; `None` until the image is cached.
    pub path: Option<PathBuf>,
}

/// Whether an image is cached, and where it came from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum ImageState {
    /// The image was downloaded, and verified against its published checksum if there is one.
    Cached,
    /// The image was built from packages on this host.
    Built,
    /// The image was imported with [`import`](crate::images::import).
    Imported,
    /// The image was derived from another image with an [`ImageRecipe`](crate::ImageRecipe).
    Derived,
    /// The image is published and will be downloaded on first use.
    Available,
    /// The image's record cannot be read. Call [`unusable`](crate::unusable) for the reason.
    Unusable,
}

/// Options for [`build`](crate::images::build). By default, the disk is the same size as in the published image.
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
    /// Sets the alias for the new image. It may contain lowercase letters, digits, dots, hyphens and underscores, and
    /// must not be the name of a published image. Default: the alias being built.
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.name = Some(name.into());
        self
    }

    /// Installs an additional Debian package and its dependencies. You must then also set a [`name`](Self::name),
    /// because a release's alias always refers to the unmodified release. An image with additional packages gets about
    /// 3 GiB more disk space.
    pub fn package(mut self, name: impl Into<String>) -> Self {
        self.packages.push(name.into());
        self
    }

    /// Downloads all packages from this Debian mirror instead of the host's package sources.
    pub fn mirror(mut self, url: impl Into<String>) -> Self {
        self.mirror = Some(url.into());
        self
    }
}

/// The prefix of a reference to a derived image that has no name. The first digits of its top layer's key follow.
pub(crate) const PREFIX: &str = "derived:";
