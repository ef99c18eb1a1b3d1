//! Defines [`CachedImage`], the files of an image that is ready to be the base of a VM's disk.
//!
//! Another process may remove an image at any time, unless the stored record of a VM refers to it. A VM's start
//! protects the image until it has written that record, by holding a shared lock on a file beside it.

use std::path::PathBuf;
use std::sync::Arc;

use crate::base::error::Result;
use crate::model::spec::Arch;
use crate::store::lock::{self, FileShare};
use crate::store::paths::Paths;

/// The extension of the lock file beside an image.
pub(crate) const IN_USE: &str = "use";

/// A raw disk file, and the qcow2 layers on top of it if the image is *derived*, that is, built by modifying another.
#[derive(Debug, Clone)]
pub(crate) struct CachedImage {
    /// How the user refers to the image, for messages.
    pub reference: String,
    /// The raw file, which must only be opened for reading. The path is empty for VMs that boot no image.
    pub path: PathBuf,
    /// Identifies the content, with 64 hex digits. For a download, this is the file's SHA-256. For a local file, it is
    /// a hash of the path, size, times and inode. A derived image gets a new value whenever its last layer is built.
    pub digest: String,
    /// The size of the disk that the guest sees.
    pub size_bytes: u64,
    pub arch: Arch,
    /// The layers of a derived image, from the top down. Other images have none.
    pub layers: Vec<PathBuf>,
    /// The shared lock that keeps other processes from removing the image.
    pub _in_use: Option<Arc<FileShare>>,
}

impl CachedImage {
    /// Locks the image against removal. Returns `None` if it has already been removed.
    pub(crate) fn shared(self, paths: &Paths) -> Result<Option<Self>> {
        // A user's own file is outside the cache, and is not locked.
        if self.path.parent() != Some(&paths.images()) {
            return Ok(Some(self));
        }

        // Look for the file only after taking the lock, because it could be removed until then.
        let share = lock::share(&self.path.with_extension(IN_USE))?;
        if !self.path.exists() {
            return Ok(None);
        }
        Ok(Some(Self { _in_use: Some(Arc::new(share)), ..self }))
    }

    /// Whether this is the placeholder for VMs that boot no image.
    pub(crate) fn is_without_disk(&self) -> bool {
        self.path.as_os_str().is_empty()
    }

    /// The file names of the layers, without their directory.
    pub(crate) fn layer_names(&self) -> Vec<String> {
        let names = self.layers.iter().map(|layer| layer.file_name().unwrap_or_default());
        names.map(|name| name.to_string_lossy().into_owned()).collect()
    }
}
