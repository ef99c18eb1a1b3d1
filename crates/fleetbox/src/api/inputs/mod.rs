//! The host files and variables that a setup depends on.
//!
//! While the setup runs, `recorder` notes what it reads, much as a compiler writes a dependency file. `setup_cache` stores
//! that `manifest` beside the snapshot, and compares it with the host's files (`scan`) before each reuse.
//!
//! If anything may have been read unseen, `doubts` adds the whole `project` and `environment`. The CLI uses `shell` to
//! find out what a setup command reads.

pub(super) mod digests;
mod display_names;
pub(super) mod doubts;
mod environment;
pub(super) mod exclusions;
pub(super) mod manifest;
pub(super) mod memo;
pub(super) mod recorder;
mod project;
pub(super) mod rules;
pub(super) mod run_id;
pub(super) mod scan;
pub(crate) mod shell;
mod summary;

pub use self::environment::SetupEnvironment;
pub(crate) use self::project::ProjectView;
pub use self::project::{TestSources, note_test_run};
pub(crate) use self::recorder::RecordedInputs;
pub use self::recorder::{InputRecorder, SetupRead};
pub(crate) use self::scan::copy_digest;
pub use self::scan::{InputExtent, InputPath};
pub use self::summary::SetupInput;
