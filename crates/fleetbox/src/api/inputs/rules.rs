//! The settings that decide which files and variables count as inputs of a setup. The same settings apply when the
//! inputs are recorded, and when they are compared before the setup's snapshot is reused.
//!
//! A *setup* prepares the VMs of a test. Its result is cached as a snapshot, and reused while its *inputs*, the host
//! files and variables that it depends on, are unchanged.
//!
//! The user can *declare* inputs. Other reads are *reported* while the setup runs: by each copy to a guest, by the
//! CLI's analysis of a shell command, and by a tracker that the CLI injects into Python programs.

use super::environment::SetupEnvironment;
use super::exclusions::InputExclusions;
use super::project::ProjectView;

/// How the inputs of one setup are recorded and compared.
#[derive(Clone)]
pub(in crate::api) struct InputRules {
    /// The paths and variables that never count.
    pub exclusions: InputExclusions,
    /// The variables that the setup runs with.
    pub environment: SetupEnvironment,
    /// This test's means of scanning *projects*. A project is every file in a repository that git does not ignore. It
    /// becomes an input as a whole if the setup runs a program, such as `make`, whose reads are not reported.
    pub projects: ProjectView,
    /// The user has stated that the setup reads only what is declared or reported (`setup_inputs_complete`).
    pub are_inputs_complete: bool,
    /// The test runs in strict mode, where warnings are errors.
    pub is_strict: bool,
}
