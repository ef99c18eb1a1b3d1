//! The settings that decide which files and variables count as inputs of a setup. The same settings apply when the
//! inputs are recorded, and when they are compared before the setup's snapshot is reused.
//!
//! A *setup* prepares the VMs of a test. Its result is cached as a snapshot, and reused while its *inputs*, the host
//! files and variables that it depends on, are unchanged.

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
    /// Scans a whole project, for a setup that may read files without reporting them.
    pub projects: ProjectView,
    /// The user has stated that the setup reads only what is declared or reported (`setup_inputs_complete`).
    pub are_inputs_complete: bool,
    /// The test runs in strict mode, where warnings are errors.
    pub is_strict: bool,
}
