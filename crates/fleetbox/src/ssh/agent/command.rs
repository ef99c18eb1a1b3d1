//! Runs one command on a connection to the guest agent, with the same limits and ways to end it as over SSH.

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
use crate::ssh::sink::{self, Sink};

const SCRIPT_OUTPUT_BYTES_MAX: u64 = 64 * 1024;

/// Where a command's output goes.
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
            let (stream, exceeded) = match self.replies.next().await? {
                AgentReply::Stdout(piece) => ("standard output", self.stdout.put(&mut held, piece)),
                AgentReply::Stderr(piece) => ("standard error", self.stderr.put(&mut held, piece)),
                AgentReply::Started => {
                    // Only `spawn` waits for this.
                    let _ = self.started.take().map(|started| started.send(()));
                    continue;
                }
                AgentReply::Exited(status) => return Ok(status),
                AgentReply::UnknownUser(user) => {
                    let message = format!("the guest has no user {user}");
                    return Err(Error::refused(message, "run the command as another user"));
                }
                AgentReply::CannotStart(why) => {
                    let message = format!("the guest agent cannot start `{}`", self.label);
                    return Err(Error::new(ErrorKind::Connect, message).because(&why));
                }
                AgentReply::Greeting => return Err(wire::invalid_reply()),
            };
            if let Some(limit) = exceeded {
                return Err(sink::too_much_output(self.label, stream, limit));
            }
            if let Some((reader, piece)) = held {
                // If the reader was dropped, the output is dropped too.
                drop(reader.send(piece).await);
            }
        }
    }
}

/// Runs the command until it exits, or until `control` or `too_late` ends it.
pub(in crate::ssh) async fn run(
    session: &Session,
    (connection, command): (AgentConnection, AgentCommand),
    request: CommandRequest,
    (mut control, started): (mpsc::UnboundedReceiver<Control>, oneshot::Sender<()>),
    too_late: Pin<&mut impl Future<Output = Error>>,
    lost: &AtomicBool,
) -> Result<CommandEnd> {
    let AgentConnection { replies, mut writer, login, mut cut_offs } = connection;
    let CommandRequest { label, mark, terminal, input, stdout, stderr, .. } = request;
    let user = match &command.user {
        AgentUser::Login => &login,
        AgentUser::Other(user) => user,
        AgentUser::Fleetbox => "",
    };
    let on_hang_up = command
        .ends_with_caller
        .then(|| signalling::script_for_agent(&mark, &[Signal::Term, Signal::Kill]));
    let opening = StartFrame {
        user,
        login: &login,
        terminal: terminal.as_ref(),
        has_input: input.is_some(),
        on_hang_up: on_hang_up.as_deref().unwrap_or_default(),
        text: &command.text,
    };
    let opening = opening.encode()?;
    let mut receiver =
        AgentOutputReceiver { replies, label: &label, stdout, stderr, started: Some(started) };
    let (resize_frames, resizes) = mpsc::unbounded_channel();

    // Until the exit status has arrived, the end of a stream must not look like the end of the output.
    lost.store(true, Ordering::Release);
    let stop = tokio::select! {
        exited = receiver.until_exit() => match exited {
            Ok(status) => return Ok(command_end(status, receiver, lost)),
            Err(e) if e.kind() == ErrorKind::CommandFailed => CommandStop::Failed(e.vm(session.vm())),
            Err(e) if e.kind() == ErrorKind::ConnectionLost => {
                return Err(connection_lost(session, &label, &cause_of_loss(&mut cut_offs, &e).await));
            }
            Err(e) => return Err(e.vm(session.vm())),
        },
        never = send_all(&mut writer, opening, input, resizes) => match never {},
        stop = wait_for_stop(&mut control, &resize_frames) => stop,
        error = too_late => CommandStop::Failed(error),
        Ok(()) = cut_offs.changed() => return Err(connection_lost(session, &label, &cut_offs.borrow())),
    };

    let first = if matches!(stop, CommandStop::Killed) { Signal::Kill } else { Signal::Term };
    let signals = [first, Signal::Kill];
    if matches!(stop, CommandStop::HungUp) {
        // The agent then closes the command's pipes, which stops a flood of output at once.
        drop((receiver, writer));
        signalling::send(session, &mark, &signals).await?;
        return Err(connection_lost(session, &label, "its output is not being read"));
    }
    lost.store(false, Ordering::Release);
    receiver.stdout = Sink::Discard;
    receiver.stderr = Sink::Discard;
    let status = end_and_wait(&mut receiver, signalling::send(session, &mark, &signals)).await;
    match (stop, status) {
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

/// The end of the VM is a better reason than a closed connection, but may be reported a moment later.
async fn cause_of_loss(cut_offs: &mut watch::Receiver<String>, error: &Error) -> String {
    match tokio::time::timeout(LOSS_REASON_TIMEOUT, cut_offs.changed()).await {
        Ok(Ok(())) => cut_offs.borrow().clone(),
        _ => error.line(),
    }
}

/// Waits for `signalled`, which also covers the command's children, and for the exit status. The output is read
/// meanwhile, because the status comes after it.
async fn end_and_wait(
    receiver: &mut AgentOutputReceiver<'_>,
    signalled: impl Future<Output = Result<()>>,
) -> Result<ExitStatus> {
    let mut signalled = std::pin::pin!(signalled);
    let signal_result = tokio::select! {
        status = receiver.until_exit() => {
            drop(signalled.await);
            return status;
        }
        result = &mut signalled => result,
    };
    match tokio::time::timeout(CHANNEL_CLOSE_TIMEOUT, receiver.until_exit()).await {
        Ok(status) => status,
        Err(_) => signal_result
            .and(Err(Error::new(ErrorKind::TimedOut, "the guest agent reports no exit status"))),
    }
}

/// Passes on a terminal's sizes until the caller wants the command to end.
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

/// Sends the request, and then input and sizes. It never returns: if the connection fails, its reader reports why.
async fn send_all(
    writer: &mut OwnedWriteHalf,
    opening: BytesMut,
    mut input: Option<Input>,
    mut resizes: mpsc::UnboundedReceiver<Result<BytesMut>>,
) -> ! {
    let mut next = Ok(opening);
    let mut piece = vec![0; if input.is_some() { wire::PIECE_BYTES } else { 0 }];
    while let Ok(frame) = next
        && writer.write_all(&frame).await.is_ok()
    {
        next = tokio::select! {
            Some(frame) = resizes.recv() => frame,
            // After a read error no end is sent, because input that was broken off must not look complete.
            Some(Ok(count)) = async { Some(input.as_mut()?.read(&mut piece).await) } => {
                input.take_if(|_| count == 0);
                wire::input(&piece[..count])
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
    let late = |_| Error::new(ErrorKind::TimedOut, format!("the guest took longer than {limit:?}"));
    let status = tokio::time::timeout(limit, exited).await.map_err(late)??;
    Ok(Output {
        status,
        stdout: receiver.stdout.into_bytes(),
        stderr: receiver.stderr.into_bytes(),
    })
}
