//! Fuzzes the handling of messages from the cluster agent, which runs in a guest and is therefore untrusted.

use super::agent::deliver_answers;
use super::history::{History, ServerTrouble};
use super::server_state::{ServerProfile, ServerState};
use crate::api::cluster::fuzz_observations;
use crate::api::health::check::AllowedHealth;
use crate::base::erased::json;
use crate::base::untrusted::console::assert_harmless;

const MESSAGE_CHARS_MAX: usize = 5000;

/// Treats each line of `data` as an event from the agent, and then as an observation of a fault's effect. Any text that
/// would reach the user must be short and safe to print.
pub(crate) fn cluster_agent(data: &[u8]) {
    let lines: Vec<&[u8]> = data.split(|byte| *byte == b'\n').collect();
    let mut state = ServerState::new(ServerProfile::default(), History::new());
    for line in &lines {
        let Ok(event) = json::from_slice(line) else { continue };
        // As on a real connection, answers to requests are taken out first. No request is waiting here, so they are
        // dropped, and only the other events reach the server's state.
        let Some(event) = deliver_answers(event, &drop) else { continue };
        if let Some(
            ServerTrouble::Crashed(message)
            | ServerTrouble::Exited(message)
            | ServerTrouble::CannotRun(message)
            | ServerTrouble::AgentLost(message)
            | ServerTrouble::BadClient(message),
        ) = state.handle_event("db", event, &AllowedHealth::default())
        {
            assert_harmless(&message);
            assert!(message.chars().count() <= MESSAGE_CHARS_MAX);
        }
    }
    assert_harmless(&state.output);
    assert!(state.output_tail().chars().count() <= MESSAGE_CHARS_MAX);
    fuzz_observations(&lines);
}
