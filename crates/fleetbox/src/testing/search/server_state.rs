//! Tracks one member's *server*, the program under test, from the events of the *cluster agent* that runs it in the
//! guest: what the server consists of, what it has printed, and whether each of its exits is a problem.
//!
//! An exit is not always a bug. The user may allow its exit code, a fault may have caused it, or only a *worker*, a
//! process that the server has forked, may have ended. Such exits are just logged. Any other exit is a
//! [`ServerTrouble`], which ends the run. Everything in an event comes from the guest, so its size is limited and its
//! text is made safe to print.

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
/// A guest can report any number of exits, so only this many harmless exits and this many troubles are logged.
const EVENTS_LOGGED_MAX: usize = 1000;
/// A shell reports a signal as this plus the signal's number.
const SIGNAL_CODE_BASE: i32 = 128;
/// The exit codes for SIGHUP, SIGINT and SIGTERM, the signals that ask a program to stop.
const STOP_REQUEST_CODES: [i32; 3] = [129, 130, 143];
/// A shell's exit codes for a command that is not executable, and for one that does not exist.
const CANNOT_RUN_CODES: [i32; 2] = [126, 127];

/// The error for a long-lived client that violates its protocol.
pub(super) fn client_error(detail: &str) -> Error {
    let hint = "answer each request with one line, `ID ok [VALUE...]`, `ID fail` or `ID unknown`, and flush it; \
        catch errors, and log to standard error";
    Error::refused("the long-lived client does not follow its protocol", hint).detail(detail)
}

/// The error for a start command that does not work.
pub(super) fn start_error(detail: &str) -> Error {
    let hint = "the command runs in each VM, also after a power cut, when /tmp and /run are empty";
    Error::refused("the start command does not start a server", hint).detail(detail)
}

/// What the user's start command leaves running in a member.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) enum ServerKind {
    /// The agent has reported nothing about it yet.
    #[default]
    Unknown,
    /// The command succeeded and left nothing running.
    Nothing,
    /// Ordinary processes, in the foreground or as a daemon.
    Processes,
    /// These systemd services.
    Units(Vec<String>),
}

/// What the run without faults has learned about a server. Later runs use it to recognize the server's processes.
#[derive(Clone, Default)]
pub(super) struct ServerProfile {
    pub kind: ServerKind,
    /// Descriptions of the server's programs. The host only stores them; `guest/cluster/family.py` interprets them.
    pub programs: Vec<Value>,
}

pub(super) struct ServerState {
    pub profile: ServerProfile,
    /// The end of the server's output. Each line begins with its time of arrival on the clock of `history`.
    pub output: String,
    history: History,
    /// The machine ID of the saved VM if this VM was restored from a snapshot with its server running, and otherwise
    /// empty.
    pub machine_id: String,
    /// How often the VM has lost power in this run.
    pub power_cuts: usize,
    /// Whether the VM is on and its agent has been configured.
    pub is_on: bool,
    /// The test has corrupted the server's files, so the server is allowed to exit or to refuse to start.
    pub is_damaged: bool,
    harmless_exit_count: usize,
    trouble_count: usize,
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
            harmless_exit_count: 0,
            trouble_count: 0,
        }
    }

    /// Updates the state from an event of the agent on the member `label`. If the event should end the run, this
    /// returns the trouble for the caller to log.
    pub(super) fn handle_event(
        &mut self,
        label: &str,
        event: MemberEvent,
        allowed: &AllowedHealth,
    ) -> Option<ServerTrouble> {
        match event {
            // `MemberAgent` handles these.
            MemberEvent::Ready(()) | MemberEvent::Answer(_) | MemberEvent::Replies(_) => None,
            MemberEvent::BadClient(violation) => {
                let violation = harmless(format!("{violation:.500}").as_bytes());
                Some(ServerTrouble::BadClient(format!("on {label}, it {violation}")))
            }
            MemberEvent::Log(text) => {
                self.add_output(&harmless(tail(&text, OUTPUT_BYTES_KEPT).as_bytes()));
                None
            }
            MemberEvent::Units(units) => {
                self.profile.kind = ServerKind::Units(units.into_iter().take(UNITS_MAX).collect());
                None
            }
            MemberEvent::Exited(exit) => self.classify_exit(label, &exit, allowed),
            MemberEvent::Broken(reason) => {
                let reason = harmless(reason.as_bytes());
                let message = format!("contact with {label} was lost: {reason:.2000}");
                Some(ServerTrouble::AgentLost(message))
            }
        }
    }

    /// Returns the trouble if the exit is a problem, and otherwise logs why it is not.
    ///
    /// The agent has already chosen the `cause`. It tells the server's *programs*, which ran throughout the test's
    /// first run, from its other processes. `Worker` means that a fatal signal, such as SIGSEGV, has ended one of those
    /// others, and `Crash` that the server has ended and no other cause applies.
    fn classify_exit(
        &mut self,
        label: &str,
        exit: &ServerExit,
        allowed: &AllowedHealth,
    ) -> Option<ServerTrouble> {
        // The agent reports a start command that succeeds and leaves nothing running as a crash with code 0. Unless the
        // member is known to have a server, that only means that it has none.
        let has_no_known_server =
            matches!(self.profile.kind, ServerKind::Unknown | ServerKind::Nothing);
        if exit.code == Some(0) && exit.cause == ExitCause::Crash && has_no_known_server {
            self.profile.kind = ServerKind::Nothing;
            return None;
        }

        let description = describe_exit(label, exit);
        // The user's `allow_health` patterns are written for the kernel's log line about a segfault, so the text that
        // they are matched against imitates that line.
        let is_allowed_segfault =
            || allowed.matches(&format!("{description}: {}[0]: segfault", exit.process));

        let explanation = match exit.cause {
            // A program that cannot be executed is a mistake in the test, so not even damaged files excuse it.
            ExitCause::Crash if exit.code.is_some_and(|code| CANNOT_RUN_CODES.contains(&code)) => {
                return Some(ServerTrouble::CannotRun(description));
            }
            _ if self.is_damaged => "its files are damaged",
            ExitCause::Allowed => "the test allows that",
            ExitCause::Worker if is_allowed_segfault() => "the test allows that",
            ExitCause::Fault => "a fault made its watchdog end it",
            // The next two exits are routine in some systems, so the report only mentions them: one of several workers
            // has ended with an error, or one of several programs without one.
            ExitCause::OneOfWorkers => {
                self.add_note(&format!("a worker of {description}"));
                self.log_harmless_exit(RunEvent::NotTested(format!(
                    "why a worker of {description}"
                )));
                return None;
            }
            ExitCause::Orderly if exit.code.is_some() => {
                self.log_harmless_exit(RunEvent::NotTested(format!("why {description}")));
                "that is no error"
            }
            // Without an exit code, an orderly exit cannot be told from a crash.
            ExitCause::Orderly => {
                self.add_note(&description);
                self.log_harmless_exit(RunEvent::UnexplainedExit(description));
                return None;
            }
            ExitCause::Crash | ExitCause::Worker => {
                self.add_note(&description);
                // Both results end the run. But restoring a snapshot can make a correct server exit, so only `Crashed`
                // is always a bug.
                if exit.code.is_some_and(is_crash_signal) {
                    return Some(ServerTrouble::Crashed(description));
                }
                return Some(ServerTrouble::Exited(description));
            }
        };
        self.log_harmless_exit(RunEvent::ExplainedExit);
        self.add_note(&format!("{description}; {explanation}"));
        None
    }

    fn log_harmless_exit(&mut self, event: RunEvent) {
        self.harmless_exit_count += 1;
        if self.harmless_exit_count <= EVENTS_LOGGED_MAX {
            self.history.log_event(event);
        }
    }

    pub(super) fn log_trouble(&mut self, label: &str, trouble: ServerTrouble) {
        self.trouble_count += 1;
        if self.trouble_count <= EVENTS_LOGGED_MAX {
            self.history.log_event(RunEvent::Trouble { member: label.to_owned(), trouble });
        }
    }

    /// Adds the end of the server's output to the history, if the server has had any trouble.
    pub(super) fn log_output_tail(&self, label: &str) {
        if self.trouble_count > 0 {
            let event = RunEvent::LastWords { member: label.to_owned(), text: self.output_tail() };
            self.history.log_event(event);
        }
    }

    /// Inserts a line such as `[fleetbox: killed]` into the server's output.
    pub(super) fn add_note(&mut self, note: &str) {
        let line_break = if self.is_at_line_start() { "" } else { "\n" };
        self.add_output(&format!("{line_break}[fleetbox: {note}]\n"));
    }

    fn is_at_line_start(&self) -> bool {
        self.output.is_empty() || self.output.ends_with('\n')
    }

    /// Appends text with a timestamp on each new line, and drops the oldest output beyond the size limit.
    fn add_output(&mut self, text: &str) {
        let timestamp = format!("{:7.1}s  ", self.history.elapsed().as_secs_f64());
        for line in text.split_inclusive('\n') {
            if self.is_at_line_start() {
                self.output.push_str(&timestamp);
            }
            self.output.push_str(line);
        }

        let excess_bytes = self.output.len() - tail(&self.output, OUTPUT_BYTES_KEPT).len();
        self.output.drain(..excess_bytes);
    }

    /// Returns the end of the output as a clause to append to a message about the server, or an empty string.
    pub(super) fn output_tail(&self) -> String {
        match tail(&self.output, OUTPUT_BYTES_IN_MESSAGE).trim_end() {
            "" => String::new(),
            text => format!("; its output ends with:\n{text}"),
        }
    }
}

fn describe_exit(label: &str, exit: &ServerExit) -> String {
    let ending = match exit.code {
        Some(code) if code > SIGNAL_CODE_BASE => {
            format!("died of signal {}", code - SIGNAL_CODE_BASE)
        }
        Some(code) => format!("exited with code {code}"),
        None => "has exited".to_owned(),
    };
    let mut description = format!("the server on {label} {ending}");
    if !exit.process.is_empty() {
        _ = write!(description, " (process `{:.200}`)", harmless(exit.process.as_bytes()));
    }
    description
}

/// Whether the exit code stands for a signal that is not a request to stop.
fn is_crash_signal(code: i32) -> bool {
    code > SIGNAL_CODE_BASE && !STOP_REQUEST_CODES.contains(&code)
}

/// Returns at most the last `bytes_max` bytes, without splitting a character.
fn tail(text: &str, bytes_max: usize) -> &str {
    &text[text.ceil_char_boundary(text.len().saturating_sub(bytes_max))..]
}
