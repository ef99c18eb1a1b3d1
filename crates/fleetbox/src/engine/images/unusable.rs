//! Owns images whose records cannot be read: their names. It must not decide whether a record can be read.

use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::base::error::Error;
use crate::base::untrusted::credentials::without_credentials;
use crate::model::image::{ImageInfo, ImageState};
use crate::model::spec::Arch;
use crate::store::optional;

/// A cached disk, a layer or the name of a derived image whose record cannot be read.
#[derive(Debug)]
pub(crate) struct UnusableImage {
    /// The name that its user knows, if the record still tells it. Otherwise the same as `alias`.
    pub reference: String,
    /// The name that follows from the names of its files.
    pub alias: String,
    pub record: PathBuf,
    pub disk_bytes: u64,
    pub error: Error,
}

impl UnusableImage {
    pub(super) fn is_named(&self, name: &str) -> bool {
        [&self.reference, &self.alias]
            .iter()
            .any(|own| *own == name || without_credentials(own) == name)
    }

    pub(super) fn info(&self) -> ImageInfo {
        ImageInfo {
            end_of_life: None,
            reference: without_credentials(&self.reference).into_owned(),
            arch: read_text_field(&self.record, "arch")
                .and_then(|arch| arch.parse().ok())
                .unwrap_or_else(Arch::host),
            snapshot: String::new(),
            size_bytes: None,
            disk_bytes: self.disk_bytes,
            state: ImageState::Unusable,
            created_at: None,
            from: None,
            path: None,
        }
    }
}

/// A text field of a record of any format.
pub(super) fn read_text_field(record: &Path, name: &str) -> Option<String> {
    let text = optional::read_json::<Value>(record)?.get(name)?.as_str()?.to_owned();
    Some(crate::base::untrusted::console::harmless(text.as_bytes()))
}
