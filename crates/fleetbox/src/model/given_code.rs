//! Identifies the builds of the kernel and the modules that a caller has given to a VM.
//!
//! A start stores this information beside the VM. The health check, which inspects a guest after a test, compares it
//! with what the guest is running, to notice when a test exercises a different build than the caller intended. Builds
//! are told apart by the *build ID* that the linker writes into each binary.

use std::path::PathBuf;

use memchr::memmem;
use serde::{Deserialize, Serialize};

use crate::base::text::hex;

/// The custom kernel and modules of one VM.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct GivenCode {
    pub kernel: Option<GivenKernel>,
    pub modules: Vec<GivenModule>,
    /// Whether the files were uploaded from another host, where the engine cannot see if they change.
    pub was_uploaded: bool,
    /// The SSH host key of the VM whose start read the files. A VM restored from its snapshot has a different key, by
    /// which the health check recognizes it. A snapshot is meant to keep its builds, so there an outdated one is only a
    /// warning.
    pub host_key: String,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct GivenKernel {
    /// The caller's file, package or build tree.
    pub path: PathBuf,
    pub release: String,
    /// All build IDs in the kernel image: the kernel's own, and one for each of its vDSOs. Empty if the image cannot be
    /// decompressed on this host.
    pub build_ids: Vec<String>,
    /// Whether `path` now contains a different build than when the VM started.
    pub is_rebuilt: bool,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct GivenModule {
    /// The caller's file, or the package that contains it.
    pub path: PathBuf,
    /// A fingerprint of the file's inode, size and modification time when the VM started, to detect changes. `None` for
    /// a package.
    pub stamp: Option<String>,
    pub build: ModuleBuild,
    /// Whether the caller has added it to a kernel's modules, as opposed to its being one of the custom kernel's own.
    pub is_added: bool,
    /// The module of the same name that came with the image or the kernel.
    pub stock: Option<StockModule>,
    /// The build that the file contains now, if it has changed since the VM started.
    pub rebuilt: Option<ModuleBuild>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ModuleBuild {
    /// Its name in `/proc/modules`, which need not be the name of its file.
    pub name: String,
    /// The module's build ID.
    pub id: Option<String>,
    /// Whether the module was built in the kernel's source tree. Loading an out-of-tree module taints the kernel.
    pub is_in_tree: bool,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct StockModule {
    /// A description of where the module is, for messages.
    pub place: String,
    pub build_id: Option<String>,
}

impl GivenCode {
    /// Returns the first of the caller's paths that has been rebuilt since the VM started.
    pub(crate) fn rebuilt_path(&self) -> Option<&PathBuf> {
        if let Some(kernel) = &self.kernel
            && kernel.is_rebuilt
        {
            return Some(&kernel.path);
        }
        let module = self.modules.iter().find(|module| module.rebuilt.is_some())?;
        Some(&module.path)
    }
}

/// Yields the ID in each `NT_GNU_BUILD_ID` note (elf(5)) in `bytes`, in hexadecimal.
///
/// This searches for the notes instead of parsing ELF headers, so that it also works for a flat kernel image.
pub(crate) fn build_ids(bytes: &[u8]) -> impl Iterator<Item = String> {
    // A note consists of three little-endian `u32`s (the size of the name, the size of the ID, and the type, which is
    // 3), followed by the name "GNU\0" and the ID. Search for the constant part in the middle.
    const TYPE_AND_NAME: &[u8] = b"\x03\0\0\0GNU\0";
    memmem::find_iter(bytes, TYPE_AND_NAME).filter_map(|type_offset| {
        // Skip accidental matches, which are not preceded by two plausible sizes.
        let sizes: [u8; 8] = *bytes[..type_offset].last_chunk()?;
        let [4, 0, 0, 0, id_length @ 1..=64, 0, 0, 0] = sizes else {
            return None;
        };
        let id_offset = type_offset + TYPE_AND_NAME.len();
        bytes[id_offset..].get(..usize::from(id_length)).map(hex)
    })
}
