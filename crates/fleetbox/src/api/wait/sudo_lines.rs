//! Recognizes the log lines that sudo writes for the commands of fleetbox and the test, so that waits can skip them.
//!
//! sudo logs the whole command line. If those lines counted, a wait for "done" in the journal would be met by any
//! command that contains that word, before the command has done anything.

use std::collections::VecDeque;

/// Each command that fleetbox passes to sudo sets this variable, so the text appears in the logged command line.
const COMMAND_MARKER: &str = "FLEETBOX_COMMAND=";
/// A pattern that contains one of these is taken to search for sudo's own log lines.
const SUDO_WORDS: [&str; 3] = ["sudo", "COMMAND=", "USER="];
/// How many sudo processes are remembered.
const PROCESSES_MAX: usize = 256;

/// Classifies the lines of `journalctl -o short`. It must see all lines in order, because one command can span several
/// entries, and one entry can span several lines.
pub(super) struct SudoLines {
    /// The login user, whose sudo commands are skipped even without the marker. A test can also reach sudo from within
    /// a shell command, or through testinfra and Ansible. `None` if the wait is about sudo's log itself.
    login: Option<String>,
    /// The latest sudo processes that fleetbox started. Only the first entry of each contains the marker.
    own_pids: VecDeque<u32>,
    /// Whether the current entry is skipped.
    is_in_own_entry: bool,
}

impl SudoLines {
    pub(super) fn new(login: &str, pattern: &str) -> Self {
        let is_about_sudo = SUDO_WORDS.iter().any(|word| pattern.contains(word));
        let login = if is_about_sudo { None } else { Some(login.to_owned()) };
        Self { login, own_pids: VecDeque::new(), is_in_own_entry: false }
    }

    /// Takes the next line, and returns whether sudo wrote it for a command of fleetbox or the test.
    pub(super) fn is_own(&mut self, line: &str) -> bool {
        // journalctl indents the continuation lines of an entry.
        if line.starts_with(' ') {
            return self.is_in_own_entry;
        }
        let Some(pid) = sudo_pid(line) else {
            self.is_in_own_entry = false;
            return false;
        };

        if line.contains(COMMAND_MARKER) {
            self.own_pids.push_back(pid);
        }
        if self.own_pids.len() > PROCESSES_MAX {
            self.own_pids.pop_front();
        }

        // The marker finds fleetbox's own sudo calls, which are always skipped. The user name also finds the calls that
        // the test wrote itself. `is_some` keeps a line without a user from matching a `login` of `None`.
        let is_from_login = self.login.is_some() && invoking_user(line) == self.login.as_deref();
        self.is_in_own_entry = is_from_login || self.own_pids.contains(&pid);
        self.is_in_own_entry
    }
}

/// Returns the user who called sudo. sudo begins each part of a logged command with `USER : `.
fn invoking_user(line: &str) -> Option<&str> {
    let (_head, message) = line.split_once("]: ")?;
    let (user, _command) = message.split_once(" : ")?;
    Some(user.trim_start())
}

/// Returns the process ID in a line of the form `TIME HOST sudo[PID]: MESSAGE`, and `None` for other programs' lines.
fn sudo_pid(line: &str) -> Option<u32> {
    let (head, _message) = line.split_once(": ")?;
    let (_time_and_host, pid) = head.split_once(" sudo[")?;
    pid.strip_suffix(']')?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const UNMARKED: &str = "May 01 10:00:00 web sudo[10]: fleetbox : COMMAND=/bin/echo done";

    #[test]
    fn only_the_entries_of_fleetboxs_own_sudo_are_left_out() {
        let mut lines = SudoLines::new("fleetbox", "done");
        for (line, is_own) in [
            (
                "May 01 10:00:00 web sudo[7]: fleetbox : COMMAND=/bin/sh -c 'export FLEETBOX_COMMAND=1",
                true,
            ),
            ("                             done", true),
            ("May 01 10:00:00 web app[8]: saw sudo[7]: done", false),
            ("                            done", false),
            ("May 01 10:00:00 web sudo[7]: fleetbox : (command continued) done", true),
            ("May 01 10:00:00 web sudo[9]: alice : COMMAND=/bin/id", false),
            (UNMARKED, true),
        ] {
            assert_eq!(lines.is_own(line), is_own, "{line}");
        }
        assert!(!SudoLines::new("fleetbox", "sudo.*done").is_own(UNMARKED));
    }
}
