//! Owns the caller's side of a request to a keeper. It must not trust the keeper with any limit, or send a request twice.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::io::AsyncReadExt;
use tokio::sync::{Semaphore, SetOnce, mpsc, oneshot};

use super::{
    INPUT_WINDOW_PIECES, KeeperReply, KeeperRequest, KeptWire, KeptWriter, PIECE_BYTES,
    PIECES_PER_ACK, STDERR, STDIN, STDOUT, SinkKind, json_content, send_json, unexpected_message,
};
use crate::base::codec::parse_reply;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::outcome::output::ExitStatus;
use crate::ssh::command::Terminal;
use crate::ssh::input::Input;
use crate::ssh::request::CommandRequest;
use crate::ssh::running::{self, CommandEnd, Control};
use crate::ssh::session::Session;
use crate::ssh::sink::Sink;

/// More than a keeper needs to give up ending a command in a guest that stands still.
const STOP_TIMEOUT: Duration = Duration::from_secs(90);

/// Sends a request whose answer is only its outcome.
pub(in crate::ssh) async fn ask(
    (mut reader, mut writer): KeptWire,
    request: &KeeperRequest,
) -> Result<()> {
    let asked = async {
        drop(send_json(&mut *writer, request).await);
        parse_reply(json_content(&reader.receive().await?)?)?
    };
    tokio::time::timeout(STOP_TIMEOUT, asked).await.map_err(|_| not_responding())?
}

fn not_responding() -> Error {
    Error::new(
        ErrorKind::ConnectionLost,
        "the process that keeps the SSH connection open is not responding",
    )
}

pub(in crate::ssh) async fn run(
    (mut reader, mut writer): KeptWire,
    session: &Session,
    request: CommandRequest,
    (mut control, started): (mpsc::UnboundedReceiver<Control>, oneshot::Sender<()>),
    lost: &AtomicBool,
) -> Result<CommandEnd> {
    let CommandRequest { label, input, mut stdout, mut stderr, timeout, .. } = request;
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
    let (room, ending, mut late) = (Semaphore::new(INPUT_WINDOW_PIECES), SetOnce::new(), None);
    // The reader tells why a write fails.
    let sending = async {
        let steered = async {
            drop(send_json(&mut *writer, &request).await);
            forward_input(&mut *writer, &mut control, input, &room).await
        };
        let last = tokio::select! {
            last = steered => last,
            error = running::timeout_error(session, &label, timeout) => {
                late = Some(error);
                Control::End
            }
        };
        let _ = ending.set(());
        let said = async {
            drop(send_json(&mut *writer, &last).await);
            // A keeper on this host outlives its caller, and finishes a hang-up by itself.
            let can_leave = matches!(last, Control::HangUp) && session.keeper().get().is_some();
            if !can_leave {
                std::future::pending::<()>().await;
            }
        };
        drop(tokio::time::timeout(STOP_TIMEOUT, said).await);
    };
    let receiving = async {
        let mut started = Some(started);
        loop {
            let part = reader.receive().await?;
            let (sink, mut held) = (if part.0 == STDOUT { &mut stdout } else { &mut stderr }, None);
            if !matches!(part.0, STDOUT | STDERR) {
                match parse_reply(json_content(&part)?)? {
                    KeeperReply::Started => _ = started.take().map(|started| started.send(())),
                    KeeperReply::Taken if room.available_permits() < INPUT_WINDOW_PIECES => {
                        room.add_permits(PIECES_PER_ACK);
                    }
                    KeeperReply::Taken => return Err(unexpected_message()),
                    KeeperReply::Ended { status, is_cut } => return Ok((status, is_cut)),
                }
            } else if part.1.len() > PIECE_BYTES || sink.put(&mut held, part.1).is_some() {
                return Err(unexpected_message());
            } else if let Some((stream, piece)) = held {
                tokio::select! {
                    biased;
                    () = ending.wait() => *sink = Sink::Discard,
                    _ = stream.send(piece) => {}
                }
            }
        }
    };
    let heard = tokio::select! {
        heard = receiving => heard,
        () = sending => Err(not_responding()),
    };
    let (status, is_cut) = heard.unwrap_or_else(|error| match error.kind() {
        ErrorKind::ConnectionLost | ErrorKind::HostUnreachable => {
            (Err(running::connection_lost(session, &label, &error.line())), true)
        }
        _ => (Err(error.vm(session.vm())), true),
    });
    lost.store(is_cut, Ordering::Release);
    let status = late.map_or(status, Err)?;
    // A signal's name reaches a terminal.
    let status = status.signal().map(ExitStatus::from_signal).unwrap_or(status);
    Ok(CommandEnd { status, stdout: stdout.into_bytes(), stderr: stderr.into_bytes() })
}

/// Sends input and a terminal's sizes, until the command is to be ended. Returns how.
async fn forward_input(
    writer: &mut dyn KeptWriter,
    control: &mut mpsc::UnboundedReceiver<Control>,
    mut input: Option<Input>,
    room: &Semaphore,
) -> Control {
    let mut piece = vec![0; input.as_ref().map_or(0, |_| PIECE_BYTES)];
    loop {
        let read = async {
            let (input, place) = (input.as_mut()?, room.acquire().await.ok()?);
            let count = input.read(&mut piece).await;
            place.forget();
            Some(count)
        };
        tokio::select! {
            next = control.recv() => match next {
                Some(size @ Control::Resize { .. }) => drop(send_json(writer, &size).await),
                last => return last.unwrap_or(Control::End),
            },
            Some(read) = read => match read {
                Ok(count) if writer.send(STDIN, &piece[..count]).await.is_ok() && count > 0 => {}
                _ => input = None,
            },
        }
    }
}

fn sink_kind(sink: &Sink) -> SinkKind {
    match sink {
        Sink::Discard => SinkKind::Discard,
        Sink::Collect { limit, .. } => SinkKind::Collect(*limit),
        Sink::Tail(_) => SinkKind::Tail,
        Sink::Stream(_) => SinkKind::Stream,
    }
}
