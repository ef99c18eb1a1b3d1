//! Tracks a setup's *inputs*: the host files and environment variables that it depends on.
//!
//! A *setup* prepares the VMs of a test, and its result is cached as a snapshot. That snapshot may only be reused while
//! its inputs are unchanged, because a stale snapshot can make a broken test pass. Users do not declare every input, so
//! fleetbox records them, much as a compiler writes a dependency file:
//!
//! 1. While the setup runs, each read is reported to the `recorder`. The `rules` and their `exclusions` say which reads
//!    count. The CLI uses `shell` to find out what a shell command is going to read.
//! 2. `scan` reads each input from disk, and reduces its content to `digests`.
//! 3. If the setup may have read something without a report, `doubts` adds the whole `project` and `environment`.
//! 4. `setup_cache` stores the result, a `manifest`, beside the snapshot. `summary` describes it for the user.
//! 5. Before each reuse, the manifest is compared with the present inputs. An input is not read again if its `stamp`, a
//!    digest of its metadata, is the one in the `memo`.
//!
//! Some snapshots are only valid within one test run, which `run_id` identifies. `display_names` formats paths for
//! messages.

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
mod stamp;
mod summary;

pub use self::environment::SetupEnvironment;
pub(crate) use self::project::ProjectView;
pub use self::project::{TestSources, note_test_run};
pub(crate) use self::recorder::RecordedInputs;
pub use self::recorder::{InputRecorder, SetupRead};
pub(crate) use self::scan::copy_digest;
pub use self::scan::{InputExtent, InputPath};
pub use self::summary::SetupInput;
