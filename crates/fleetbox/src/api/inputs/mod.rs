//! The host files and variables that a setup depends on.
//!
//! While the setup runs, `recorder` notes what it reads, much as a compiler writes a dependency file. `setup_cache` stores
//! that `manifest` beside the snapshot, and compares it with the host's files (`scan`) before each reuse.

pub(super) mod exclusions;
pub(super) mod manifest;
pub(super) mod memo;
pub(super) mod recorder;
pub(super) mod scan;

pub(crate) use self::recorder::RecordedInputs;
pub use self::recorder::{InputRecorder, SetupRead};
pub use self::scan::{InputExtent, InputPath};
use crate::base::digest::Sha256;
use crate::base::text::hex;

pub(super) fn digest(bytes: impl AsRef<[u8]>) -> String {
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
