//! Owns [`CachedImage`], the files of an image that a VM can be based on.

use std::path::PathBuf;
use std::sync::Arc;

use crate::base::error::Result;
use crate::model::spec::Arch;
use crate::store::lock::{self, FileShare};
use crate::store::paths::Paths;

/// The extension of the file in which starts that use an image have shares.
pub(crate) const IN_USE: &str = "use";

/// A raw disk that can back a VM's disk.
#[derive(Debug, Clone)]
pub(crate) struct CachedImage {
    pub reference: String,
    /// The raw file. It must only be opened for reading. The path is empty for VMs that boot no image.
    pub path: PathBuf,
    /// The identity of the content, 64 hex digits: the sha256 of the fetched file; for a local file, a hash of its
    /// path, size, times and inode; for a derived image, a value that each build of its last layer makes new.
    pub digest: String,
    /// The size of the disk that the guest sees.
    pub size_bytes: u64,
    pub arch: Arch,
    /// The layers of a derived image above the raw file, the topmost first. Other images have none.
    pub layers: Vec<PathBuf>,
    /// Keeps other processes from removing the image before the record of a VM names it.
    pub _in_use: Option<Arc<FileShare>>,
}

impl CachedImage {
    /// The image with a share in it; `None` if it was removed meanwhile. A file of the user is not shared.
    pub(crate) fn shared(self, paths: &Paths) -> Result<Option<Self>> {
        if self.path.parent() != Some(&paths.images()) {
            return Ok(Some(self));
        }
        let share = lock::share(&self.path.with_extension(IN_USE))?;
        Ok(self.path.exists().then(|| Self { _in_use: Some(Arc::new(share)), ..self }))
    }

    /// Whether there is no disk, because the image is for VMs that boot none.
    pub(crate) fn is_without_disk(&self) -> bool {
        self.path.as_os_str().is_empty()
    }

    /// The names of the layers' files, without their directory.
    pub(crate) fn layer_names(&self) -> Vec<String> {
        let names = self.layers.iter().map(|layer| layer.file_name().unwrap_or_default());
        names.map(|name| name.to_string_lossy().into_owned()).collect()
    }
}
