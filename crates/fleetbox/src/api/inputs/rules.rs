//! The settings that decide which of a setup's reads count as inputs.

use super::environment::SetupEnvironment;
use super::exclusions::InputExclusions;
use super::project::ProjectView;

/// How the inputs of one setup are recorded and compared.
#[derive(Clone)]
pub(in crate::api) struct InputRules {
    pub exclusions: InputExclusions,
    pub environment: SetupEnvironment,
    pub projects: ProjectView,
    /// The setup reads nothing but what is tracked or declared.
    pub are_inputs_complete: bool,
    pub is_strict: bool,
}
