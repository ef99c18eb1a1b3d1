//! The client side of the keeper protocol: sends a request and its input to a keeper, and receives the result.
//!
//! A *keeper* is another process that keeps an SSH connection to the guest open. It may be on another host, so it is
//! not trusted. The command's timeout and output limits are enforced here. A request is never sent twice, because the
//! command may already have run.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::io::AsyncReadExt;
use tokio::sync::{Semaphore, SetOnce, mpsc, oneshot};

use super::{
    INPUT_WINDOW_PIECES, KeeperReader, KeeperReply, KeeperRequest, KeeperStream, KeeperWriter,
    PIECE_BYTES, PIECES_PER_ACK, STDERR, STDIN, STDOUT, SinkKind, json_content, send_json,
    unexpected_message,
};
use crate::base::codec::parse_reply;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::outcome::output::ExitStatus;
use crate::ssh::command::Terminal;
use crate::ssh::input::Input;
use crate::ssh::request::CommandRequest;
use crate::ssh::running::{self, CommandEnd, Control};
use crate::ssh::session::Session;
use crate::ssh::sink::{HeldOutput, Sink};

/// How long a keeper may take to end a command. This is longer than the keeper's own timeouts for a stalled guest.
const STOP_TIMEOUT: Duration = Duration::from_secs(90);

/// How a command has ended, according to the keeper.
struct KeeperOutcome {
    status: Result<ExitStatus>,
    /// Whether the output is incomplete, because a connection was lost.
    is_cut: bool,
}

/// Sends a request whose only reply is success or an error.
pub(in crate::ssh) async fn ask(
    (mut reader, mut writer): KeeperStream,
    request: &KeeperRequest,
) -> Result<()> {
    let exchange = async {
        drop(send_json(&mut *writer, request).await);
        let part = reader.receive().await?;
        parse_reply::<Result<()>>(json_content(&part)?)?
    };
    tokio::time::timeout(STOP_TIMEOUT, exchange).await.map_err(|_| not_responding())?
}

fn not_responding() -> Error {
    Error::new(
        ErrorKind::ConnectionLost,
        "the process that keeps the SSH connection open is not responding",
    )
}

/// Runs a command through a keeper. `control` carries the caller's requests to resize or end the command, and `started`
/// fires when the guest has accepted it. `lost` tells the readers of its output that the streams were cut short.
pub(in crate::ssh) async fn run(
    (mut reader, mut writer): KeeperStream,
    session: &Session,
    request: CommandRequest,
    (mut control, started): (mpsc::UnboundedReceiver<Control>, oneshot::Sender<()>),
    lost: &AtomicBool,
) -> Result<CommandEnd> {
    let CommandRequest { label, input, mut stdout, mut stderr, timeout, .. } = request;
    // Only the keeper uses most of these fields: `mark` identifies the command's processes for signals, `preamble`
    // removes the login shell's own output, `alone` and `drained` choose between a dedicated and a shared connection,
    // and `checks_login` replaces a login whose groups or limits are outdated.
    let request = KeeperRequest::Run {
        text: request.text,
        agent: request.agent.map(Box::new),
        mark: request.mark,
        preamble: request.preamble,
        label: label.clone(),
        terminal: request.terminal.map(|Terminal { term, columns, rows }| (term, columns, rows)),
        has_input: input.is_some(),
        sinks: [&stdout, &stderr].map(sink_kind),
        alone: request.alone,
        drained: request.drained,
        checks_login: request.checks_login,
    };

    // Sending and receiving run at the same time. They share the *input window*, with one permit for each piece of
    // input that the keeper has room for, and the `stopping` flag. Normally the receiving side finishes first, with the
    // keeper's last message, which it still waits for after a stop. Write errors are ignored, because the receiving
    // side then fails too, and knows why.
    let input_window = Semaphore::new(INPUT_WINDOW_PIECES);
    let stopping = SetOnce::new();
    let mut timed_out = None;
    let sending = async {
        let forwarding = async {
            drop(send_json(&mut *writer, &request).await);
            forward_input(&mut *writer, &mut control, input, &input_window).await
        };
        let stop = tokio::select! {
            stop = forwarding => stop,
            error = running::timeout_error(session, &label, timeout) => {
                timed_out = Some(error);
                Control::End
            }
        };
        let _ = stopping.set(());
        send_stop(&mut *writer, session, stop).await;
    };
    let receiving =
        receive_replies(&mut *reader, &mut stdout, &mut stderr, started, &input_window, &stopping);
    let received = tokio::select! {
        received = receiving => received,
        // Either the keeper did not confirm a stop in time, or `send_stop` has left a hang-up (a stop because nobody
        // reads the output) to a local keeper. `Child::hang_up` discards the result, so the error is harmless in that
        // case.
        () = sending => Err(not_responding()),
    };

    let outcome = received.unwrap_or_else(|error| {
        let error = match error.kind() {
            ErrorKind::ConnectionLost | ErrorKind::HostUnreachable => {
                running::connection_lost(session, &label, &error.line())
            }
            _ => error.vm(session.vm()),
        };
        KeeperOutcome { status: Err(error), is_cut: true }
    });
    lost.store(outcome.is_cut, Ordering::Release);
    // The keeper knows nothing of the timeout, and reports only how the command ended after our request.
    if let Some(error) = timed_out {
        return Err(error);
    }

    // A signal's name comes from the keeper and may reach a terminal. `from_signal` removes any unsafe characters.
    let mut status = outcome.status?;
    if let Some(name) = status.signal() {
        status = ExitStatus::from_signal(name);
    }
    Ok(CommandEnd { status, stdout: stdout.into_bytes(), stderr: stderr.into_bytes() })
}

/// Sends input and terminal resizes until the caller wants the command to end. Returns the message that ends it.
async fn forward_input(
    writer: &mut dyn KeeperWriter,
    control: &mut mpsc::UnboundedReceiver<Control>,
    mut input: Option<Input>,
    input_window: &Semaphore,
) -> Control {
    let mut buffer = vec![0; if input.is_some() { PIECE_BYTES } else { 0 }];
    loop {
        let read_input = async {
            let input = input.as_mut()?;
            let permit = input_window.acquire().await.ok()?;
            let result = input.read(&mut buffer).await;
            // Use up the permit only now, so that a read that a control message interrupts gives it back.
            permit.forget();
            Some(result)
        };
        tokio::select! {
            next = control.recv() => match next {
                Some(resize @ Control::Resize { .. }) => drop(send_json(writer, &resize).await),
                Some(stop) => return stop,
                None => return Control::End,
            },
            Some(result) = read_input => {
                let has_more = match result {
                    // An empty piece is sent too, as end-of-file.
                    Ok(count) => writer.send(STDIN, &buffer[..count]).await.is_ok() && count > 0,
                    Err(_) => false,
                };
                if !has_more {
                    input = None;
                }
            }
        }
    }
}

/// Tells the keeper to end the command. Returns when the caller should give up waiting for the keeper's last message.
async fn send_stop(writer: &mut dyn KeeperWriter, session: &Session, stop: Control) {
    let waiting = async {
        drop(send_json(&mut *writer, &stop).await);
        // A keeper on this host outlives its caller, and finishes a hang-up by itself. Only such a keeper has a socket
        // path in `session.keeper()`.
        let can_leave_now = matches!(stop, Control::HangUp) && session.keeper().get().is_some();
        if !can_leave_now {
            std::future::pending::<()>().await;
        }
    };
    drop(tokio::time::timeout(STOP_TIMEOUT, waiting).await);
}

/// Handles the keeper's messages until the command has ended.
async fn receive_replies(
    reader: &mut dyn KeeperReader,
    stdout: &mut Sink,
    stderr: &mut Sink,
    started: oneshot::Sender<()>,
    input_window: &Semaphore,
    stopping: &SetOnce<()>,
) -> Result<KeeperOutcome> {
    let mut started = Some(started);
    loop {
        match reader.receive().await? {
            (STDOUT, piece) => deliver_output(stdout, piece, stopping).await?,
            (STDERR, piece) => deliver_output(stderr, piece, stopping).await?,
            part => match parse_reply::<KeeperReply>(json_content(&part)?)? {
                KeeperReply::Started => {
                    if let Some(started) = started.take() {
                        let _ = started.send(());
                    }
                }
                // The command has consumed some input, so that much more may be sent.
                KeeperReply::Taken if input_window.available_permits() < INPUT_WINDOW_PIECES => {
                    input_window.add_permits(PIECES_PER_ACK);
                }
                // The keeper has acknowledged input that was never sent.
                KeeperReply::Taken => return Err(unexpected_message()),
                KeeperReply::Ended { status, is_cut } => {
                    return Ok(KeeperOutcome { status, is_cut });
                }
            },
        }
    }
}

async fn deliver_output(sink: &mut Sink, piece: Bytes, stopping: &SetOnce<()>) -> Result<()> {
    // `put` returns `Some` if the output exceeds the sink's limit. The keeper's own sink has the same limit, so a
    // correct keeper never sends that much.
    let mut held = None;
    if piece.len() > PIECE_BYTES || sink.put(&mut held, piece).is_some() {
        return Err(unexpected_message());
    }

    // Wait for a stream's reader, but not once the command is being ended: a paused reader would keep us from reading
    // the keeper's last message.
    if let Some(HeldOutput { reader, bytes }) = held {
        tokio::select! {
            biased;
            () = stopping.wait() => *sink = Sink::Discard,
            _ = reader.send(bytes) => {}
        }
    }
    Ok(())
}

fn sink_kind(sink: &Sink) -> SinkKind {
    match sink {
        Sink::Discard => SinkKind::Discard,
        Sink::Collect { limit, .. } => SinkKind::Collect(*limit),
        Sink::Tail(_) => SinkKind::Tail,
        Sink::Stream(_) => SinkKind::Stream,
    }
}
