//! The server side of the keeper protocol: reads one request, runs it on this process's session, and relays the
//! command's input, output and exit status. A *keeper* keeps an SSH connection to a guest open, so that its callers
//! need not log in.
//!
//! Input passes through two queues. The first is as large as the caller's *input window* (how much it may send without
//! an acknowledgement), so reading from the caller never blocks, and control messages always get through. The second
//! leads to the command, and a piece is acknowledged once it has moved there.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use tokio::sync::{Semaphore, mpsc};

use super::{
    INPUT_WINDOW_PIECES, KeeperReader, KeeperReply, KeeperRequest, KeeperWriter, PIECE_BYTES,
    PIECES_PER_ACK, STDERR, STDIN, STDOUT, SinkKind, json_content, send_json, unexpected_message,
};
use crate::base::codec::parse_request;
use crate::base::error::{Error, Result};
use crate::ssh::command::Terminal;
use crate::ssh::input::Input;
use crate::ssh::request::CommandRequest;
use crate::ssh::running::{CommandEnd, Control, RunningCommand};
use crate::ssh::sink::Sink;
use crate::ssh::{ChildOutput, Session, signalling};

/// How many packets of streamed output are queued for the caller before the command has to wait.
const BACKLOG_PACKETS: usize = 4;
/// The backlog of a command on a shared connection, which should not have to wait: up to 64 MiB.
const SHARED_BACKLOG_PACKETS: usize = 1024;
/// The length of the input queue that leads to the command.
const STDIN_QUEUE_PIECES: usize = 2;

/// Serves one request. If the caller disconnects, its command is ended.
pub(crate) async fn serve(
    session: &Session,
    reader: &mut dyn KeeperReader,
    writer: &mut dyn KeeperWriter,
) -> Result<()> {
    let (stdin_sender, stdin_receiver) = mpsc::channel(STDIN_QUEUE_PIECES);
    // Until the caller sends end-of-file, the end of that queue is a read error, so that truncated input does not look
    // complete to the command.
    let is_input_unfinished = Arc::new(AtomicBool::new(true));

    let (request, streams) = match parse_request(json_content(&reader.receive().await?)?)? {
        KeeperRequest::Signal(mark, signals) => {
            let result = signalling::send(session, &mark, &signals).await;
            return send_json(writer, &result).await;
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
            let (stdout, stdout_packets) = create_sink(&sinks[0], drained);
            let (stderr, stderr_packets) = create_sink(&sinks[1], drained);
            // `ChildOutput` serves as a reader for any queue of packets.
            let stdin: Input =
                Box::new(ChildOutput::new(stdin_receiver, is_input_unfinished.clone()));
            let request = CommandRequest {
                text,
                agent: agent.map(|usage| *usage),
                mark,
                preamble,
                label,
                terminal: terminal.map(|(term, columns, rows)| Terminal { term, columns, rows }),
                input: has_input.then_some(stdin),
                stdout,
                stderr,
                // The caller enforces the timeout, and keeps the transcript.
                timeout: None,
                alone,
                drained,
                skips_transcript: true,
                checks_login,
            };
            (request, [stdout_packets, stderr_packets])
        }
    };
    let command = RunningCommand::start(session, request);

    let (window_sender, mut window_receiver) = mpsc::channel::<Bytes>(INPUT_WINDOW_PIECES);
    // This semaphore is a counter that can be awaited: one permit for each piece that still has to be acknowledged.
    let taken_pieces = Semaphore::new(0);
    let feeding = async {
        while let Some(piece) = window_receiver.recv().await {
            if piece.is_empty() {
                is_input_unfinished.store(false, Ordering::Release);
                break;
            }
            // If the command takes no more input, nothing is acknowledged, so the caller soon stops sending.
            if stdin_sender.send(piece).await.is_ok() {
                taken_pieces.add_permits(1);
            }
        }
        // This ends the command's input. Its output must still be relayed, so do not finish the `select!` below.
        drop(stdin_sender);
        std::future::pending().await
    };

    tokio::select! {
        // A caller may send the message that ends its command and disconnect at once. Reading comes first, so that we
        // see that message before a write to the caller fails.
        biased;
        Err(error) = receive_from_caller(reader, window_sender, command.control.clone()) => Err(error),
        result = send_to_caller(writer, command, streams, &taken_pieces) => result,
        never = feeding => never,
    }
}

/// Passes on the caller's input and control messages, until the caller disconnects or breaks the protocol.
async fn receive_from_caller(
    reader: &mut dyn KeeperReader,
    input_window: mpsc::Sender<Bytes>,
    control: mpsc::UnboundedSender<Control>,
) -> Result<!> {
    loop {
        match reader.receive().await? {
            (STDIN, piece) if piece.len() <= PIECE_BYTES => {
                // The queue only overflows if the caller ignores its window.
                input_window.try_send(piece).map_err(|_| unexpected_message())?;
            }
            part => {
                let message: Control = parse_request(json_content(&part)?)?;
                // An error means that the command has already ended.
                let _ = control.send(message);
            }
        }
    }
}

/// Sends the command's start, all its output, and its end, in that order.
async fn send_to_caller(
    writer: &mut dyn KeeperWriter,
    mut command: RunningCommand,
    [mut stdout, mut stderr]: [mpsc::Receiver<Bytes>; 2],
    taken_pieces: &Semaphore,
) -> Result<()> {
    if let Some(started) = command.started.take()
        && started.await.is_ok()
    {
        send_json(writer, &KeeperReply::Started).await?;
    }

    // Relay streamed output while the command runs. Some may still be queued when it ends, so go on until the queues
    // are empty too.
    let mut ended: Option<Result<CommandEnd>> = None;
    let result = loop {
        if stdout.is_empty()
            && stderr.is_empty()
            && let Some(result) = ended.take()
        {
            break result;
        }
        tokio::select! {
            Some(piece) = stdout.recv() => send_in_pieces(writer, STDOUT, &piece).await?,
            Some(piece) = stderr.recv() => send_in_pieces(writer, STDERR, &piece).await?,
            Ok(permits) = taken_pieces.acquire_many(PIECES_PER_ACK as u32) => {
                permits.forget();
                send_json(writer, &KeeperReply::Taken).await?;
            }
            result = command.ended(), if ended.is_none() => ended = Some(result),
        }
    };

    // Output that was collected rather than streamed is only available now.
    if let Ok(end) = &result {
        send_in_pieces(writer, STDOUT, &end.stdout).await?;
        send_in_pieces(writer, STDERR, &end.stderr).await?;
    }
    let is_cut = command.lost().load(Ordering::Acquire);
    send_json(writer, &KeeperReply::Ended { status: result.map(|end| end.status), is_cut }).await
}

async fn send_in_pieces(writer: &mut dyn KeeperWriter, kind: u8, bytes: &[u8]) -> Result<()> {
    for piece in bytes.chunks(PIECE_BYTES) {
        writer.send(kind, piece).await?;
    }
    Ok(())
}

/// Returns the sink for one output stream, and the queue that gets its packets. Only a stream's queue is ever used.
/// `drained` is the caller's promise to read without pause. Such a command shares its connection with others, so it
/// gets a longer queue.
fn create_sink(kind: &SinkKind, drained: bool) -> (Sink, mpsc::Receiver<Bytes>) {
    let backlog = if drained { SHARED_BACKLOG_PACKETS } else { BACKLOG_PACKETS };
    let (sender, receiver) = mpsc::channel(backlog);
    let sink = match *kind {
        SinkKind::Discard => Sink::Discard,
        SinkKind::Collect(limit) => Sink::Collect { bytes: Vec::new(), limit },
        SinkKind::Tail => Sink::Tail(Vec::new()),
        SinkKind::Stream => Sink::Stream(sender),
    };
    (sink, receiver)
}
