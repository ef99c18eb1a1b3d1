//! Adds a workload's marks to the recording of its disk. A mark is a line that says which change the program has just
//! acknowledged.
//!
//! Only the host can write to the recording. Rust code does so directly, through [`Marks::add`]. Marks made in the
//! guest are collected by the crash agent, fleetbox's helper in the guest, and added to the recording by the
//! [`MarkRelay`]. The agent may send them at any time, so the relay reads its connection for the whole run, and
//! [`Marks`] sends its own requests to the agent through the relay.

use std::collections::VecDeque;
use std::time::Duration;

use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::sync::{mpsc, oneshot};

use super::agent::{AgentMessage, AgentRequest, CrashAgent, invalid_answer};
use super::files::FileChange;
use super::{DISK_NAME, shell};
use crate::api::vm::Vm;
use crate::base::error::{Error, ErrorKind, Result};

/// How long [`Marks::add`] waits for the agent. This is short, because the workload may have paused or disconnected the
/// guest.
const EVIDENCE_WAIT: Duration = Duration::from_secs(2);
/// Bounds the memory for the file changes that a guest reports. A correct agent sends far less.
const CHANGES_BYTES_MAX: usize = 8 << 20;

/// Records which changes a program has acknowledged during a crash test's workload.
///
/// The check receives the marks recorded before the crash, so it knows which changes must have survived. A mark is
/// placed after all disk activity so far: it may be recorded late, but never early.
///
/// ```no_run
/// # async fn example(vm: &fleetbox::Vm, marks: &fleetbox::Marks) -> fleetbox::Result<()> {
/// vm.ssh("echo hello > /data/file && sync /data/file /data").await?;
/// marks.add("saved").await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct Marks {
    vm: Vm,
    mount_point: String,
    relay: mpsc::UnboundedSender<RelayedRequest>,
}

/// A request that the relay sends to the agent on behalf of a [`Marks`].
#[derive(Debug)]
struct RelayedRequest {
    request: AgentRequest,
    answer: oneshot::Sender<AgentMessage>,
}

/// Where a workload command writes its output in the guest.
#[derive(Deserialize)]
struct OutputPaths {
    number: usize,
    stdout: String,
    stderr: String,
}

impl Marks {
    /// Adds a mark, which must be a single line of at most 479 bytes. Call this after the program acknowledges a
    /// change.
    ///
    /// # Errors
    /// Returns [`ErrorKind::InvalidSpec`] if the text is not a valid mark, or [`ErrorKind::NotRunning`] if the VM is
    /// not running.
    pub async fn add(&self, text: impl Into<String>) -> Result<()> {
        self.vm.add_recording_mark(DISK_NAME, text.into()).await?;

        // The mark is recorded now. The agent only needs to know about it to report which files have changed so far,
        // which helps to explain a finding. So errors are ignored here; the relay reports an agent that has failed.
        let notification = self.ask::<()>(AgentRequest::NoteMark);
        drop(tokio::time::timeout(EVIDENCE_WAIT, notification).await);
        Ok(())
    }

    /// Runs a command with `sh -e` in the disk's mount point.
    ///
    /// The command can add marks in two ways. Running `mark TEXT` adds a mark and waits until it is recorded. Printing
    /// the line `mark TEXT` adds one without waiting. Standard output is a terminal, so programs flush each line
    /// immediately.
    ///
    /// # Errors
    /// Returns [`ErrorKind::CommandFailed`] if the command fails. An invalid mark fails the whole crash test.
    pub async fn shell(&self, line: &str) -> Result<()> {
        let paths: OutputPaths = self.ask(AgentRequest::OpenOutput).await?;
        let mut command = shell::workload(&self.vm, &self.mount_point, line);
        let output = command.args([paths.stdout, paths.stderr]).output().await?;

        // The agent sends the command's last marks before this answer, so they are all recorded when it arrives.
        let tail: String = self.ask(AgentRequest::CloseOutput { number: paths.number }).await?;
        let text = tail + &output.stderr_text();
        shell::require_success(&output.status, &text).map_err(|e| self.vm.label_error(e))
    }

    /// Sends a request to the agent through the relay, and waits for the answer.
    pub(super) async fn ask<T: DeserializeOwned>(&self, request: AgentRequest) -> Result<T> {
        let relay_ended =
            || Error::new(ErrorKind::NotRunning, "the workload is no longer being recorded");
        let (sender, receiver) = oneshot::channel();
        self.relay.send(RelayedRequest { request, answer: sender }).map_err(|_| relay_ended())?;
        let message = receiver.await.map_err(|_| relay_ended())?;
        message.into_answer()
    }
}

/// The only user of the agent's connection while a workload runs.
pub(super) struct MarkRelay {
    /// The handle to give to the workload.
    pub marks: Marks,
    /// The file changes that the agent has reported so far.
    pub changes: Vec<FileChange>,
    requests: mpsc::UnboundedReceiver<RelayedRequest>,
}

impl MarkRelay {
    pub(super) fn new(vm: &Vm, mount_point: &str) -> Self {
        let (relay, requests) = mpsc::unbounded_channel();
        let marks = Marks { vm: vm.clone(), mount_point: mount_point.to_owned(), relay };
        Self { marks, changes: Vec::new(), requests }
    }

    /// Records the guest's marks, collects its file changes and forwards requests, until it is dropped or fails.
    pub(super) async fn run(&mut self, agent: &mut CrashAgent) -> Result<!> {
        // The agent answers in order, so this queue has an entry for each unanswered request, oldest first. The entry
        // is `None` for the relay's own acknowledgements, whose answer no caller needs.
        let mut waiting = VecDeque::new();
        let mut mark_count = 0;
        let mut marks_before_changes = 0;
        let mut changes_bytes = 0;

        loop {
            let message = tokio::select! {
                message = agent.receive() => message?,
                Some(relayed) = self.requests.recv() => {
                    agent.send(&relayed.request).await?;
                    waiting.push_back(Some(relayed.answer));
                    continue;
                }
            };
            match message {
                AgentMessage::Marks { texts, is_awaited } => {
                    mark_count += texts.len();
                    for text in texts {
                        self.marks.vm.add_recording_mark(DISK_NAME, text).await?;
                    }
                    // A `mark` command blocks the workload until its mark is in the recording. A mark that the workload
                    // has only printed is not awaited.
                    if is_awaited {
                        agent.send(&AgentRequest::AcknowledgeMarks).await?;
                        waiting.push_back(None);
                    }
                }
                // `Marks::add` has already recorded this mark. The agent echoes it to show where it belongs among the
                // file changes.
                AgentMessage::HostMark => mark_count += 1,
                AgentMessage::Changes(changes) => {
                    // The agent sends the marks first, and then the changes that came before them. So these changes
                    // belong after the marks that had been counted when the previous batch arrived.
                    for change in changes {
                        changes_bytes += size_of::<FileChange>() + change.path.len();
                        self.changes
                            .push(FileChange { marks_before: marks_before_changes, ..change });
                    }
                    marks_before_changes = mark_count;
                    if changes_bytes > CHANGES_BYTES_MAX {
                        return Err(invalid_answer());
                    }
                }
                // Anything else answers the oldest request. A caller that has stopped waiting no longer needs it.
                answer => match waiting.pop_front().flatten() {
                    Some(caller) => drop(caller.send(answer)),
                    None => answer.into_answer::<()>()?,
                },
            }
        }
    }
}
