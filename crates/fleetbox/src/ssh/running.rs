//! The task behind each running command. It chooses the way into the guest, and ends the command when its caller drops it.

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

/// How a command ended.
#[derive(Debug)]
pub(super) struct CommandEnd {
    pub status: ExitStatus,
    pub stdout: Vec<u8>,
    pub stderr: Vec<u8>,
}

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
        let (control, commands) = mpsc::unbounded_channel();
        let (ended_sender, ended) = oneshot::channel();
        let (started_sender, started) = oneshot::channel();
        let lost = Arc::new(AtomicBool::new(false));
        let (flag, session) = (lost.clone(), session.clone());
        let written = session.transcript().filter(|_| !request.skips_transcript);
        let place =
            written.map(|transcript| transcript.begin(session.vm(), &request.label).of_work());
        task::spawn_on(background::runtime(), async move {
            let result = dispatch(&session, request, commands, started_sender, &flag).await;
            if let Some(place) = place {
                place.end(&result);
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
        let gone = |_| Err(Error::new(ErrorKind::Internal, "the command's task is gone"));
        result.unwrap_or_else(gone)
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

/// Why fleetbox ends a command.
pub(super) enum CommandStop {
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
    let mut too_late = pin!(timeout_error(session, &label, request.timeout));
    let dialled = async {
        tokio::select! {
            // Most commands need no agent, and must then find a request to end them still in the queue.
            biased;
            dialled = agent::dial_for(session, &mut request.agent) => dialled,
            error = &mut too_late => Err(error),
            error = cancellation_error(&mut control) => Err(error),
        }
    };
    if let Some(dialled) = unless_panicked(session, &label, dialled).await? {
        let ended = agent::run(session, dialled, request, (control, started), too_late, lost);
        return unless_panicked(session, &label, Box::pin(ended)).await;
    }
    if let Some(keeper) = session.dial_keeper().await? {
        return kept::run(keeper, session, request, (control, started), lost).await;
    }
    let watches_lockout = matches!(request.agent, Some(AgentUse::ToExplain));
    let mut ended = pin!(unless_panicked(
        session,
        &label,
        direct::run(session, request, control, started, too_late, lost)
    ));
    tokio::select! {
        ended = &mut ended => ended,
        error = lockout::watch(session, &label), if watches_lockout => {
            lost.store(true, Ordering::Release);
            Err(error)
        }
    }
}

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

/// Returns when the caller no longer wants a command that has not started.
pub(super) async fn cancellation_error(control: &mut mpsc::UnboundedReceiver<Control>) -> Error {
    while let Some(Control::Resize { .. }) = control.recv().await {}
    Error::new(ErrorKind::ConnectionLost, "the command did not start")
}

/// Returns when the command's time is over.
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

pub(super) fn connection_lost(session: &Session, label: &str, why: &str) -> Error {
    Error::new(ErrorKind::ConnectionLost, format!("`{label}` lost its connection"))
        .vm(session.vm())
        .because(why)
        .hint("the command may have run, so fleetbox does not retry it; if the VM did not restart, check its console")
}
