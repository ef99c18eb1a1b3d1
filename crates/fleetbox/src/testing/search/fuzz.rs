//! Fuzzes what a fault test does with the messages of a member's agent.

use super::agent::deliver_answers;
use super::history::{History, ServerTrouble};
use super::server_state::{ServerProfile, ServerState};
use crate::api::cluster::fuzz_observations;
use crate::api::health::check::AllowedHealth;
use crate::base::erased::json;
use crate::base::untrusted::console::assert_harmless;

const MESSAGE_CHARS_MAX: usize = 5000;

/// Each line is an event or an observation. The messages that a user gets must be short, and safe to print.
pub(crate) fn cluster_agent(data: &[u8]) {
    let lines: Vec<&[u8]> = data.split(|byte| *byte == b'\n').collect();
    let mut state = ServerState::new(ServerProfile::default(), History::new());
    let events = lines.iter().filter_map(|line| json::from_slice(line).ok());
    for event in events.filter_map(|event| deliver_answers(event, &drop)) {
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
