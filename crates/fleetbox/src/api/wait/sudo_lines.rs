//! Owns recognizing the journal lines that sudo writes when fleetbox runs a command as root.
//!
//! sudo logs the whole command line, and that includes the script that reads the journal. If these lines counted, a wait
//! for "done" would be satisfied by its own script.

use std::collections::VecDeque;

/// Each command that fleetbox passes to sudo sets this variable.
const MARK: &str = "FLEETBOX_COMMAND=";
const PROCESSES_MAX: usize = 256;

/// Follows the output of `journalctl -o short`.
#[derive(Default)]
pub(super) struct SudoLines {
    /// The latest sudo processes that fleetbox started. Only the first entry of each contains the mark.
    pids: VecDeque<u32>,
    is_in_own_entry: bool,
}

impl SudoLines {
    /// Whether the journal's next line is such a line.
    pub(super) fn is_own(&mut self, line: &str) -> bool {
        // journalctl indents the later lines of an entry.
        if line.starts_with(' ') {
            return self.is_in_own_entry;
        }
        let pid = sudo_pid(line);
        if line.contains(MARK) {
            self.pids.extend(pid);
        }
        if self.pids.len() > PROCESSES_MAX {
            self.pids.pop_front();
        }
        self.is_in_own_entry = pid.is_some_and(|pid| self.pids.contains(&pid));
        self.is_in_own_entry
    }
}

fn sudo_pid(line: &str) -> Option<u32> {
    let (head, _message) = line.split_once(": ")?;
    let (_time_and_host, pid) = head.split_once(" sudo[")?;
    pid.strip_suffix(']')?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_entries_of_fleetboxs_own_sudo_are_left_out() {
        let mut lines = SudoLines::default();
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
        ] {
            assert_eq!(lines.is_own(line), is_own, "{line}");
        }
    }
}
