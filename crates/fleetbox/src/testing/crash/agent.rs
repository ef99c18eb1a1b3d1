//! Owns the connection to the crash test's agent in a guest. `guest/crash/agent.py` has a method for each request.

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
/// For requests whose work does not depend on the user's program.
pub(super) const AGENT_TIMEOUT: Duration = Duration::from_mins(3);

#[derive(Debug, Serialize)]
#[serde(tag = "request", rename_all = "snake_case")]
pub(super) enum AgentRequest {
    Release,
    ClaimMountPoint,
    Format { user: String, adopt: bool, will_fill: bool },
    OtherMounts,
    VolatileState,
    ListenForForks,
    BeginWorkload { options: String, model: &'static str, tracks_files: bool },
    OpenOutput,
    CloseOutput { number: usize },
    AcknowledgeMarks,
    NoteMark,
    EndWorkload { allowed_outside: Vec<String> },
    BeginFaultRun { free_bytes: Option<u64>, measures_space: bool },
    CloseMarks,
    EndFaultRun { marks: String },
    WriteMarks { marks: String },
    TakeBaseline { back_up: Vec<String> },
    BeginRestart { restarts_journal: bool },
    EndRestart,
    Mount { marks: String },
    CleanUp,
    ListFiles { state: &'static str, offsets: Vec<u64>, limit_s: u64 },
    CompareFiles { also: Vec<String> },
}

/// Each request gets one `Done` or `Failed`, in order. The others arrive only while a workload or a check runs.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum AgentMessage {
    Done(Value),
    Failed(String),
    /// The agent has a bug, and has ended.
    Broken(String),
    Marks {
        texts: Vec<String>,
        is_awaited: bool,
    },
    /// Stands for a mark that the host has placed itself.
    HostMark,
    /// What the workload changed between the previous marks and the ones that were just sent.
    Changes(Vec<FileChange>),
    /// The check has begun to read the system's logs.
    LogRead,
}

pub(super) struct CrashAgent {
    channel: ProgramChannel,
    has_seen_log_read: bool,
}

impl CrashAgent {
    pub(super) async fn start(vm: &Vm, settings: &CheckSettings) -> Result<Self> {
        let mut command = vm.python(&guest::crash::AGENT);
        command.prefer_agent().arg(Disk::blank(DISK_NAME, "1").guest_path());
        command.args([settings.mount_point(), &settings.file_system, &settings.mount_options]);
        answer_within(AGENT_TIMEOUT, Self::spawn(command)).await.map_err(|e| {
            e.within("cannot start the crash test's agent in the guest")
                .hint("the guest needs sudo, and Python 3.6 or later with its standard library")
        })
    }

    /// Connects to the agent that was running in the snapshot, after [`AgentRequest::ListenForForks`].
    pub(super) async fn reconnect(fork: &Vm) -> Result<Self> {
        let command = Command::handover(fork.session(), RUN_DIR);
        answer_within(AGENT_TIMEOUT, Self::spawn(command)).await
    }

    async fn spawn(mut command: Command) -> Result<Self> {
        let channel = ProgramChannel::open(&mut command, AGENT_NAME, LINE_BYTES_MAX).await?;
        let mut agent = Self { channel, has_seen_log_read: false };
        // The agent says when it is ready.
        agent.receive_answer::<()>().await.map(|()| agent)
    }

    /// Sends the request and waits for its answer. After a timeout the agent cannot be used again.
    pub(super) async fn ask<T: DeserializeOwned>(
        &mut self,
        request: AgentRequest,
        timeout: Duration,
    ) -> Result<T> {
        let asked = async {
            self.send(&request).await?;
            self.receive_answer().await
        };
        answer_within(timeout, asked).await
    }

    pub(super) async fn send(&mut self, request: &AgentRequest) -> Result<()> {
        self.channel.requests.send(&serde_json::json!(request).to_string()).await
    }

    /// Can be cancelled.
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

    /// Completes once a check has read the system's logs. Can be cancelled. No request may be waiting for its answer.
    pub(super) async fn wait_for_log_read(&mut self) {
        while !self.has_seen_log_read {
            match self.channel.messages.receive().await {
                Ok(AgentMessage::LogRead) => self.has_seen_log_read = true,
                // The next request fails too, and reports it.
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
    pub(super) fn into_answer<T: DeserializeOwned>(self) -> Result<T> {
        match self {
            Self::Done(value) => json::from_value(&value).map_err(|e| invalid_answer().source(e)),
            Self::Failed(why) => Err(Error::new(ErrorKind::CommandFailed, format!("{why:.2000}"))),
            Self::Broken(why) => {
                Err(Error::new(ErrorKind::Internal, "the crash test's agent failed")
                    .because(&format!("{why:.2000}")))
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
