//! Owns recognizing the journal lines that sudo writes when fleetbox runs a command as root.
//!
//! sudo logs the whole command line, and that includes the script that reads the journal. If these lines counted, a wait
//! for "done" would be satisfied by its own script.

use std::collections::VecDeque;

/// Each command that fleetbox passes to sudo sets this variable.
const COMMAND_MARKER: &str = "FLEETBOX_COMMAND=";
const SUDO_WORDS: [&str; 3] = ["sudo", "COMMAND=", "USER="];
const PROCESSES_MAX: usize = 256;

/// Follows the output of `journalctl -o short`.
pub(super) struct SudoLines {
    /// The login user. The test's commands also reach sudo without the mark: as part of a shell command, or through
    /// testinfra and Ansible. `None` if the wait is about sudo's log itself.
    login: Option<String>,
    /// The latest sudo processes that fleetbox started. Only the first entry of each contains the mark.
    own_pids: VecDeque<u32>,
    is_in_own_entry: bool,
}

impl SudoLines {
    pub(super) fn new(login: &str, pattern: &str) -> Self {
        let is_about_sudo = SUDO_WORDS.iter().any(|word| pattern.contains(word));
        let login = (!is_about_sudo).then(|| login.to_owned());
        Self { login, own_pids: VecDeque::new(), is_in_own_entry: false }
    }

    /// Whether the journal's next line is such a line.
    pub(super) fn is_own(&mut self, line: &str) -> bool {
        // journalctl indents the later lines of an entry.
        if line.starts_with(' ') {
            return self.is_in_own_entry;
        }
        let pid = sudo_pid(line);
        if line.contains(COMMAND_MARKER) {
            self.own_pids.extend(pid);
        }
        if self.own_pids.len() > PROCESSES_MAX {
            self.own_pids.pop_front();
        }
        let repeats_command = self.login.is_some() && invoking_user(line) == self.login.as_deref();
        self.is_in_own_entry =
            pid.is_some_and(|pid| repeats_command || self.own_pids.contains(&pid));
        self.is_in_own_entry
    }
}

/// sudo begins each part of a logged command with "USER : ".
fn invoking_user(line: &str) -> Option<&str> {
    let (_head, message) = line.split_once("]: ")?;
    Some(message.split_once(" : ")?.0.trim_start())
}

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
