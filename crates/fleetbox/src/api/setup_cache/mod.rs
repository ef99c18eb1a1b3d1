//! The cache of prepared VMs, which test setups and containers share.
//!
//! What is known before a setup runs selects one candidate snapshot (`key`). While the setup runs, `recorder` notes what
//! it reads, much as a compiler writes a dependency file. That `manifest` is stored beside the snapshot, and compared
//! with the host's files (`scan`) before each reuse.

mod exclusions;
mod key;
mod manifest;
mod memo;
mod recorder;
mod scan;

pub(crate) use self::key::{SetupIdentity, SetupKey, SetupLookup};
pub(crate) use self::recorder::RecordedInputs;
pub use self::recorder::{InputRecorder, SetupRead};
pub use self::scan::{InputExtent, InputPath};
use crate::base::digest::Sha256;
use crate::base::text::hex;

fn digest(bytes: impl AsRef<[u8]>) -> String {
    hex(&Sha256::digest(bytes)[..12])
}

/// A digest of everything that a copy of the path transfers.
pub(crate) fn copy_digest(path: &std::path::Path) -> crate::Result<String> {
    let input = InputPath { path: path.to_owned(), extent: InputExtent::Copy };
    Ok(scan::InputScan::of(&input, &exclusions::InputExclusions::new(&[])?)?.content().digest)
}

/// A path for a message: relative if it is inside the working directory.
fn shown(path: &std::path::Path) -> String {
    let directory = std::env::current_dir().unwrap_or_default();
    let relative = path.strip_prefix(directory).ok().filter(|it| !it.as_os_str().is_empty());
    format!("{:.500}", relative.unwrap_or(path).display().to_string())
}
