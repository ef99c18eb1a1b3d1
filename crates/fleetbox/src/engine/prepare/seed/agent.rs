//! Generates the shell code that installs and starts the guest agent, for inclusion in a seed.
//!
//! The code contains the agent's source files, and every boot writes them to `/run`. The guest's disk therefore holds
//! no copy that could become outdated or damaged.

use super::SeedSpec;
use crate::guest::agent::{LAUNCH, PACKAGE, UNIT};
use crate::model::agent::{ADDRESS, MAC};
use crate::ssh::shell_word;

/// Returns `launch.sh`, preceded by the variables and the `write_agent_files` function that it expects. The result is
/// empty for a VM without an agent.
pub(super) fn shell_functions(spec: &SeedSpec<'_>) -> String {
    if !spec.has_agent {
        return String::new();
    }
    let write_commands = PACKAGE
        .map(|file| format!("printf %s {} >$AGENT_DIR/{}\n", shell_word(file.text), file.path));
    // The agent listens on a hidden NIC, which has the same MAC address, IP address and port in every VM.
    let python_call =
        format!("import agent; agent.run('{MAC}', '{}', {})", ADDRESS.ip(), ADDRESS.port());
    format!(
        "agent_mac={MAC}\n\
         agent_call={}\n\
         agent_unit={}\n\
         write_agent_files() {{\n{}}}\n\
         {}",
        shell_word(&python_call),
        shell_word(UNIT.text),
        write_commands.concat(),
        LAUNCH.text
    )
}
