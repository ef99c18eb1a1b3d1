//! The background task behind each running command. It chooses the transport, and ends the command when the caller
//! drops its handle.
//!
//! There are three transports: the guest `agent`, a root process that needs no SSH; a *keeper* (`kept`), another
//! process that keeps an SSH connection open; and this process's own connection (`direct`). They share an interface.
//! Each takes the request and:
//!
//! - `control`, on which the caller sends [`Control`] messages. If it closes, the caller has dropped the command;
//! - `started`, which the transport fires when the guest has accepted the command;
//! - `lost`, which the transport sets if the output streams end early because the connection was lost.

use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot};

use super::agent::{self, AgentUse};
use super::request::CommandRequest;
use super::session::Session;
use super::{direct, kept, lockout, panic};
use crate::base::background;
use crate::base::erased::task;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::outcome::output::ExitStatus;

/// How long a channel may stay open after its command was killed.
pub(super) const CHANNEL_CLOSE_TIMEOUT: Duration = Duration::from_secs(3);

/// The exit status of a command, and the output that its sinks have collected.
#[derive(Debug)]
pub(super) struct CommandEnd {
    pub status: ExitStatus,
    pub stdout: Vec<u8>,
    pub stderr: Vec<u8>,
}

/// A message from the caller to a running command's task.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Control {
    Resize {
        columns: u32,
        rows: u32,
    },
    /// Ends the command with TERM, and with KILL after 2 s.
    End,
    Kill,
    /// Closes the command's streams first, and then ends it.
    HangUp,
}

/// A handle to the task. Dropping it ends a command that still runs.
#[derive(Debug)]
pub(super) struct RunningCommand {
    pub control: mpsc::UnboundedSender<Control>,
    ended: Option<oneshot::Receiver<Result<CommandEnd>>>,
    pub started: Option<oneshot::Receiver<()>>,
    lost: Arc<AtomicBool>,
}

impl RunningCommand {
    pub(super) fn start(session: &Session, request: CommandRequest) -> Self {
        let (control, control_receiver) = mpsc::unbounded_channel();
        let (ended_sender, ended) = oneshot::channel();
        let (started_sender, started) = oneshot::channel();
        let lost = Arc::new(AtomicBool::new(false));

        // The transcript lists a test's commands for its failure page. *Work* means a command or copy, not a wait.
        let transcript_entry = match session.transcript() {
            Some(transcript) if !request.skips_transcript => {
                Some(transcript.begin(session.vm(), &request.label).marked_as_work())
            }
            _ => None,
        };

        let task_lost = lost.clone();
        let session = session.clone();
        // The task must outlive the caller's future and runtime, because it still has to end a dropped command.
        task::spawn_on(background::runtime(), async move {
            let result =
                dispatch(&session, request, control_receiver, started_sender, &task_lost).await;
            if let Some(entry) = transcript_entry {
                entry.end(&result);
            }
            // The caller may have dropped the receiver.
            let _ = ended_sender.send(result);
        });
        Self { control, ended: Some(ended), started: Some(started), lost }
    }

    /// Waits until the guest has accepted the command. Returns the error if the command ended before that.
    pub(super) async fn started(&mut self) -> Result<()> {
        let Some(started) = self.started.take() else {
            return Ok(());
        };
        if started.await.is_err() {
            self.ended().await?;
            return Err(Error::new(ErrorKind::Connect, "the guest did not acknowledge a command"));
        }
        Ok(())
    }

    /// Waits for the command to end. You may drop the future and call this again. After it has returned a result, it
    /// returns an error.
    pub(super) async fn ended(&mut self) -> Result<CommandEnd> {
        let Some(ended) = &mut self.ended else {
            let text = "the command's result was already reported";
            return Err(Error::new(ErrorKind::ConnectionLost, text));
        };
        let result = ended.await;
        self.ended = None;
        result.map_err(|_| Error::new(ErrorKind::Internal, "the command's task is gone"))?
    }

    pub(super) fn send(&self, control: Control) {
        // An error means that the command has already ended.
        let _ = self.control.send(control);
    }

    /// This flag is set before the streams end, if they end because the connection was lost.
    pub(super) fn lost(&self) -> Arc<AtomicBool> {
        self.lost.clone()
    }
}

/// Why a transport ends a command that is still running.
pub(super) enum CommandStop {
    /// The caller has dropped the command, or sent [`Control::End`].
    Dropped,
    Killed,
    HungUp,
    /// The command broke a limit. The caller gets this error.
    Failed(Error),
}

/// Runs the command through the guest agent, a keeper, or this process's own SSH connection.
async fn dispatch(
    session: &Session,
    mut request: CommandRequest,
    mut control: mpsc::UnboundedReceiver<Control>,
    started: oneshot::Sender<()>,
    lost: &AtomicBool,
) -> Result<CommandEnd> {
    let label = request.label.clone();
    let mut deadline = pin!(timeout_error(session, &label, request.timeout));

    // The agent comes first, because a command that prefers it falls back to one of the SSH transports below.
    let dialling_agent = async {
        tokio::select! {
            // For most commands `dial_for` returns `None` at once. It is polled first, so that a control message that
            // is already queued stays there for the transport that runs the command.
            biased;
            dialled = agent::dial_for(session, &mut request.agent) => dialled,
            error = &mut deadline => Err(error),
            error = cancellation_error(&mut control) => Err(error),
        }
    };
    if let Some(dialled) = unless_panicked(session, &label, dialling_agent).await? {
        let command = agent::run(session, dialled, request, (control, started), deadline, lost);
        return unless_panicked(session, &label, Box::pin(command)).await;
    }

    // A keeper is used if there is one, since it saves a login. It dispatches the command again in its own process, so
    // it watches for panics and lockouts there. `kept::run` enforces the timeout itself.
    if let Some(keeper) = session.dial_keeper().await? {
        return kept::run(keeper, session, request, (control, started), lost).await;
    }

    // A guest that blocks SSH closes no connection, so the command would wait for minutes. If the guest has an agent,
    // `lockout::watch` asks it whether such a block is permanent.
    let watches_lockout = matches!(request.agent, Some(AgentUse::ToExplain));
    let mut command = pin!(unless_panicked(
        session,
        &label,
        direct::run(session, request, control, started, deadline, lost)
    ));
    tokio::select! {
        // The command is only borrowed here, so that its output streams stay open until `lost` is set.
        result = &mut command => result,
        error = lockout::watch(session, &label), if watches_lockout => {
            lost.store(true, Ordering::Release);
            Err(error)
        }
    }
}

/// Runs `work` while watching for a kernel panic. The watcher never returns: it cuts off the session, which makes
/// `work` fail, and that error is then replaced with one that shows the panic.
async fn unless_panicked<T>(
    session: &Session,
    label: &str,
    work: impl Future<Output = Result<T>>,
) -> Result<T> {
    let result = tokio::select! {
        result = work => result,
        never = panic::watch(session) => match never {},
    };
    result.map_err(|error| panic::explain(session, label, error))
}

/// Waits until the caller cancels a command that has not started yet. Terminal resizes are ignored.
pub(super) async fn cancellation_error(control: &mut mpsc::UnboundedReceiver<Control>) -> Error {
    while let Some(Control::Resize { .. }) = control.recv().await {}
    Error::new(ErrorKind::ConnectionLost, "the command did not start")
}

/// Waits until the command's timeout expires, or forever if it has none.
pub(super) async fn timeout_error(
    session: &Session,
    label: &str,
    timeout: Option<Duration>,
) -> Error {
    let Some(timeout) = timeout else { return std::future::pending().await };
    tokio::time::sleep(timeout).await;
    let text = format!("`{label}` did not finish within {timeout:?}");
    Error::new(ErrorKind::TimedOut, text).vm(session.vm())
}

/// Builds the error for a command whose outcome is unknown.
pub(super) fn connection_lost(session: &Session, label: &str, reason: &str) -> Error {
    Error::new(ErrorKind::ConnectionLost, format!("`{label}` lost its connection"))
        .vm(session.vm())
        .because(reason)
        .hint("the command may have run, so fleetbox does not retry it; if the VM did not restart, check its console")
}
