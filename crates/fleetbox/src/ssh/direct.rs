//! Runs one command on this process's own SSH connection: reads its channel, sends its input, and ends it on request.
//!
//! ```text
//! opening ──► running ──► closed            → status, or connection lost
//!                │ dropped, killed, timed out, too much output
//!                └──► terminating ──► closed → that reason
//! ```
//!
//! The task reads the channel at all times, unless the reader of a stream pauses. The channel's window then fills, and
//! the command has to wait.
//!
//! Each command gets a new channel, and so a new shell. A shell that stayed open between commands would have read its
//! startup files before the test changed them, and would be part of every snapshot.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use russh::client::Msg;
use russh::{ChannelMsg, ChannelReadHalf, ChannelWriteHalf, Sig};
use tokio::sync::{mpsc, oneshot};

use super::agent::AgentUse;
use super::command::{Signal, Terminal};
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

/// Runs the command until it exits, or until `control` or `deadline` ends it. `started` fires when the guest has
/// accepted the command. `lost` tells the readers of its output that the streams were cut short.
pub(super) async fn run(
    session: &Session,
    request: CommandRequest,
    mut control: mpsc::UnboundedReceiver<Control>,
    started: oneshot::Sender<()>,
    mut deadline: Pin<&mut impl Future<Output = Error>>,
    lost: &AtomicBool,
) -> Result<CommandEnd> {
    let wanted = channel_use(&request);
    // If SSH fails, the guest agent, which needs no SSH, may be able to find the cause.
    let can_ask_agent = matches!(request.agent, Some(AgentUse::ToExplain));
    let CommandRequest { label, stdout, stderr, .. } = request;

    // Get a channel. Nothing runs yet, so a timeout or cancellation needs no cleanup in the guest.
    let preparing =
        prepare_channel(session, wanted, &request.text, request.terminal, request.checks_login);
    let PreparedChannel { open, is_command_held } = tokio::select! {
        result = preparing => match result {
            Err(error) if can_ask_agent => return Err(lockout::explain(session, error).await),
            result => result?,
        },
        error = &mut deadline => return Err(error),
        error = cancellation_error(&mut control) => return Err(error),
    };
    let OpenChannel { channel, lease, received } = open;

    // Start the command.
    let is_sent = if is_command_held {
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
    let input_sender = request.input.map(|input| InputSender::start(input, write.clone()));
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

    let stop = task.drive(received, &mut control, deadline).await;
    // The command has exited or is about to be ended, so stop sending its input.
    drop(input_sender);

    // Clean up in the guest.
    match &stop {
        Some(CommandStop::HungUp) => return Err(task.hang_up().await),
        Some(stop) => task.terminate(matches!(stop, CommandStop::Killed)).await,
        None if task.output == OutputProgress::CompleteWithoutEof => task.close_channel().await,
        None => {}
    }
    // The output is only known to be complete if sshd has closed the channel, or if pings have shown that. Otherwise
    // tell the readers, before dropping `task` ends their streams like a normal end-of-file.
    if !task.closed && task.output != OutputProgress::CompleteWithoutEof {
        lost.store(true, Ordering::Release);
    }

    match stop {
        Some(CommandStop::Failed(error)) => Err(error),
        None if task.exited_without_running_command() => {
            task.report_command_not_run(can_ask_agent).await
        }
        _ => task.into_result().await,
    }
}

/// A reader that may pause needs a connection of its own. `drained` promises that the reader never pauses, and `alone`
/// requests a dedicated connection even if no output is streamed.
fn channel_use(request: &CommandRequest) -> ChannelUse {
    let is_streamed =
        matches!(request.stdout, Sink::Stream(_)) || matches!(request.stderr, Sink::Stream(_));
    if request.drained {
        ChannelUse::Drained
    } else if is_streamed || request.alone {
        ChannelUse::Dedicated
    } else {
        ChannelUse::Shared
    }
}

struct PreparedChannel {
    open: OpenChannel,
    /// Whether the login check has already sent the command, which now only has to be released.
    is_command_held: bool,
}

/// Opens the channel for the command `text`, after a login check if `checks_login` is set. That check finds out whether
/// the user's groups or limits may have changed since the connection logged in. The command is *held*, started but
/// waiting, until the check has passed.
async fn prepare_channel(
    session: &Session,
    wanted: ChannelUse,
    text: &[u8],
    terminal: Option<Terminal>,
    checks_login: bool,
) -> Result<PreparedChannel> {
    if checks_login {
        // The check normally runs in the command's own shell. That is impossible in a terminal, which would echo the
        // check, or if the text leaves no room for the prefix. The check then gets a channel of its own.
        let can_hold =
            terminal.is_none() && login_check::PREFIX.len() + text.len() <= TEXT_BYTES_MAX;
        let held_text: &[u8] = if can_hold { text } else { b"" };
        match login_check::start_held(session, wanted, held_text).await? {
            Some(open) if can_hold => return Ok(PreparedChannel { open, is_command_held: true }),
            Some(check_only) => close(check_only).await,
            // The login was stale, so the channel below gets a new one.
            None => {}
        }
    }
    let open = open_channel(session, wanted, terminal).await?;
    Ok(PreparedChannel { open, is_command_held: false })
}

/// The state of a command that has been sent to the guest.
struct ChannelTask<'a> {
    session: &'a Session,
    /// The unique value in the command's environment by which signals find its processes.
    mark: CommandMark,
    /// Removes what the login shell prints before the command starts.
    preamble: Preamble,
    label: &'a str,
    read: ChannelReadHalf,
    write: Arc<ChannelWriteHalf<Msg>>,
    /// The command's slot on its connection. Dropping it shuts down a connection that the command has to itself, unless
    /// `mark_reusable` has recorded that the channel is closed.
    lease: Lease,
    stdout: Sink,
    stderr: Sink,
    /// Output that its reader has no room for yet. While there is any, the channel is not read.
    held: Option<HeldOutput>,
    started: Option<oneshot::Sender<()>>,
    status: Option<ExitStatus>,
    /// Whether sshd has refused to run the command.
    refused: bool,
    output: OutputProgress,
    /// Whether sshd has closed the channel.
    closed: bool,
}

/// How much of a command's output has arrived while its channel is open.
#[derive(PartialEq, Eq)]
enum OutputProgress {
    Partial,
    /// sshd has sent end-of-file.
    Eof,
    /// The command's own output has arrived, but a background process keeps the channel open. See `ping_counter`.
    CompleteWithoutEof,
}

impl ChannelTask<'_> {
    /// Handles events until the command has finished or its connection is lost, and then returns `None`. Returns early,
    /// with the reason, if the command must be ended. `received` are the messages that have already been taken from the
    /// channel.
    async fn drive(
        &mut self,
        received: Vec<ChannelMsg>,
        control: &mut mpsc::UnboundedReceiver<Control>,
        mut deadline: Pin<&mut impl Future<Output = Error>>,
    ) -> Option<CommandStop> {
        let mut pings = PingCounter::default();
        let mut received = received.into_iter();
        while !self.closed {
            // Like the channel, these must wait while output is held, or the next piece would replace it.
            if self.held.is_none()
                && let Some(message) = received.next()
            {
                if let Err(error) = self.handle_message(message) {
                    return Some(CommandStop::Failed(error));
                }
                continue;
            }
            if self.status.is_some() {
                pings.start(&self.lease.connection);
            }

            // Waiting for a paused reader is just one more branch, so the command can still be cancelled or time out.
            let paused_reader = self.held.as_ref().map(|held| held.reader.clone());
            let reader_has_room = async move {
                match paused_reader {
                    Some(reader) => reader.reserve_owned().await.ok(),
                    None => std::future::pending().await,
                }
            };

            tokio::select! {
                // Ping replies come last, so that one only counts after all the output that arrived before it.
                biased;
                next = control.recv() => match next {
                    None | Some(Control::End) => return Some(CommandStop::Dropped),
                    Some(Control::Kill) => return Some(CommandStop::Killed),
                    Some(Control::HangUp) => return Some(CommandStop::HungUp),
                    Some(Control::Resize { columns, rows }) => self.resize(columns, rows),
                },
                error = &mut deadline => return Some(CommandStop::Failed(error)),
                permit = reader_has_room => self.forward_held_output(permit),
                message = self.read.wait(), if self.held.is_none() => {
                    pings.note_output();
                    // If there is no message, the connection is lost.
                    let message = message?;
                    if let Err(error) = self.handle_message(message) {
                        return Some(CommandStop::Failed(error));
                    }
                }
                () = pings.next_reply(), if self.held.is_none() => {
                    if pings.is_output_complete() {
                        self.output = OutputProgress::CompleteWithoutEof;
                        return None;
                    }
                }
            }
        }
        None
    }

    /// Resizes the terminal from another task, because sending may have to wait, and this task must keep reading.
    fn resize(&self, columns: u32, rows: u32) {
        let write = self.write.clone();
        task::spawn(async move {
            // An error means that the channel is gone, which its read half reports.
            drop(write.window_change(columns, rows, 0, 0).await);
        });
    }

    /// Gives the reader the next piece of the held output.
    fn forward_held_output(&mut self, permit: Option<mpsc::OwnedPermit<Bytes>>) {
        let Some(mut held) = self.held.take() else { return };
        // Without a permit the reader was dropped, so the output is dropped too.
        let Some(permit) = permit else { return };

        // russh joins all queued packets into one message. The reader's queue only limits the number of pieces, so
        // split the message again to bound the queue's memory.
        let piece_bytes = held.bytes.len().min(PACKET_BYTES as usize);
        permit.send(held.bytes.split_to(piece_bytes));
        if !held.bytes.is_empty() {
            self.held = Some(held);
        }
    }

    /// Handles a message from the channel. Returns an error if it exceeds the output limit.
    fn handle_message(&mut self, message: ChannelMsg) -> Result<()> {
        let (stream_name, exceeded_limit) = match message {
            ChannelMsg::Data { data } => {
                let command_output = self.preamble.strip(data);
                ("standard output", self.stdout.put(&mut self.held, command_output))
            }
            ChannelMsg::ExtendedData { data, .. } => {
                ("standard error", self.stderr.put(&mut self.held, data))
            }
            other => {
                self.update_state(other);
                return Ok(());
            }
        };
        let Some(limit) = exceeded_limit else { return Ok(()) };
        Err(sink::too_much_output(self.label, stream_name, limit).vm(self.session.vm()))
    }

    /// Handles a message that is not output, and ignores output.
    fn update_state(&mut self, message: ChannelMsg) {
        match message {
            ChannelMsg::Success => {
                if let Some(started) = self.started.take() {
                    // Only `spawn` waits for this message.
                    let _ = started.send(());
                }
            }
            ChannelMsg::Failure => self.refused = true,
            ChannelMsg::Eof if self.output == OutputProgress::Partial => {
                self.output = OutputProgress::Eof;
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

    /// Ends the command in the guest, with `TERM` and then `KILL`, or only with `KILL`.
    async fn terminate(&mut self, kill_at_once: bool) {
        self.stdout = Sink::Discard;
        self.stderr = Sink::Discard;
        self.held = None;

        // Keep reading the channel while the signals are sent, so that the command is not stuck in a write. The reading
        // never finishes the `select!`, because the command's children may outlive the channel and still need the
        // signals.
        let session = self.session;
        let mark = self.mark.clone();
        let first_signal = if kill_at_once { Signal::Kill } else { Signal::Term };
        let signals = [first_signal, Signal::Kill];
        let discarding = async {
            self.read_to_close().await;
            std::future::pending::<()>().await;
        };
        let result = tokio::select! {
            result = signalling::send(session, &mark, &signals) => result,
            () = discarding => Ok(()),
        };

        if let Err(error) = result {
            log::debug!("{}: {}", self.label, error.report());
            // Fall back to SSH's own signal request, although sshd ignores it for root's commands.
            let ssh_signals = if kill_at_once { &[Sig::KILL][..] } else { &[Sig::TERM, Sig::KILL] };
            for signal in ssh_signals {
                let attempt = async {
                    let _ = self.write.signal(signal.clone()).await;
                    self.read_to_close().await;
                };
                let _ = tokio::time::timeout(CHANNEL_CLOSE_TIMEOUT, attempt).await;
            }
        }

        let _ = tokio::time::timeout(CHANNEL_CLOSE_TIMEOUT, self.read_to_close()).await;
        if !self.closed {
            // Dropping the lease shuts down a dedicated connection, but on a shared one the channel would stay open.
            let _ = tokio::time::timeout(CHANNEL_CLOSE_TIMEOUT, self.write.close()).await;
        }
    }

    /// Ends a command whose output nobody reads any more, and returns its error.
    async fn hang_up(self) -> Error {
        let Self { session, mark, label, read, write, mut lease, .. } = self;
        // Otherwise russh would buffer output that nobody reads.
        drop(read);

        // Close the channel first, which makes sshd close the command's pipes. That stops a flood of output at once,
        // whereas the signalling script would have to compete with the flood.
        if let Ok(Ok(())) = tokio::time::timeout(CHANNEL_CLOSE_TIMEOUT, write.close()).await {
            lease.mark_reusable();
        }
        drop(lease);

        match signalling::send(session, &mark, &[Signal::Term, Signal::Kill]).await {
            Ok(()) => connection_lost(session, label, "its output is not being read"),
            Err(error) => error,
        }
    }

    /// Discards the remaining output until the channel is closed or lost. The exit status is still recorded.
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

    /// Returns the result for a command that never ran. The exit status belongs to the login, not to the command.
    async fn report_command_not_run(mut self, has_agent: bool) -> Result<CommandEnd> {
        let login_output = self.preamble.take_shell_output();
        let error = lockout::command_not_run(self.label, has_agent).vm(self.session.vm());

        // The login's success must not count as the command's, so it becomes an error.
        if self.status.as_ref().is_some_and(ExitStatus::success) {
            let detail = output::tail(&login_output);
            return Err(if detail.is_empty() { error } else { error.detail(detail) });
        }

        // A failure stays an exit status, as with `ssh`, because a test may expect it. Standard error explains it.
        let note = format!("fleetbox: {}\n", error.report());
        let delivering = async {
            self.stdout.put_last(login_output).await;
            self.stderr.put_last(note.into()).await;
        };
        // This needs a timeout, because the caller may wait for the status without reading its streams.
        drop(tokio::time::timeout(CHANNEL_CLOSE_TIMEOUT, delivering).await);
        self.into_result().await
    }

    async fn into_result(self) -> Result<CommandEnd> {
        // sshd may send the exit status before the last output. If the connection is lost in between, the truncated
        // output must not be returned as if it were complete. This only concerns collected output, because the reader
        // of a stream gets its own error.
        let is_truncated = matches!(self.stdout, Sink::Collect { .. })
            && self.output == OutputProgress::Partial
            && !self.closed;
        if !is_truncated && let Some(status) = self.status {
            return Ok(CommandEnd {
                status,
                stdout: self.stdout.into_bytes(),
                stderr: self.stderr.into_bytes(),
            });
        }

        if self.refused {
            let text = format!("the guest's sshd refused to run `{}`", self.label);
            return Err(Error::new(ErrorKind::Connect, text).vm(self.session.vm()));
        }
        let reason = if self.closed {
            "the guest closed the channel without an exit status"
        } else {
            self.lease.connection.loss_reason().await
        };
        Err(connection_lost(self.session, self.label, reason))
    }
}
