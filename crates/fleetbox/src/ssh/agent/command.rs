//! Runs one command on a connection to the guest agent, with the same limits and ways to end it as over SSH. The agent
//! is fleetbox's root process in each guest.
//!
//! The agent's protocol has no frame that stops a command. As over SSH, a second command sends the signals (see
//! `signalling`). It finds the processes by the command's *mark*, a unique value in their environment. Meanwhile we
//! keep reading this connection until the exit status arrives.

use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::BytesMut;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::OwnedWriteHalf;
use tokio::sync::{mpsc, oneshot, watch};

use super::dial::{AgentConnection, ReplyReader};
use super::wire::{self, AgentReply, StartFrame};
use super::{AgentCommand, AgentUser};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::outcome::output::{ExitStatus, Output};
use crate::ssh::command::Signal;
use crate::ssh::connection::LOSS_REASON_TIMEOUT;
use crate::ssh::input::Input;
use crate::ssh::request::CommandRequest;
use crate::ssh::running::{
    CHANNEL_CLOSE_TIMEOUT, CommandEnd, CommandStop, Control, connection_lost,
};
use crate::ssh::session::Session;
use crate::ssh::signalling;
use crate::ssh::sink::{self, HeldOutput, Sink};

const SCRIPT_OUTPUT_BYTES_MAX: u64 = 64 * 1024;

/// Reads the agent's replies for one command, and passes its output to the sinks.
struct AgentOutputReceiver<'a> {
    replies: ReplyReader,
    label: &'a str,
    stdout: Sink,
    stderr: Sink,
    started: Option<oneshot::Sender<()>>,
}

impl AgentOutputReceiver<'_> {
    /// Passes on output until the command has exited. While a stream's reader pauses, TCP pauses the command.
    async fn until_exit(&mut self) -> Result<ExitStatus> {
        loop {
            let mut held = None;
            let (stream_name, exceeded_limit) = match self.replies.next().await? {
                AgentReply::Stdout(piece) => ("standard output", self.stdout.put(&mut held, piece)),
                AgentReply::Stderr(piece) => ("standard error", self.stderr.put(&mut held, piece)),
                AgentReply::Started => {
                    if let Some(started) = self.started.take() {
                        // Only `spawn` waits for this.
                        let _ = started.send(());
                    }
                    continue;
                }
                AgentReply::Exited(status) => return Ok(status),
                AgentReply::UnknownUser(user) => {
                    let message = format!("the guest has no user {user}");
                    return Err(Error::refused(message, "run the command as another user"));
                }
                AgentReply::CannotStart(reason) => {
                    let message = format!("the guest agent cannot start `{}`", self.label);
                    return Err(Error::new(ErrorKind::Connect, message).because(&reason));
                }
                AgentReply::Greeting => return Err(wire::invalid_reply()),
            };
            if let Some(limit) = exceeded_limit {
                return Err(sink::too_much_output(self.label, stream_name, limit));
            }
            if let Some(HeldOutput { reader, bytes }) = held {
                // If the reader was dropped, the output is dropped too.
                drop(reader.send(bytes).await);
            }
        }
    }
}

/// Runs the command until it exits, or until `control` or `deadline` ends it. `started` fires when the guest has
/// accepted the command. `lost` tells the readers of its output that the streams were cut short.
pub(in crate::ssh) async fn run(
    session: &Session,
    (connection, command): (AgentConnection, AgentCommand),
    request: CommandRequest,
    (mut control, started): (mpsc::UnboundedReceiver<Control>, oneshot::Sender<()>),
    deadline: Pin<&mut impl Future<Output = Error>>,
    lost: &AtomicBool,
) -> Result<CommandEnd> {
    let AgentConnection { replies, mut writer, login, mut cut_offs } = connection;
    let CommandRequest { label, mark, terminal, input, stdout, stderr, .. } = request;
    let user = match &command.user {
        AgentUser::Login => &login,
        AgentUser::Other(user) => user,
        // An empty name means root, without relying on the guest's accounts.
        AgentUser::Fleetbox => "",
    };
    // The agent runs this script if the connection closes before the command has exited, as when the caller is killed.
    let on_hang_up = if command.ends_with_caller {
        signalling::script_for_agent(&mark, &[Signal::Term, Signal::Kill])
    } else {
        Vec::new()
    };
    let start = StartFrame {
        user,
        login: &login,
        terminal: terminal.as_ref(),
        has_input: input.is_some(),
        on_hang_up: &on_hang_up,
        text: &command.text,
    };
    let start_frame = start.encode()?;
    let mut receiver =
        AgentOutputReceiver { replies, label: &label, stdout, stderr, started: Some(started) };
    let (resize_frames, resizes) = mpsc::unbounded_channel();

    // Any early return drops the sinks, which ends the output streams. Their readers must not mistake that for the end
    // of the output, so the connection counts as lost until the command has exited or is being ended on purpose.
    lost.store(true, Ordering::Release);
    let stop = tokio::select! {
        exited = receiver.until_exit() => match exited {
            Ok(status) => return Ok(command_end(status, receiver, lost)),
            // The command has exceeded its output limit, and is still running.
            Err(e) if e.kind() == ErrorKind::CommandFailed => CommandStop::Failed(e.vm(session.vm())),
            Err(e) if e.kind() == ErrorKind::ConnectionLost => {
                return Err(connection_lost(session, &label, &cause_of_loss(&mut cut_offs, &e).await));
            }
            Err(e) => return Err(e.vm(session.vm())),
        },
        never = send_all(&mut writer, start_frame, input, resizes) => match never {},
        stop = wait_for_stop(&mut control, &resize_frames) => stop,
        error = deadline => CommandStop::Failed(error),
        // The session was reset or closed, for example because the VM has stopped.
        Ok(()) = cut_offs.changed() => return Err(connection_lost(session, &label, &cut_offs.borrow())),
    };

    // The command is still running, and must be ended. Whatever survives the first signal gets `KILL` after a wait.
    let first_signal =
        if matches!(stop, CommandStop::Killed) { Signal::Kill } else { Signal::Term };
    let signals = [first_signal, Signal::Kill];
    if matches!(stop, CommandStop::HungUp) {
        // Nobody reads the output any more. Closing the connection makes the agent close the command's pipes, which
        // stops a flood of output at once, but then no exit status can arrive.
        drop((receiver, writer));
        signalling::send(session, &mark, &signals).await?;
        return Err(connection_lost(session, &label, "its output is not being read"));
    }
    lost.store(false, Ordering::Release);
    // From here on the output is discarded, so that a paused reader or a full sink cannot hold up the exit status.
    receiver.stdout = Sink::Discard;
    receiver.stderr = Sink::Discard;
    let status = end_and_wait(&mut receiver, signalling::send(session, &mark, &signals)).await;
    match (stop, status) {
        // After a timeout or too much output, that error is the result. The status would only show our own signal.
        (CommandStop::Failed(error), _) => Err(error),
        (_, Ok(status)) => Ok(command_end(status, receiver, lost)),
        (_, Err(error)) => Err(connection_lost(session, &label, &error.line())),
    }
}

fn command_end(
    status: ExitStatus,
    receiver: AgentOutputReceiver<'_>,
    lost: &AtomicBool,
) -> CommandEnd {
    lost.store(false, Ordering::Release);
    CommandEnd {
        status,
        stdout: receiver.stdout.into_bytes(),
        stderr: receiver.stderr.into_bytes(),
    }
}

/// Explains a lost connection. If the VM has stopped, that is the better reason, but it is reported a moment later.
async fn cause_of_loss(cut_offs: &mut watch::Receiver<String>, error: &Error) -> String {
    match tokio::time::timeout(LOSS_REASON_TIMEOUT, cut_offs.changed()).await {
        Ok(Ok(())) => cut_offs.borrow().clone(),
        _ => error.line(),
    }
}

/// Waits for both `signalling`, which also ends the command's children, and the exit status. The output is read
/// meanwhile, because the status comes after it.
async fn end_and_wait(
    receiver: &mut AgentOutputReceiver<'_>,
    signalling: impl Future<Output = Result<()>>,
) -> Result<ExitStatus> {
    let mut signalling = std::pin::pin!(signalling);
    let signal_result = tokio::select! {
        status = receiver.until_exit() => {
            // The command's children may still be running.
            drop(signalling.await);
            return status;
        }
        result = &mut signalling => result,
    };

    if let Ok(status) = tokio::time::timeout(CHANNEL_CLOSE_TIMEOUT, receiver.until_exit()).await {
        return status;
    }
    // If the signals could not be sent, that explains the missing status.
    signal_result?;
    Err(Error::new(ErrorKind::TimedOut, "the guest agent reports no exit status"))
}

/// Forwards terminal resizes until the caller wants the command to end.
async fn wait_for_stop(
    control: &mut mpsc::UnboundedReceiver<Control>,
    resize_frames: &mpsc::UnboundedSender<Result<BytesMut>>,
) -> CommandStop {
    loop {
        match control.recv().await {
            None | Some(Control::End) => return CommandStop::Dropped,
            Some(Control::Kill) => return CommandStop::Killed,
            Some(Control::HangUp) => return CommandStop::HungUp,
            Some(Control::Resize { columns, rows }) => {
                drop(resize_frames.send(wire::resize(columns, rows)));
            }
        }
    }
}

/// Sends the start frame, and then the input and terminal resizes. This never returns: if the connection fails, the
/// reading side reports the reason.
async fn send_all(
    writer: &mut OwnedWriteHalf,
    start_frame: BytesMut,
    mut input: Option<Input>,
    mut resizes: mpsc::UnboundedReceiver<Result<BytesMut>>,
) -> ! {
    let mut next_frame = Ok(start_frame);
    let mut buffer = vec![0; if input.is_some() { wire::PIECE_BYTES } else { 0 }];
    while let Ok(frame) = next_frame
        && writer.write_all(&frame).await.is_ok()
    {
        let read_input = async {
            let input = input.as_mut()?;
            Some(input.read(&mut buffer).await)
        };
        next_frame = tokio::select! {
            Some(frame) = resizes.recv() => frame,
            // A read error does not match, so it sends no end-of-file: truncated input must not look complete.
            Some(Ok(count)) = read_input => {
                // An empty frame is end-of-file.
                if count == 0 {
                    input = None;
                }
                wire::input(&buffer[..count])
            }
            else => break,
        };
    }
    std::future::pending().await
}

/// Runs a short script as root, and collects its output. Unlike [`run`], this never sends a second command to end it.
pub(in crate::ssh) async fn script_output(
    connection: AgentConnection,
    text: &[u8],
    limit: Duration,
) -> Result<Output> {
    let AgentConnection { replies, mut writer, .. } = connection;
    let collect = || Sink::Collect { bytes: Vec::new(), limit: SCRIPT_OUTPUT_BYTES_MAX };
    let mut receiver = AgentOutputReceiver {
        replies,
        label: "a script",
        stdout: collect(),
        stderr: collect(),
        started: None,
    };
    let request =
        StartFrame { user: "", login: "", terminal: None, has_input: false, on_hang_up: b"", text };
    let exited = async {
        writer.write_all(&request.encode()?).await?;
        receiver.until_exit().await
    };
    let timed_out =
        |_| Error::new(ErrorKind::TimedOut, format!("the guest took longer than {limit:?}"));
    let status = tokio::time::timeout(limit, exited).await.map_err(timed_out)??;
    Ok(Output {
        status,
        stdout: receiver.stdout.into_bytes(),
        stderr: receiver.stderr.into_bytes(),
    })
}
