//! Owns the list of commands that were run in guests, for callers that want a record of them. It must not run anything,
//! nor keep more than its limits allow.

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
/// How many bytes are kept of the end of each stream of a command.
const STREAM_BYTES_MAX: usize = 16 * 1024;

/// The commands that were run, and how each one ended. Clones share the list.
#[derive(Debug, Clone, Default)]
pub(crate) struct Transcript(Arc<Mutex<TranscriptState>>);

#[derive(Debug, Default)]
struct TranscriptState {
    /// The number of the first command in `kept`.
    first: u64,
    kept: VecDeque<TranscriptEntry>,
    captures: Vec<PathBuf>,
    echo: Option<(String, EchoFn)>,
}

/// Gets a word of its own and each entry, when the entry begins and when it ends.
type EchoFn = fn(&str, &TranscriptEntry);

impl TranscriptState {
    fn echo(&self, index: usize) {
        if let Some(((word, echo), entry)) = self.echo.as_ref().zip(self.kept.get(index)) {
            echo(word, entry);
        }
    }
}

/// One command or copy.
#[derive(Debug, Clone)]
pub(crate) struct TranscriptEntry {
    pub vm: String,
    pub label: String,
    pub began: SystemTime,
    pub took: Option<Duration>,
    pub end: End,
    /// Whether it is a command or copy, rather than something like a wait.
    is_work: bool,
    /// The ends of the output that was collected. Output that a caller streamed is not recorded.
    pub stdout: Vec<u8>,
    pub stderr: Vec<u8>,
}

#[derive(Debug, Clone)]
pub(crate) enum End {
    /// The command still runs.
    None,
    Done,
    Status(ExitStatus),
    Error(String),
}

/// The entry of a command that still runs.
#[derive(Debug)]
pub(crate) struct TranscriptPlace {
    transcript: Transcript,
    number: u64,
    since: Instant,
}

impl Transcript {
    pub(crate) fn echo_to(&self, word: &str, echo: EchoFn) {
        self.lock().echo = Some((word.to_owned(), echo));
    }

    pub(super) fn begin(&self, vm: &str, label: &str) -> TranscriptPlace {
        let mut commands = self.lock();
        if commands.kept.len() == COMMANDS_MAX {
            commands.kept.pop_front();
            commands.first += 1;
        }
        let number = commands.first + commands.kept.len() as u64;
        commands.kept.push_back(TranscriptEntry {
            vm: vm.to_owned(),
            label: label.to_owned(),
            began: SystemTime::now(),
            took: None,
            end: End::None,
            is_work: false,
            stdout: Vec::new(),
            stderr: Vec::new(),
        });
        commands.echo(commands.kept.len() - 1);
        TranscriptPlace { transcript: self.clone(), number, since: Instant::now() }
    }

    /// All commands in the list, the oldest first.
    pub(crate) fn commands(&self) -> Vec<TranscriptEntry> {
        self.lock().kept.iter().cloned().collect()
    }

    /// Whether a command or copy is running in any of the VMs.
    pub(super) fn has_running_work(&self) -> bool {
        self.lock().kept.iter().any(|entry| entry.is_work && matches!(entry.end, End::None))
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

impl TranscriptPlace {
    /// Marks the entry as a command or copy.
    pub(crate) fn of_work(self) -> Self {
        let mut commands = self.transcript.lock();
        let index = self.number.checked_sub(commands.first).and_then(|index| index.try_into().ok());
        if let Some(entry) = index.and_then(|index| commands.kept.get_mut(index)) {
            entry.is_work = true;
        }
        drop(commands);
        self
    }

    pub(super) fn end(self, result: &Result<CommandEnd>) {
        match result {
            Ok(ended) => self.exited(ended.status.clone(), &ended.stdout, &ended.stderr),
            Err(e) => self.finish(Some(Error::report(e))),
        }
    }

    pub(crate) fn exited(self, status: ExitStatus, stdout: &[u8], stderr: &[u8]) {
        self.write(|entry| {
            entry.end = End::Status(status);
            entry.stdout = tail(stdout);
            entry.stderr = tail(stderr);
        });
    }

    /// Ends the entry of something that is not a command.
    pub(crate) fn finish(self, error: Option<String>) {
        self.write(|spoken| spoken.end = error.map_or(End::Done, End::Error));
    }

    fn write(self, write: impl FnOnce(&mut TranscriptEntry)) {
        let mut commands = self.transcript.lock();
        // An entry that was dropped from the list meanwhile is not updated.
        let Some(index) = self.number.checked_sub(commands.first) else { return };
        let index = usize::try_from(index).unwrap_or(usize::MAX);
        if let Some(spoken) = commands.kept.get_mut(index) {
            spoken.took = Some(self.since.elapsed());
            write(spoken);
        }
        commands.echo(index);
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
        let (first, second) = (transcript.begin("a", "one"), transcript.begin("b", "two"));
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
