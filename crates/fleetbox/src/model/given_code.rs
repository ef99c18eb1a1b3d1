//! Identifies the builds of the kernel and the modules that a caller has given to a VM.
//!
//! A start stores this beside the VM, and the health check compares it with what the guest runs.

use std::path::PathBuf;

use memchr::memmem;
use serde::{Deserialize, Serialize};

use crate::base::text::hex;

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct GivenCode {
    pub kernel: Option<GivenKernel>,
    pub modules: Vec<GivenModule>,
    /// The files are on the caller's host, where the engine cannot see whether they change.
    pub was_uploaded: bool,
    /// The host key of the VM whose start read the files. A fork of its snapshot has another key.
    pub host_key: String,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct GivenKernel {
    /// The caller's file, package or build tree.
    pub path: PathBuf,
    pub release: String,
    /// The kernel's own ID is among these, beside those of its vDSOs. Empty if it cannot be decompressed here.
    pub build_ids: Vec<String>,
    /// Whether the path has another build by now.
    pub is_rebuilt: bool,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct GivenModule {
    /// The caller's file, or the package that contains it.
    pub path: PathBuf,
    /// The file's stamp at the start. `None` for a package.
    pub stamp: Option<String>,
    pub build: ModuleBuild,
    /// Whether the caller has added it to a kernel's modules.
    pub is_added: bool,
    /// The module of the same name that came with the image or the kernel.
    pub stock: Option<StockModule>,
    /// The build that the file has now, if that is another one.
    pub rebuilt: Option<ModuleBuild>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ModuleBuild {
    /// Its name in `/proc/modules`, which need not be the name of its file.
    pub name: String,
    pub id: Option<String>,
    /// Loading any other module taints the kernel.
    pub is_in_tree: bool,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct StockModule {
    /// Where it is, as words for a message.
    pub place: String,
    pub build_id: Option<String>,
}

impl GivenCode {
    /// The first of the caller's paths that has another build by now.
    pub(crate) fn rebuilt_path(&self) -> Option<&PathBuf> {
        let kernel = self.kernel.iter().filter(|it| it.is_rebuilt).map(|it| &it.path);
        let modules = self.modules.iter().filter(|it| it.rebuilt.is_some()).map(|it| &it.path);
        kernel.chain(modules).next()
    }
}

/// The content of each `NT_GNU_BUILD_ID` note in these bytes (elf(5)). A search also works for a flat kernel image.
pub(crate) fn build_ids(bytes: &[u8]) -> impl Iterator<Item = String> {
    const TYPE_AND_NAME: &[u8] = b"\x03\0\0\0GNU\0";
    memmem::find_iter(bytes, TYPE_AND_NAME).filter_map(|at| {
        // The sizes of the name and of the ID come before the type.
        let [4, 0, 0, 0, length @ 1..=64, 0, 0, 0] = *bytes[..at].last_chunk()? else {
            return None;
        };
        bytes[at + TYPE_AND_NAME.len()..].get(..length.into()).map(hex)
    })
}
