//! Owns the keeper's side of a request.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use tokio::sync::{Semaphore, mpsc};

use super::{
    INPUT_WINDOW_PIECES, KeeperReply, KeeperRequest, KeptReader, KeptWriter, PIECE_BYTES,
    PIECES_PER_ACK, STDERR, STDIN, STDOUT, SinkKind, json_content, send_json, unexpected_message,
};
use crate::base::codec::parse_request;
use crate::base::error::{Error, Result};
use crate::ssh::command::Terminal;
use crate::ssh::request::CommandRequest;
use crate::ssh::running::{Control, RunningCommand};
use crate::ssh::sink::Sink;
use crate::ssh::{ChildOutput, Session, signalling};

/// How far the caller of a command on a shared connection may fall behind before the command has to wait: up to 64 MiB.
const SHARED_BACKLOG_PACKETS: usize = 1024;

/// Answers one request. A caller that hangs up ends its command.
pub(crate) async fn serve(
    session: &Session,
    reader: &mut dyn KeptReader,
    writer: &mut dyn KeptWriter,
) -> Result<()> {
    // Input that is broken off must not look complete.
    let ((feed, fed), is_unfinished) = (mpsc::channel(2), Arc::new(AtomicBool::new(true)));
    let (request, streams) = match parse_request(json_content(&reader.receive().await?)?)? {
        KeeperRequest::Signal(mark, signals) => {
            return send_json(writer, &signalling::send(session, &mark, &signals).await).await;
        }
        KeeperRequest::DropSilent(limit) => {
            session.drop_silent_connections(limit).await;
            return send_json(writer, &Ok::<_, Error>(())).await;
        }
        KeeperRequest::Run {
            text,
            agent,
            mark,
            preamble,
            label,
            terminal,
            has_input,
            sinks,
            alone,
            drained,
            checks_login,
        } => {
            let [(stdout, output), (stderr, errors)] =
                sinks.each_ref().map(|kind| create_sink(kind, drained));
            let request = CommandRequest {
                text,
                agent: agent.map(|usage| *usage),
                mark,
                preamble,
                label,
                terminal: terminal.map(|(term, columns, rows)| Terminal { term, columns, rows }),
                input: has_input.then_some(Box::new(ChildOutput::new(fed, is_unfinished.clone()))),
                stdout,
                stderr,
                timeout: None,
                alone,
                drained,
                skips_transcript: true,
                checks_login,
            };
            (request, [output, errors])
        }
    };
    let command = RunningCommand::start(session, request);
    let ((inbox, mut arrived), taken) =
        (mpsc::channel::<Bytes>(INPUT_WINDOW_PIECES), Semaphore::new(0));
    let feeding = async {
        while let Some(piece) = arrived.recv().await {
            if piece.is_empty() {
                is_unfinished.store(false, Ordering::Release);
                break;
            }
            taken.add_permits(feed.send(piece).await.is_ok().into());
        }
        drop(feed);
        std::future::pending().await
    };
    tokio::select! {
        // A caller may say how to end its command and leave at once. That must be read before a write to it fails.
        biased;
        Err(error) = receive_from_caller(reader, inbox, command.control.clone()) => Err(error),
        told = send_to_caller(writer, command, streams, &taken) => told,
        never = feeding => never,
    }
}

async fn receive_from_caller(
    reader: &mut dyn KeptReader,
    inbox: mpsc::Sender<Bytes>,
    control: mpsc::UnboundedSender<Control>,
) -> Result<!> {
    loop {
        match reader.receive().await? {
            (STDIN, piece) if piece.len() <= PIECE_BYTES => {
                inbox.try_send(piece).map_err(|_| unexpected_message())?;
            }
            part => drop(control.send(parse_request(json_content(&part)?)?)),
        }
    }
}

/// Sends the command's start, all its output, and its end, in that order.
async fn send_to_caller(
    writer: &mut dyn KeptWriter,
    mut command: RunningCommand,
    [mut output, mut errors]: [mpsc::Receiver<Bytes>; 2],
    taken: &Semaphore,
) -> Result<()> {
    if let Some(started) = command.started.take()
        && started.await.is_ok()
    {
        send_json(writer, &KeeperReply::Started).await?;
    }
    let mut ended = None;
    let ended = loop {
        if let Some(ended) = ended.take_if(|_| output.is_empty() && errors.is_empty()) {
            break ended;
        }
        tokio::select! {
            Some(piece) = output.recv() => send_in_pieces(writer, STDOUT, &piece).await?,
            Some(piece) = errors.recv() => send_in_pieces(writer, STDERR, &piece).await?,
            Ok(pieces) = taken.acquire_many(PIECES_PER_ACK as u32) => {
                pieces.forget();
                send_json(writer, &KeeperReply::Taken).await?;
            }
            end = command.ended(), if ended.is_none() => ended = Some(end),
        }
    };
    if let Ok(end) = &ended {
        send_in_pieces(writer, STDOUT, &end.stdout).await?;
        send_in_pieces(writer, STDERR, &end.stderr).await?;
    }
    let is_cut = command.lost().load(Ordering::Acquire);
    send_json(writer, &KeeperReply::Ended { status: ended.map(|end| end.status), is_cut }).await
}

async fn send_in_pieces(writer: &mut dyn KeptWriter, kind: u8, bytes: &[u8]) -> Result<()> {
    for piece in bytes.chunks(PIECE_BYTES) {
        writer.send(kind, piece).await?;
    }
    Ok(())
}

fn create_sink(kind: &SinkKind, drained: bool) -> (Sink, mpsc::Receiver<Bytes>) {
    let (stream, pieces) = mpsc::channel(if drained { SHARED_BACKLOG_PACKETS } else { 4 });
    let sink = match *kind {
        SinkKind::Discard => Sink::Discard,
        SinkKind::Collect(limit) => Sink::Collect { bytes: Vec::new(), limit },
        SinkKind::Tail => Sink::Tail(Vec::new()),
        SinkKind::Stream => Sink::Stream(stream),
    };
    (sink, pieces)
}
