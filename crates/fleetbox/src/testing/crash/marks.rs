//! Owns [`Marks`], and the relay that carries a workload's marks from the guest into the recording.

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

/// A mark must not wait for a guest that the workload has paused or cut off.
const EVIDENCE_WAIT: Duration = Duration::from_secs(2);
/// Well above what an honest agent sends.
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
        self.vm.place_mark(DISK_NAME, text.into()).await?;
        // This only collects evidence for the explanation. The relay reports an agent that has failed.
        drop(tokio::time::timeout(EVIDENCE_WAIT, self.ask::<()>(AgentRequest::NoteMark)).await);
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
        // The agent sends the command's last marks before this answer.
        let tail: String = self.ask(AgentRequest::CloseOutput { number: paths.number }).await?;
        shell::require_success(&output.status, &(tail + &output.stderr_text()))
            .map_err(|e| self.vm.mine(e))
    }

    pub(super) async fn ask<T: DeserializeOwned>(&self, request: AgentRequest) -> Result<T> {
        let ended =
            || Error::new(ErrorKind::NotRunning, "the workload is no longer being recorded");
        let (answer, answered) = oneshot::channel();
        self.relay.send(RelayedRequest { request, answer }).map_err(|_| ended())?;
        answered.await.map_err(|_| ended())?.into_answer()
    }
}

/// Talks to the agent while the workload runs.
pub(super) struct MarkRelay {
    pub marks: Marks,
    pub changes: Vec<FileChange>,
    requests: mpsc::UnboundedReceiver<RelayedRequest>,
}

impl MarkRelay {
    pub(super) fn new(vm: &Vm, mount_point: &str) -> Self {
        let (relay, requests) = mpsc::unbounded_channel();
        let marks = Marks { vm: vm.clone(), mount_point: mount_point.to_owned(), relay };
        Self { marks, changes: Vec::new(), requests }
    }

    /// Runs until it is dropped, or fails.
    pub(super) async fn run(&mut self, agent: &mut CrashAgent) -> Result<!> {
        // The callers that wait for the agent's answers, oldest first. Nobody waits for that of an acknowledgement.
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
                        self.marks.vm.place_mark(DISK_NAME, text).await?;
                    }
                    if is_awaited {
                        agent.send(&AgentRequest::AcknowledgeMarks).await?;
                        waiting.push_back(None);
                    }
                }
                AgentMessage::HostMark => mark_count += 1,
                AgentMessage::Changes(changes) => {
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
                answer => match waiting.pop_front().flatten() {
                    Some(caller) => drop(caller.send(answer)),
                    None => answer.into_answer::<()>()?,
                },
            }
        }
    }
}
