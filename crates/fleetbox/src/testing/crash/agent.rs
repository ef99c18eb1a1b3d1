//! Owns the connection to the crash test's agent in a guest. `guest/agent.py` has a method for each request.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};

use super::DISK;
use super::files::FileChange;
use crate::api::vm::Vm;
use crate::base::erased::json;
use crate::base::error::{Error, ErrorKind, Result};
use crate::model::crash::FindingRecord;
use crate::model::disk::Disk;
use crate::ssh::{Child, ChildOutput, Command, PYTHON, Stdio};

pub(super) const MARK_FUNCTION: &str = include_str!("guest/mark.sh");
/// The agent writes the marks of a state here when it mounts that state.
pub(super) const MARKS_FILE: &str = "/run/fleetbox-crash/marks";
const INSTALL_DIR: &str = "/run/fleetbox-crash";
const FILES: [(&str, &str); 16] = [
    ("__init__.py", include_str!("guest/__init__.py")),
    ("agent.py", include_str!("guest/agent.py")),
    ("channel.py", include_str!("guest/channel.py")),
    ("disk.py", include_str!("guest/disk.py")),
    ("ext4.py", include_str!("guest/ext4.py")),
    ("fault_run.py", include_str!("guest/fault_run.py")),
    ("files.py", include_str!("guest/files.py")),
    ("leftovers.py", include_str!("guest/leftovers.py")),
    ("mark.sh", MARK_FUNCTION),
    ("marks.py", include_str!("guest/marks.py")),
    ("recorder.py", include_str!("guest/recorder.py")),
    ("spare.py", include_str!("guest/spare.py")),
    ("start_limits.py", include_str!("guest/start_limits.py")),
    ("system.py", include_str!("guest/system.py")),
    ("watch.py", include_str!("guest/watch.py")),
    ("writeback.py", include_str!("guest/writeback.py")),
];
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
    StartSpare { user: String },
    EndSpare,
    BeginWorkload { options: String, early_writeback: bool },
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
    Mount { marks: String },
    CleanUp,
    ListFiles { state: &'static str, offsets: Vec<u64>, limit_s: u64 },
    CompareFiles { also: Vec<String> },
}

/// Each request gets one `Done` or `Failed`, in order. The others arrive only while a workload runs.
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
}

pub(super) struct GuestAgent {
    child: Child,
    output: BufReader<ChildOutput>,
    /// Kept here so that [`GuestAgent::receive`] can be cancelled.
    unfinished_line: Vec<u8>,
}

impl GuestAgent {
    /// Starts the agent. Unless `is_installed`, its files are sent first.
    pub(super) async fn start(
        vm: &Vm,
        settings: &FindingRecord,
        is_installed: bool,
    ) -> Result<Self> {
        let mut command = vm.command("sh");
        command
            .args(["-c", PYTHON, include_str!("guest/start.py"), INSTALL_DIR])
            .arg(if is_installed { "installed" } else { "install" })
            .arg(Disk::blank(DISK, "1").guest_path())
            .args([settings.mount_point(), &settings.file_system, &settings.mount_options])
            .sudo();
        let started = async {
            let mut agent = Self::spawn(command).await?;
            if !is_installed {
                agent.send(&BTreeMap::from(FILES)).await?;
            }
            agent.answer::<()>().await?;
            Ok(agent)
        };
        within(AGENT_TIMEOUT, started).await.map_err(|e| {
            e.within("cannot start the crash test's agent in the guest")
                .hint("the guest needs sudo, and Python 3.6 or later with its standard library")
        })
    }

    /// Connects to the agent that [`AgentRequest::StartSpare`] has left in the snapshot. This works once in each fork.
    pub(super) async fn call_spare(fork: &Vm) -> Result<Self> {
        let mut command = fork.command("sh");
        command.args(["-c", include_str!("guest/call_spare.sh"), "sh", INSTALL_DIR]);
        let called = async {
            let mut agent = Self::spawn(command).await?;
            agent.answer::<()>().await?;
            Ok(agent)
        };
        within(AGENT_TIMEOUT, called).await
    }

    async fn spawn(mut command: Command) -> Result<Self> {
        command.stdin(Stdio::Piped).stderr(Stdio::Null).for_fleetbox();
        let mut child = command.spawn_drained().await?;
        let output = BufReader::new(child.stdout.take().ok_or_else(ended)?);
        Ok(Self { child, output, unfinished_line: Vec::new() })
    }

    /// Sends the request and waits for its answer. After a timeout the agent cannot be used again.
    pub(super) async fn ask<T: DeserializeOwned>(
        &mut self,
        request: AgentRequest,
        timeout: Duration,
    ) -> Result<T> {
        let asked = async {
            self.send(&request).await?;
            self.answer().await
        };
        within(timeout, asked).await
    }

    pub(super) async fn send(&mut self, request: &impl Serialize) -> Result<()> {
        let mut line = json::to_vec(request).map_err(std::io::Error::from)?;
        line.push(b'\n');
        let input = self.child.stdin.as_mut().ok_or_else(ended)?;
        input.write_all(&line).await.map_err(|e| ended().source(e))
    }

    pub(super) async fn receive(&mut self) -> Result<AgentMessage> {
        let room = LINE_BYTES_MAX - self.unfinished_line.len();
        let mut bounded = (&mut self.output).take(room as u64);
        bounded
            .read_until(b'\n', &mut self.unfinished_line)
            .await
            .map_err(|e| ended().source(e))?;
        let line = std::mem::take(&mut self.unfinished_line);
        if line.is_empty() {
            return Err(ended());
        }
        json::from_slice(&line).map_err(|e| invalid_answer().source(e))
    }

    async fn answer<T: DeserializeOwned>(&mut self) -> Result<T> {
        self.receive().await?.into_answer()
    }

    /// Lets the agent exit by itself. Dropping it would send a command to end it.
    pub(super) async fn close(mut self) {
        if let Err(e) = within(AGENT_TIMEOUT, self.child.wait()).await {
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
            Self::Marks { .. } | Self::HostMark | Self::Changes(_) => Err(invalid_answer()),
        }
    }
}

async fn within<T>(timeout: Duration, work: impl Future<Output = Result<T>>) -> Result<T> {
    tokio::time::timeout(timeout, work).await.unwrap_or_else(|_| {
        let waited = humantime::format_duration(timeout);
        Err(Error::new(ErrorKind::TimedOut, format!("the guest did not respond within {waited}")))
    })
}

fn ended() -> Error {
    Error::new(ErrorKind::ConnectionLost, "the crash test's agent in the guest has exited")
}

pub(super) fn invalid_answer() -> Error {
    Error::new(ErrorKind::CommandFailed, "the crash test's agent sent an invalid response")
}
