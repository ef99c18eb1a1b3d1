//! What is known about one member's server: its shape, its output, and what each of its exits means for the test.

use std::fmt::Write;

use serde_json::Value;

use super::agent::{ExitCause, MemberEvent, ServerExit};
use super::history::{History, RunEvent, ServerTrouble};
use crate::api::health::check::AllowedHealth;
use crate::base::error::Error;
use crate::base::untrusted::console::harmless;

const OUTPUT_BYTES_KEPT: usize = 256 << 10;
const OUTPUT_BYTES_IN_MESSAGE: usize = 1000;
const UNITS_MAX: usize = 64;
/// A guest can report any number of exits.
const EVENTS_LOGGED_MAX: usize = 1000;
/// SIGHUP, SIGINT and SIGTERM, as a shell reports them.
const STOP_REQUEST_CODES: [i32; 3] = [129, 130, 143];

pub(super) fn client_error(why: &str) -> Error {
    let hint = "answer each request with one line, `ID ok [VALUE...]`, `ID fail` or `ID unknown`, and flush it; \
        catch errors, and log to standard error";
    Error::refused("the long-lived client does not follow its protocol", hint).detail(why)
}

pub(super) fn start_error(why: &str) -> Error {
    let hint = "the command runs in each VM, also after a power cut, when /tmp and /run are empty";
    Error::refused("the start command does not start a server", hint).detail(why)
}

/// What the start command leaves running in a member.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) enum ServerKind {
    #[default]
    Unknown,
    Nothing,
    Processes,
    Units(Vec<String>),
}

/// What the run without faults has learned about a server.
#[derive(Clone, Default)]
pub(super) struct ServerProfile {
    pub kind: ServerKind,
    /// Only `guest/cluster/family.py` looks into these.
    pub programs: Vec<Value>,
}

pub(super) struct ServerState {
    pub profile: ServerProfile,
    /// Each line begins with the time at which it arrived, on the clock of `history`.
    pub output: String,
    history: History,
    /// That of the saved VM, if this is a fork of a running server.
    pub machine_id: String,
    pub power_cuts: usize,
    pub is_on: bool,
    /// A server with damaged files may exit, or refuse to start.
    pub is_damaged: bool,
    /// How many exits that were no trouble, and how many troubles, it has added to the log.
    exits_logged: usize,
    troubles_logged: usize,
}

impl ServerState {
    pub(super) fn new(profile: ServerProfile, history: History) -> Self {
        Self {
            profile,
            output: String::new(),
            history,
            machine_id: String::new(),
            power_cuts: 0,
            is_on: false,
            is_damaged: false,
            exits_logged: 0,
            troubles_logged: 0,
        }
    }

    pub(super) fn handle_event(
        &mut self,
        label: &str,
        event: MemberEvent,
        allowed: &AllowedHealth,
    ) -> Option<ServerTrouble> {
        match event {
            MemberEvent::Ready(()) | MemberEvent::Answer(_) | MemberEvent::Replies(_) => {}
            MemberEvent::BadClient(what) => {
                let what = harmless(format!("{what:.500}").as_bytes());
                return Some(ServerTrouble::BadClient(format!("on {label}, it {what}")));
            }
            MemberEvent::Log(text) => {
                self.add_output(&harmless(tail(&text, OUTPUT_BYTES_KEPT).as_bytes()));
            }
            MemberEvent::Units(units) => {
                self.profile.kind = ServerKind::Units(units.into_iter().take(UNITS_MAX).collect());
            }
            MemberEvent::Exited(exit) => return self.classify_exit(label, &exit, allowed),
            MemberEvent::Broken(why) => {
                let why = harmless(why.as_bytes());
                return Some(ServerTrouble::AgentLost(format!(
                    "contact with {label} was lost: {why:.2000}"
                )));
            }
        }
        None
    }

    fn classify_exit(
        &mut self,
        label: &str,
        exit: &ServerExit,
        allowed: &AllowedHealth,
    ) -> Option<ServerTrouble> {
        let has_no_server = matches!(self.profile.kind, ServerKind::Unknown | ServerKind::Nothing);
        if exit.code == Some(0) && exit.cause == ExitCause::Crash && has_no_server {
            self.profile.kind = ServerKind::Nothing;
            return None;
        }
        let how = match exit.code {
            Some(code @ 129..) => format!("died of signal {}", code - 128),
            Some(code) => format!("exited with code {code}"),
            None => "has exited".to_owned(),
        };
        let mut what = format!("the server on {label} {how}");
        if !exit.process.is_empty() {
            _ = write!(what, " (process `{:.200}`)", harmless(exit.process.as_bytes()));
        }
        let explanation = match exit.cause {
            ExitCause::Crash if matches!(exit.code, Some(126 | 127)) => {
                return Some(ServerTrouble::CannotRun(what));
            }
            _ if self.is_damaged => "its files are damaged",
            ExitCause::Allowed => "the test allows that",
            // The kernel's line for this, which a pattern may be written for, has the same words.
            ExitCause::Worker
                if allowed.matches(&format!("{what}: {}[0]: segfault", exit.process)) =>
            {
                "the test allows that"
            }
            ExitCause::OneOfWorkers => {
                self.add_note(&format!("a worker of {what}"));
                self.log_exit(RunEvent::NotTested(format!("why a worker of {what}")));
                return None;
            }
            ExitCause::Fault => "a fault made its watchdog end it",
            ExitCause::Orderly if exit.code.is_some() => {
                self.log_exit(RunEvent::NotTested(format!("why {what}")));
                "that is no error"
            }
            ExitCause::Orderly => {
                self.add_note(&what);
                self.log_exit(RunEvent::UnexplainedExit(what));
                return None;
            }
            ExitCause::Crash | ExitCause::Worker => {
                self.add_note(&what);
                let is_fatal_signal = |code| code > 128 && !STOP_REQUEST_CODES.contains(&code);
                let has_crashed = exit.code.is_some_and(is_fatal_signal);
                return Some(if has_crashed {
                    ServerTrouble::Crashed(what)
                } else {
                    ServerTrouble::Exited(what)
                });
            }
        };
        self.log_exit(RunEvent::ExplainedExit);
        self.add_note(&format!("{what}; {explanation}"));
        None
    }

    fn log_exit(&mut self, event: RunEvent) {
        self.exits_logged += 1;
        if self.exits_logged <= EVENTS_LOGGED_MAX {
            self.history.log_event(event);
        }
    }

    pub(super) fn log_trouble(&mut self, label: &str, trouble: ServerTrouble) {
        self.troubles_logged += 1;
        if self.troubles_logged <= EVENTS_LOGGED_MAX {
            self.history.log_event(RunEvent::Trouble { member: label.to_owned(), trouble });
        }
    }

    pub(super) fn log_output_tail(&self, label: &str) {
        if self.troubles_logged > 0 {
            self.history.log_event(RunEvent::LastWords {
                member: label.to_owned(),
                text: self.output_tail(),
            });
        }
    }

    /// Adds a line of fleetbox's own to the output.
    pub(super) fn add_note(&mut self, what: &str) {
        let line_break = if self.is_at_line_start() { "" } else { "\n" };
        self.add_output(&format!("{line_break}[fleetbox: {what}]\n"));
    }

    fn is_at_line_start(&self) -> bool {
        self.output.is_empty() || self.output.ends_with('\n')
    }

    fn add_output(&mut self, text: &str) {
        let stamp = format!("{:7.1}s  ", self.history.elapsed().as_secs_f64());
        for line in text.split_inclusive('\n') {
            if self.is_at_line_start() {
                self.output.push_str(&stamp);
            }
            self.output.push_str(line);
        }
        let excess = self.output.len() - tail(&self.output, OUTPUT_BYTES_KEPT).len();
        self.output.drain(..excess);
    }

    /// Continues a sentence about the server.
    pub(super) fn output_tail(&self) -> String {
        match tail(&self.output, OUTPUT_BYTES_IN_MESSAGE).trim_end() {
            "" => String::new(),
            words => format!("; its output ends with:\n{words}"),
        }
    }
}

fn tail(text: &str, bytes: usize) -> &str {
    &text[text.ceil_char_boundary(text.len().saturating_sub(bytes))..]
}
