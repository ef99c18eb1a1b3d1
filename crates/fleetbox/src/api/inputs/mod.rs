//! The host files and variables that a setup depends on.
//!
//! While the setup runs, `recorder` notes what it reads, much as a compiler writes a dependency file. `setup_cache` stores
//! that `manifest` beside the snapshot, and compares it with the host's files (`scan`) before each reuse.
//!
//! If anything may have been read unseen, `doubts` adds the whole `project` and `environment`. The CLI uses `shell` to
//! find out what a setup command reads.

pub(super) mod doubts;
mod environment;
pub(super) mod exclusions;
pub(super) mod manifest;
pub(super) mod memo;
pub(super) mod recorder;
mod project;
pub(super) mod scan;
pub(crate) mod shell;
mod summary;

use std::path::Path;
use std::sync::OnceLock;
use std::time::SystemTime;

pub use self::environment::SetupEnvironment;
pub(crate) use self::project::ProjectView;
pub use self::project::{TestSources, note_test_run};
pub(crate) use self::recorder::RecordedInputs;
pub use self::recorder::{InputRecorder, SetupRead};
pub use self::scan::{InputExtent, InputPath};
pub use self::summary::SetupInput;
use crate::base::digest::Sha256;
use crate::base::env;
use crate::base::text::hex;

/// How the inputs of one setup are recorded and compared.
#[derive(Clone)]
pub(super) struct InputRules {
    pub exclusions: exclusions::InputExclusions,
    pub environment: SetupEnvironment,
    pub projects: ProjectView,
    /// The setup reads nothing but what is tracked or declared.
    pub are_inputs_complete: bool,
    pub is_strict: bool,
}

/// Identifies one invocation of the test runner, which may consist of many processes.
pub(super) fn current_run_id() -> &'static str {
    static RUN: OnceLock<String> = OnceLock::new();
    RUN.get_or_init(|| match env::os(env::RUN_ID).or_else(|| env::os(env::NEXTEST_RUN_ID)) {
        Some(id) => digest(id.as_encoded_bytes()),
        None => digest(format!("{} {:?}", std::process::id(), SystemTime::now())),
    })
}

pub(super) fn digest(bytes: impl AsRef<[u8]>) -> String {
    hex(&Sha256::digest(bytes)[..12])
}

/// A digest of everything that a copy of the path transfers.
pub(crate) fn copy_digest(path: &Path) -> crate::Result<String> {
    let input = InputPath { path: path.to_owned(), extent: InputExtent::Copy };
    Ok(scan::InputScan::new(&input, &exclusions::InputExclusions::new(&[])?)?.content().digest)
}

/// A path for a message: relative if it is inside the working directory.
fn display_name(path: &Path) -> String {
    format!("{:.500}", display_name_from(&std::env::current_dir().unwrap_or_default(), path))
}

/// Like [`display_name`], but different paths always get different names.
fn display_name_from(directory: &Path, path: &Path) -> String {
    let relative = path.strip_prefix(directory).ok().filter(|it| !it.as_os_str().is_empty());
    let path = relative.unwrap_or(path);
    path.to_str().map_or_else(|| format!("{path:?}"), str::to_owned)
}
