//! The client of the crash agent, a Python program that does a crash test's work inside the guest.
//!
//! Both sides exchange lines of JSON. Each [`AgentRequest`] names a method in `guest/crash/agent.py`, and gets exactly
//! one answer. While a workload or a check runs, the agent also sends messages of its own, such as marks.
//!
//! A *mark* is a line with which the workload records that the program has acknowledged a change. A *crash state* is
//! one of the disk contents that a power cut could leave. The user's *check* examines each state in a *fork*, a copy of
//! the VM restored from a snapshot.
//!
//! A new fork costs a restore and a login, which take several times as long as a check. So one fork checks many states,
//! and between them the agent proves that the disk is released and undoes the check's changes.

use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::DISK_NAME;
use super::files::FileChange;
use super::settings::CheckSettings;
use crate::api::vm::Vm;
use crate::base::erased::json;
use crate::base::error::{Error, ErrorKind, Result};
use crate::guest;
use crate::model::disk::Disk;
use crate::ssh::Command;
use crate::ssh::channel::{ProgramChannel, answer_within, invalid_message};

/// The agent writes the marks of a state here when it mounts that state.
pub(super) const MARKS_FILE: &str = "/run/fleetbox-crash/marks";
const AGENT_NAME: &str = "the crash test's agent";
const RUN_DIR: &str = "/run/fleetbox-crash";
const LINE_BYTES_MAX: usize = 8 << 20;
/// The timeout for requests whose duration does not depend on the user's program.
pub(super) const AGENT_TIMEOUT: Duration = Duration::from_mins(3);

#[derive(Debug, Serialize)]
#[serde(tag = "request", rename_all = "snake_case")]
pub(super) enum AgentRequest {
    /// Unmounts the disk everywhere, and verifies that the kernel no longer uses or caches it.
    Release,
    /// Fails if a process or a mount is using the directory that is to become the mount point.
    ClaimMountPoint,
    /// Creates and mounts the file system. With `adopt`, the files at the mount point are copied to it. `will_fill`
    /// announces a test with a full disk, for which ext4 must reserve no blocks for root.
    Format { user: String, adopt: bool, will_fill: bool },
    /// Lists where the disk is mounted, apart from the mount point.
    OtherMounts,
    /// Reports what has been created since the agent's start that a real boot would remove.
    VolatileState,
    /// Prepares for the snapshot, so that each fork can reconnect to its copy of the agent.
    ListenForForks,

    /// Mounts the disk with these options, sets up the model (the policy for when the kernel writes data back), and
    /// starts to collect marks.
    BeginWorkload { options: String, model: &'static str, tracks_files: bool },
    /// Creates the output streams for a workload command, which the agent scans for printed marks.
    OpenOutput,
    /// Sends the marks that remain in these streams, and returns the last lines of the output.
    CloseOutput { number: usize },
    /// Lets the oldest waiting `mark` commands return, now that their marks are in the recording.
    AcknowledgeMarks,
    /// Reports a mark that the host has added, so that the agent sends the file changes that came before it.
    NoteMark,
    /// Syncs the disk, and returns a summary of the run.
    EndWorkload { allowed_outside: Vec<String> },

    /// Mounts the disk for a run with an I/O error. With `free_bytes`, the agent fills the rest of the disk first.
    BeginFaultRun { free_bytes: Option<u64>, measures_space: bool },
    /// Sends the last marks, and ignores any later ones.
    CloseMarks,
    /// Kills the workload's processes and writes [`MARKS_FILE`]. The disk stays mounted, with its page cache.
    EndFaultRun { marks: String },
    /// Writes [`MARKS_FILE`].
    WriteMarks { marks: String },

    /// Remembers the state of a new fork for `CleanUp`, including the content of these files.
    TakeBaseline { back_up: Vec<String> },
    /// Imitates a restart by giving the guest a new boot ID.
    BeginRestart { restarts_journal: bool },
    /// Restores the kernel's boot ID.
    EndRestart,
    /// Writes [`MARKS_FILE`], and mounts the disk for a check.
    Mount { marks: String },
    /// Releases the disk and undoes what a check has left behind, or reports why that is not possible.
    CleanUp,

    /// Lists the files on the disk, and keeps the list under the name `state`. Returns the files that own the blocks
    /// at these offsets.
    ListFiles { state: &'static str, offsets: Vec<u64>, limit_s: u64 },
    /// Compares those lists. Returns the files that differ, and the files in `also`.
    CompareFiles { also: Vec<String> },
}

/// A line from the agent. Each request gets one `Done` or `Failed`, in order. Marks, changes and log reads only arrive
/// while a workload or a check runs.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum AgentMessage {
    Done(Value),
    Failed(String),
    /// The agent has hit a bug, and has exited.
    Broken(String),
    /// New marks. With `is_awaited`, they come from `mark` commands that wait for [`AgentRequest::AcknowledgeMarks`].
    Marks {
        texts: Vec<String>,
        is_awaited: bool,
    },
    /// The echo of [`AgentRequest::NoteMark`]. It shows where that mark belongs among the `Changes`.
    HostMark,
    /// What the workload changed between the previous marks and the ones that were just sent.
    Changes(Vec<FileChange>),
    /// The check has begun to read the system's logs. In a reused fork, those logs contain lines from earlier checks,
    /// so the result of this check does not count there.
    LogRead,
}

/// A connection to the crash agent of one VM.
pub(super) struct CrashAgent {
    channel: ProgramChannel,
    has_seen_log_read: bool,
}

impl CrashAgent {
    /// Starts a new agent in the guest.
    pub(super) async fn start(vm: &Vm, settings: &CheckSettings) -> Result<Self> {
        let mut command = vm.python(&guest::crash::AGENT);
        // The disk's path in the guest only depends on its name, so any size will do.
        command.prefer_agent().arg(Disk::blank(DISK_NAME, "1").guest_path());
        command.args([settings.mount_point(), &settings.file_system, &settings.mount_options]);
        answer_within(AGENT_TIMEOUT, Self::spawn(command)).await.map_err(|e| {
            e.within("cannot start the crash test's agent in the guest")
                .hint("the guest needs sudo, and Python 3.6 or later with its standard library")
        })
    }

    /// Connects to the agent that a fork has inherited from its snapshot. See [`AgentRequest::ListenForForks`].
    pub(super) async fn reconnect(fork: &Vm) -> Result<Self> {
        let command = Command::handover(fork.session(), RUN_DIR);
        answer_within(AGENT_TIMEOUT, Self::spawn(command)).await
    }

    async fn spawn(mut command: Command) -> Result<Self> {
        let channel = ProgramChannel::open(&mut command, AGENT_NAME, LINE_BYTES_MAX).await?;
        let mut agent = Self { channel, has_seen_log_read: false };
        // The agent sends an empty answer once it is ready.
        agent.receive_answer::<()>().await?;
        Ok(agent)
    }

    /// Sends the request and waits for its answer. After a timeout the agent cannot be used again, because the late
    /// answer would be taken for the next request's.
    pub(super) async fn ask<T: DeserializeOwned>(
        &mut self,
        request: AgentRequest,
        timeout: Duration,
    ) -> Result<T> {
        let exchange = async {
            self.send(&request).await?;
            self.receive_answer().await
        };
        answer_within(timeout, exchange).await
    }

    pub(super) async fn send(&mut self, request: &AgentRequest) -> Result<()> {
        self.channel.requests.send(&serde_json::json!(request).to_string()).await
    }

    /// Returns the next message, except that a log read only sets a flag. This is cancel safe.
    pub(super) async fn receive(&mut self) -> Result<AgentMessage> {
        loop {
            match self.channel.messages.receive().await? {
                AgentMessage::LogRead => self.has_seen_log_read = true,
                message => return Ok(message),
            }
        }
    }

    pub(super) fn has_seen_log_read(&self) -> bool {
        self.has_seen_log_read
    }

    /// Completes once a check has read the system's logs. This is cancel safe. It discards other messages, so no
    /// request may be waiting for its answer.
    pub(super) async fn wait_for_log_read(&mut self) {
        while !self.has_seen_log_read {
            match self.channel.messages.receive().await {
                Ok(AgentMessage::LogRead) => self.has_seen_log_read = true,
                // Anything else means that the agent is broken. The next request then fails too, and reports it.
                _ => std::future::pending().await,
            }
        }
    }

    async fn receive_answer<T: DeserializeOwned>(&mut self) -> Result<T> {
        self.receive().await?.into_answer()
    }

    pub(super) async fn close(self) {
        if let Err(e) = answer_within(AGENT_TIMEOUT, self.channel.close()).await {
            log::debug!("{}", e.report());
        }
    }
}

impl AgentMessage {
    /// Parses the answer to a request. Any other kind of message is an error.
    pub(super) fn into_answer<T: DeserializeOwned>(self) -> Result<T> {
        match self {
            Self::Done(value) => json::from_value(&value).map_err(|e| invalid_answer().source(e)),
            Self::Failed(reason) => {
                Err(Error::new(ErrorKind::CommandFailed, format!("{reason:.2000}")))
            }
            Self::Broken(reason) => {
                Err(Error::new(ErrorKind::Internal, "the crash test's agent failed")
                    .because(&format!("{reason:.2000}")))
            }
            Self::Marks { .. } | Self::HostMark | Self::Changes(_) | Self::LogRead => {
                Err(invalid_answer())
            }
        }
    }
}

pub(super) fn invalid_answer() -> Error {
    invalid_message(AGENT_NAME)
}
