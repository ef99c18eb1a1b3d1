//! Owns the settings for a kernel that the caller gives. It must not read the kernel: every check here is pure.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::base::error::{Error, Result};

/// The guest's path of the fixture with the kernel's modules. The guest puts in the release, which may differ at each
/// start.
pub(crate) const MODULES: &str = "/lib/modules/$(uname -r)";

/// What the caller gives in place of the image's kernel, or in addition.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct KernelSpec {
    pub file: Option<PathBuf>,
    pub initrd: Option<PathBuf>,
    /// The end of the kernel's command line. It begins with a space, unless it is empty.
    pub args: String,
}

impl KernelSpec {
    /// The caller's files.
    pub(crate) fn files(&self) -> impl Iterator<Item = &PathBuf> {
        self.file.iter().chain(&self.initrd)
    }

    pub(super) fn check(&self) -> Result<()> {
        if self.args.bytes().all(|b| b == b' ' || b.is_ascii_graphic()) {
            return Ok(());
        }
        Err(Error::refused(
            "the kernel's arguments have a character that is not printable ASCII",
            "separate them by spaces",
        ))
    }
}
