//! Describes images whose records cannot be read, so that users can still list and remove them.
//!
//! A record is the JSON file that describes an image. It may be damaged, or written by a newer release. Such an image
//! is never treated as absent, because VMs may depend on it. `cache` and `layer` detect these images.

use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::base::error::Error;
use crate::base::untrusted::console::harmless;
use crate::base::untrusted::credentials::without_credentials;
use crate::model::image::{ImageInfo, ImageState};
use crate::model::spec::Arch;
use crate::store::optional;

/// A cached disk, a layer or a derived image's name whose record cannot be read.
#[derive(Debug)]
pub(crate) struct UnusableImage {
    /// The name that the user knows it by, if that can be recovered. Otherwise the same as `alias`.
    pub reference: String,
    /// A name derived from its file names, so that `fleetbox image rm` can always select it. It is unrelated to the
    /// catalog's aliases.
    pub alias: String,
    /// The path of the unreadable record.
    pub record: PathBuf,
    pub disk_bytes: u64,
    /// Why the record cannot be read.
    pub error: Error,
}

impl UnusableImage {
    /// Whether `name` is one of the image's two names. A URL also matches with its credentials masked.
    pub(super) fn is_named(&self, name: &str) -> bool {
        let is_match = |known: &str| known == name || without_credentials(known) == name;
        is_match(&self.reference) || is_match(&self.alias)
    }

    /// The image's entry in `fleetbox image ls`.
    pub(super) fn info(&self) -> ImageInfo {
        let arch = read_text_field(&self.record, "arch").and_then(|arch| arch.parse().ok());
        ImageInfo {
            end_of_life: None,
            reference: without_credentials(&self.reference).into_owned(),
            arch: arch.unwrap_or_else(Arch::host),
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

/// Recovers one string field from a record, made safe to print. The record is parsed as plain JSON, so this works
/// whatever its format version is.
pub(super) fn read_text_field(record: &Path, name: &str) -> Option<String> {
    let json = optional::read_json::<Value>(record)?;
    let text = json.get(name)?.as_str()?;
    Some(harmless(text.as_bytes()))
}
