//! Runs one command on this process's own SSH connection: reads its channel, sends its input, and ends it on request.
//!
//! ```text
//! opening ──► running ──► closed            → status, or connection lost
//!                │ dropped, killed, timed out, too much output
//!                └──► ending ──► closed     → that reason
//! ```
//!
//! The task reads the channel at all times, unless the reader of a stream pauses. The channel's window then fills, and
//! the command has to wait.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use russh::client::Msg;
use russh::{ChannelMsg, ChannelReadHalf, ChannelWriteHalf, Sig};
use tokio::sync::{mpsc, oneshot};

use super::agent::AgentUse;
use super::command::Signal;
use super::connection::PACKET_BYTES;
use super::input::InputSender;
use super::open_channel::{OpenChannel, close, close_and_confirm, open_channel};
use super::ping_counter::PingCounter;
use super::preamble::Preamble;
use super::request::{CommandRequest, TEXT_BYTES_MAX};
use super::running::{
    CHANNEL_CLOSE_TIMEOUT, CommandEnd, CommandStop, Control, cancellation_error, connection_lost,
};
use super::session::{ChannelUse, Lease, Session};
use super::signalling::{self, CommandMark};
use super::sink::{self, HeldOutput, Sink};
use super::{lockout, login_check, output};
use crate::base::erased::task;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::outcome::output::ExitStatus;

pub(super) async fn run(
    session: &Session,
    request: CommandRequest,
    mut control: mpsc::UnboundedReceiver<Control>,
    started: oneshot::Sender<()>,
    mut too_late: Pin<&mut impl Future<Output = Error>>,
    lost: &AtomicBool,
) -> Result<CommandEnd> {
    let CommandRequest { label, stdout, stderr, .. } = request;
    let explains = matches!(request.agent, Some(AgentUse::ToExplain));
    let streams = matches!(stdout, Sink::Stream(_)) || matches!(stderr, Sink::Stream(_));
    let wanted = if request.drained {
        ChannelUse::Drained
    } else if streams || request.alone {
        ChannelUse::Dedicated
    } else {
        ChannelUse::Shared
    };
    let mut is_held = false;
    let opening = async {
        if request.checks_login {
            // A terminal would echo the check, so that gets a channel of its own, as for a text without room for it.
            let can_hold = request.terminal.is_none()
                && login_check::PREFIX.len() + request.text.len() <= TEXT_BYTES_MAX;
            let text = if can_hold { &request.text[..] } else { b"" };
            match login_check::start_held(session, wanted, text).await? {
                Some(held) if can_hold => {
                    is_held = true;
                    return Ok(held);
                }
                Some(unused) => close(unused).await,
                None => {}
            }
        }
        open_channel(session, wanted, request.terminal).await
    };
    let OpenChannel { channel, lease, received } = tokio::select! {
        opened = opening => match opened {
            Err(error) if explains => return Err(lockout::explain(session, error).await),
            opened => opened?,
        },
        error = &mut too_late => return Err(error),
        error = cancellation_error(&mut control) => return Err(error),
    };
    let is_sent = if is_held {
        login_check::release(&channel).await
    } else {
        channel.exec(true, request.text).await.is_ok()
    };
    if !is_sent {
        let text = format!("`{label}` lost its connection");
        return Err(Error::new(ErrorKind::ConnectionLost, text)
            .vm(session.vm())
            .because(lease.connection.loss_reason().await));
    }
    let (read, write) = channel.split();
    let write = Arc::new(write);
    let feeder = request.input.map(|input| InputSender::start(input, write.clone()));
    let mut task = ChannelTask {
        session,
        mark: request.mark,
        preamble: request.preamble,
        label: &label,
        read,
        write,
        lease,
        stdout,
        stderr,
        held: None,
        started: Some(started),
        status: None,
        refused: false,
        output: OutputProgress::Partial,
        closed: false,
    };
    let stop = match received.into_iter().try_for_each(|message| task.handle_message(message)) {
        Ok(()) => task.drive(&mut control, too_late).await,
        Err(error) => Some(CommandStop::Failed(error)),
    };
    drop(feeder);
    match &stop {
        Some(CommandStop::HungUp) => return Err(task.hang_up().await),
        Some(stop) => task.terminate(matches!(stop, CommandStop::Killed)).await,
        None if task.output == OutputProgress::CompleteWithoutEof => task.close_channel().await,
        None => {}
    }
    if !task.closed && task.output != OutputProgress::CompleteWithoutEof {
        lost.store(true, Ordering::Release);
    }
    match stop {
        Some(CommandStop::Failed(error)) => Err(error),
        None if task.exited_without_running_command() => {
            task.report_command_not_run(explains).await
        }
        _ => task.into_result().await,
    }
}

struct ChannelTask<'a> {
    session: &'a Session,
    mark: CommandMark,
    preamble: Preamble,
    label: &'a str,
    read: ChannelReadHalf,
    write: Arc<ChannelWriteHalf<Msg>>,
    lease: Lease,
    stdout: Sink,
    stderr: Sink,
    /// Output that its reader has no room for yet.
    held: HeldOutput,
    started: Option<oneshot::Sender<()>>,
    status: Option<ExitStatus>,
    refused: bool,
    output: OutputProgress,
    closed: bool,
}

/// How much of a command's output has arrived while its channel is open.
#[derive(PartialEq, Eq)]
enum OutputProgress {
    Partial,
    /// The guest has said that no more output comes.
    Eof,
    /// The command's own output is here, although a background process keeps the channel open.
    CompleteWithoutEof,
}

impl ChannelTask<'_> {
    /// Handles messages until the channel is closed or lost, or there is a reason to end the command.
    async fn drive(
        &mut self,
        control: &mut mpsc::UnboundedReceiver<Control>,
        mut too_late: Pin<&mut impl Future<Output = Error>>,
    ) -> Option<CommandStop> {
        let mut answers = PingCounter::default();
        while !self.closed {
            if self.status.is_some() {
                answers.start(&self.lease.connection);
            }
            let reader = self.held.as_ref().map(|(reader, _)| reader.clone());
            let room = async move {
                match reader {
                    Some(reader) => reader.reserve_owned().await.ok(),
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                // An answer counts only after all output before it.
                biased;
                next = control.recv() => match next {
                    None | Some(Control::End) => return Some(CommandStop::Dropped),
                    Some(Control::Kill) => return Some(CommandStop::Killed),
                    Some(Control::HangUp) => return Some(CommandStop::HungUp),
                    Some(Control::Resize { columns, rows }) => {
                        let write = self.write.clone();
                        // Sending may have to wait, and this task must read on meanwhile. An error means that the channel
                        // is gone, which `read` reports.
                        task::spawn(async move {
                            drop(write.window_change(columns, rows, 0, 0).await);
                        });
                    }
                },
                error = &mut too_late => return Some(CommandStop::Failed(error)),
                permit = room => self.forward_held_output(permit),
                message = self.read.wait(), if self.held.is_none() => {
                    answers.note_output();
                    if let Err(error) = self.handle_message(message?) {
                        return Some(CommandStop::Failed(error));
                    }
                }
                () = answers.next_reply(), if self.held.is_none() => if answers.is_output_complete() {
                    self.output = OutputProgress::CompleteWithoutEof;
                    return None;
                },
            }
        }
        None
    }

    /// Gives the reader the next piece of the held output. If the reader was dropped, the output is dropped too.
    fn forward_held_output(&mut self, permit: Option<mpsc::OwnedPermit<Bytes>>) {
        let (Some((reader, mut bytes)), Some(permit)) = (self.held.take(), permit) else { return };
        // russh joins all queued packets into one message, but a reader's backlog is limited by its number of pieces.
        permit.send(bytes.split_to(bytes.len().min(PACKET_BYTES as usize)));
        if !bytes.is_empty() {
            self.held = Some((reader, bytes));
        }
    }

    /// Handles a message. Returns an error if it breaks a limit.
    fn handle_message(&mut self, message: ChannelMsg) -> Result<()> {
        let (stream, exceeded) = match message {
            ChannelMsg::Data { data } => {
                let own = self.preamble.strip(data);
                ("standard output", self.stdout.put(&mut self.held, own))
            }
            ChannelMsg::ExtendedData { data, .. } => {
                ("standard error", self.stderr.put(&mut self.held, data))
            }
            other => {
                self.update_state(other);
                return Ok(());
            }
        };
        let Some(limit) = exceeded else { return Ok(()) };
        Err(sink::too_much_output(self.label, stream, limit).vm(self.session.vm()))
    }

    fn update_state(&mut self, message: ChannelMsg) {
        match message {
            ChannelMsg::Success => {
                // Only `spawn` waits for this message.
                let _ = self.started.take().map(|started| started.send(()));
            }
            ChannelMsg::Failure => self.refused = true,
            ChannelMsg::Eof if self.output == OutputProgress::Partial => {
                self.output = OutputProgress::Eof
            }
            ChannelMsg::ExitStatus { exit_status } => {
                self.status = Some(ExitStatus::from_code(exit_status));
            }
            ChannelMsg::ExitSignal { signal_name, .. } => {
                let name = match signal_name {
                    Sig::Custom(name) => name,
                    known => format!("{known:?}"),
                };
                self.status = Some(ExitStatus::from_signal(&name));
            }
            ChannelMsg::Close => {
                self.closed = true;
                self.lease.mark_reusable();
            }
            _ => {}
        }
    }

    /// Ends the command in the guest. Its channel is read meanwhile, so that the command is not stuck in a write.
    async fn terminate(&mut self, killed: bool) {
        self.stdout = Sink::Discard;
        self.stderr = Sink::Discard;
        self.held = None;
        let (session, mark) = (self.session, self.mark.clone());
        let signals = [if killed { Signal::Kill } else { Signal::Term }, Signal::Kill];
        let result = tokio::select! {
            result = signalling::send(session, &mark, &signals) => result,
            () = async { self.read_to_close().await; std::future::pending().await } => Ok(()),
        };
        if let Err(error) = result {
            log::debug!("{}: {}", self.label, error.report());
            // The script failed. SSH has a signal request too, but sshd ignores it for commands of root.
            for signal in if killed { &[Sig::KILL][..] } else { &[Sig::TERM, Sig::KILL] } {
                let asking = async {
                    let _ = self.write.signal(signal.clone()).await;
                    self.read_to_close().await;
                };
                let _ = tokio::time::timeout(CHANNEL_CLOSE_TIMEOUT, asking).await;
            }
        }
        let _ = tokio::time::timeout(CHANNEL_CLOSE_TIMEOUT, self.read_to_close()).await;
        if !self.closed {
            // The lease shuts down a lone connection. On a shared connection, the channel must be closed.
            let _ = tokio::time::timeout(CHANNEL_CLOSE_TIMEOUT, self.write.close()).await;
        }
    }

    /// Closing the channel makes sshd close the command's pipes. That stops a flood of output at once, whereas the script that
    /// ends a command would have to compete with the flood.
    async fn hang_up(self) -> Error {
        let Self { session, mark, label, read, write, mut lease, .. } = self;
        // Otherwise russh would buffer output that nobody reads.
        drop(read);
        if let Ok(Ok(())) = tokio::time::timeout(CHANNEL_CLOSE_TIMEOUT, write.close()).await {
            lease.mark_reusable();
        }
        drop(lease);
        let ended = signalling::send(session, &mark, &[Signal::Term, Signal::Kill]).await;
        ended
            .err()
            .unwrap_or_else(|| connection_lost(session, label, "its output is not being read"))
    }

    /// Reads and drops what the guest still sends, until the channel is closed or lost.
    async fn read_to_close(&mut self) {
        while !self.closed
            && let Some(message) = self.read.wait().await
        {
            self.update_state(message);
        }
    }

    /// Closes the channel that a background process keeps open, so that the connection can be used again.
    async fn close_channel(&mut self) {
        let Self { read, write, lease, .. } = self;
        let discarding = async {
            while read.wait().await.is_some() {}
            std::future::pending::<()>().await;
        };
        tokio::select! {
            () = close_and_confirm(write, lease, CHANNEL_CLOSE_TIMEOUT) => {}
            () = discarding => {}
        }
    }

    /// Whether the login has exited without running the command, as with a `ForceCommand` or the shell `nologin`.
    fn exited_without_running_command(&self) -> bool {
        let has_all_output = self.closed || self.output != OutputProgress::Partial;
        let has_exited = self.status.as_ref().is_some_and(|status| status.code().is_some());
        has_all_output && has_exited && !self.preamble.has_command_begun()
    }

    /// The exit status is the login's own. A success must not count as the command's, so it becomes an error. A failure
    /// stays a status, as with `ssh`, because a test may expect it.
    async fn report_command_not_run(mut self, has_agent: bool) -> Result<CommandEnd> {
        let login_output = self.preamble.take_shell_output();
        let error = lockout::command_not_run(self.label, has_agent).vm(self.session.vm());
        if self.status.as_ref().is_some_and(ExitStatus::success) {
            let said = output::tail(&login_output);
            return Err(if said.is_empty() { error } else { error.detail(said) });
        }
        let note = format!("fleetbox: {}\n", error.report());
        let delivered = async {
            self.stdout.put_last(login_output).await;
            self.stderr.put_last(note.into()).await;
        };
        // The caller may wait for the status without reading a stream.
        drop(tokio::time::timeout(CHANNEL_CLOSE_TIMEOUT, delivered).await);
        self.into_result().await
    }

    async fn into_result(self) -> Result<CommandEnd> {
        // The guest may report the exit status before it has sent all output.
        let is_cut = matches!(self.stdout, Sink::Collect { .. })
            && self.output == OutputProgress::Partial
            && !self.closed;
        if !is_cut && let Some(status) = self.status {
            return Ok(CommandEnd {
                status,
                stdout: self.stdout.into_bytes(),
                stderr: self.stderr.into_bytes(),
            });
        }
        let vm = self.session.vm();
        if self.refused {
            let text = format!("the guest's sshd refused to run `{}`", self.label);
            return Err(Error::new(ErrorKind::Connect, text).vm(vm));
        }
        let why = if self.closed {
            "the guest closed the channel without an exit status"
        } else {
            self.lease.connection.loss_reason().await
        };
        Err(connection_lost(self.session, self.label, why))
    }
}
