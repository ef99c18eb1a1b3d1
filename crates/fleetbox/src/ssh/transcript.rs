//! Records the commands and copies that a test runs in its guests, with their results, for the failure page (the HTML
//! report that a failed test leaves).
//!
//! An entry is added when an operation begins, and completed when it ends. Both the number of entries and the output in
//! each are bounded. Nothing here does I/O.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant, SystemTime};

use super::running::CommandEnd;
use crate::base::error::{Error, Result};
use crate::base::mutex::unpoisoned;
use crate::base::outcome::output::ExitStatus;

/// How many commands are kept. The oldest are dropped first.
const COMMANDS_MAX: usize = 2000;
/// How many bytes are kept from the end of each output stream.
const STREAM_BYTES_MAX: usize = 16 * 1024;

/// The commands that were run, and how each one ended. Clones share the list.
#[derive(Debug, Clone, Default)]
pub(crate) struct Transcript(Arc<Mutex<TranscriptState>>);

#[derive(Debug, Default)]
struct TranscriptState {
    /// Entries are numbered from the start of the test. This is the number of the oldest one that is still kept.
    first_number: u64,
    entries: VecDeque<TranscriptEntry>,
    /// The files that network traffic was captured to.
    captures: Vec<PathBuf>,
    echo: Option<TranscriptEcho>,
}

/// A function that prints entries as they happen. It takes the test's name and the entry.
type EchoFn = fn(&str, &TranscriptEntry);

#[derive(Debug)]
struct TranscriptEcho {
    test_name: String,
    print: EchoFn,
}

impl TranscriptState {
    /// Returns the entry with this number, unless it has been dropped to make room.
    fn entry_mut(&mut self, number: u64) -> Option<&mut TranscriptEntry> {
        let index = self.index_of(number)?;
        self.entries.get_mut(index)
    }

    fn index_of(&self, number: u64) -> Option<usize> {
        usize::try_from(number.checked_sub(self.first_number)?).ok()
    }

    fn echo(&self, number: u64) {
        if let Some(echo) = &self.echo
            && let Some(index) = self.index_of(number)
            && let Some(entry) = self.entries.get(index)
        {
            (echo.print)(&echo.test_name, entry);
        }
    }
}

/// One command, copy or other operation.
#[derive(Debug, Clone)]
pub(crate) struct TranscriptEntry {
    pub vm: String,
    pub label: String,
    pub began: SystemTime,
    pub took: Option<Duration>,
    pub end: End,
    /// Whether it is a command or copy, rather than something like a wait.
    is_work: bool,
    /// The tail of the collected output. Output that a caller streamed is not recorded.
    pub stdout: Vec<u8>,
    pub stderr: Vec<u8>,
}

#[derive(Debug, Clone)]
pub(crate) enum End {
    /// The operation is still running.
    None,
    /// An operation without an exit status, such as a wait, has succeeded.
    Done,
    Status(ExitStatus),
    Error(String),
}

/// A handle to the entry of an operation that is still running. It completes that entry.
#[derive(Debug)]
pub(crate) struct OpenTranscriptEntry {
    transcript: Transcript,
    number: u64,
    started: Instant,
}

impl Transcript {
    /// Calls `print` for every entry from now on, once when it begins and once when it ends.
    pub(crate) fn echo_to(&self, test_name: &str, print: EchoFn) {
        self.lock().echo = Some(TranscriptEcho { test_name: test_name.to_owned(), print });
    }

    /// Adds an entry for an operation that begins now.
    pub(super) fn begin(&self, vm: &str, label: &str) -> OpenTranscriptEntry {
        let mut state = self.lock();
        if state.entries.len() == COMMANDS_MAX {
            state.entries.pop_front();
            state.first_number += 1;
        }
        let number = state.first_number + state.entries.len() as u64;
        state.entries.push_back(TranscriptEntry {
            vm: vm.to_owned(),
            label: label.to_owned(),
            began: SystemTime::now(),
            took: None,
            end: End::None,
            is_work: false,
            stdout: Vec::new(),
            stderr: Vec::new(),
        });
        state.echo(number);
        OpenTranscriptEntry { transcript: self.clone(), number, started: Instant::now() }
    }

    /// All commands in the list, the oldest first.
    pub(crate) fn commands(&self) -> Vec<TranscriptEntry> {
        self.lock().entries.iter().cloned().collect()
    }

    /// Whether a command or copy is running in any of the VMs. The health check before a power cut is skipped then,
    /// because it would delay a cut that is meant to interrupt that work.
    pub(super) fn has_running_work(&self) -> bool {
        self.lock().entries.iter().any(|entry| entry.is_work && matches!(entry.end, End::None))
    }

    /// Notes that network traffic is captured to this file.
    pub(super) fn capture(&self, path: &Path) {
        self.lock().captures.push(path.to_owned());
    }

    /// The files that network traffic was captured to. They may be gone: a test that succeeded may have removed its
    /// own.
    pub(crate) fn captures(&self) -> Vec<PathBuf> {
        self.lock().captures.clone()
    }

    fn lock(&self) -> MutexGuard<'_, TranscriptState> {
        unpoisoned(&self.0)
    }
}

impl OpenTranscriptEntry {
    /// Marks the entry as a command or copy.
    pub(crate) fn marked_as_work(self) -> Self {
        if let Some(entry) = self.transcript.lock().entry_mut(self.number) {
            entry.is_work = true;
        }
        self
    }

    /// Completes the entry with a command's result.
    pub(super) fn end(self, result: &Result<CommandEnd>) {
        match result {
            Ok(ended) => self.exited(ended.status.clone(), &ended.stdout, &ended.stderr),
            Err(e) => self.finish(Some(Error::report(e))),
        }
    }

    pub(crate) fn exited(self, status: ExitStatus, stdout: &[u8], stderr: &[u8]) {
        self.complete(|entry| {
            entry.end = End::Status(status);
            entry.stdout = tail(stdout);
            entry.stderr = tail(stderr);
        });
    }

    /// Completes the entry of an operation that has no exit status.
    pub(crate) fn finish(self, error: Option<String>) {
        let end = match error {
            Some(message) => End::Error(message),
            None => End::Done,
        };
        self.complete(|entry| entry.end = end);
    }

    fn complete(self, set_result: impl FnOnce(&mut TranscriptEntry)) {
        let mut state = self.transcript.lock();
        // The entry may have been dropped from the list while the operation ran.
        let Some(entry) = state.entry_mut(self.number) else { return };
        entry.took = Some(self.started.elapsed());
        set_result(entry);
        state.echo(self.number);
    }
}

fn tail(bytes: &[u8]) -> Vec<u8> {
    bytes[bytes.len().saturating_sub(STREAM_BYTES_MAX)..].to_vec()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ended(stdout: Vec<u8>) -> Result<CommandEnd> {
        Ok(CommandEnd { status: ExitStatus::from_code(0), stdout, stderr: Vec::new() })
    }

    #[test]
    fn ends_of_output_are_kept_with_their_command() {
        let transcript = Transcript::default();
        let first = transcript.begin("a", "one");
        let second = transcript.begin("b", "two");
        second.end(&ended(vec![b'x'; STREAM_BYTES_MAX * 3]));
        first.end(&ended(b"short".to_vec()));
        let commands = transcript.commands();
        assert_eq!(commands[0].stdout, b"short");
        assert_eq!((commands[1].vm.as_str(), commands[1].stdout.len()), ("b", STREAM_BYTES_MAX));
        assert!(matches!(&commands[1].end, End::Status(status) if status.success()));
    }

    #[test]
    fn the_oldest_go_and_their_ends_hurt_nobody() {
        let transcript = Transcript::default();
        let first = transcript.begin("a", "first");
        for n in 0..COMMANDS_MAX {
            transcript.begin("a", &n.to_string()).end(&ended(Vec::new()));
        }
        first.end(&ended(b"late".to_vec()));
        let commands = transcript.commands();
        assert_eq!(commands.len(), COMMANDS_MAX);
        assert_eq!(commands[0].label, "0");
        assert!(commands.iter().all(|command| command.stdout.is_empty()));
    }
}
