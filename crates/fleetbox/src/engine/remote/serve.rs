//! The server side of a remote engine: it accepts HTTP/2 streams on one byte stream, and runs each request in a task.
//!
//! The path of a stream's request says what kind of stream it is. There is no authentication here. That is the
//! transport's job, and whoever can write to the byte stream has all the rights of this process.

use tokio::io::{AsyncRead, AsyncWrite};

use super::stream::{self, ServerMessage, StreamReader, StreamWriter, broken};
use super::{blob, login, ports, relay};
use crate::base::codec::garbled;
use crate::base::erased::task::TaskSet;
use crate::base::error::Result;
use crate::base::progress::{Listeners, ProgressSink};
use crate::engine::calls::EngineCall;
use crate::engine::local::LocalEngine;
use crate::store::paths::Paths;

/// How many progress events are queued for a caller that is not reading. Further ones are dropped, because a progress
/// callback cannot wait, and the queue must not grow without limit.
const EVENTS_MAX: usize = 16 << 10;

/// Serves one caller. `allows` filters the engine operations, which only the fuzzer needs.
///
/// When the byte stream ends, all operations are cancelled and the VMs that the caller kept running are released, just
/// as if a local caller had died.
pub(super) async fn serve(
    io: impl AsyncRead + AsyncWrite + Unpin,
    paths: Paths,
    allows: fn(&EngineCall) -> bool,
) -> Result<()> {
    let mut settings = h2::server::Builder::new();
    settings
        .initial_window_size(stream::STREAM_WINDOW_BYTES)
        .initial_connection_window_size(stream::CONNECTION_WINDOW_BYTES)
        .max_frame_size(stream::FRAME_BYTES)
        .max_header_list_size(1024)
        .max_concurrent_streams(stream::STREAMS_MAX)
        // A caller resets streams all the time, by dropping them. h2's default limits would treat that as an attack.
        .max_pending_accept_reset_streams(stream::STREAMS_MAX as usize)
        .max_local_error_reset_streams(None);

    let mut tasks = TaskSet::new();
    let accept_streams = async {
        let mut connection = settings.handshake(io).await?;
        while let Some((request, mut response)) = connection.accept().await.transpose()? {
            while tasks.try_join_next().is_some() {}

            // The response's headers carry no information, so they are sent at once. Results and errors go in its body.
            let Ok(response_body) = response.send_response(ureq::http::Response::new(()), false)
            else {
                continue;
            };
            let paths = paths.clone();
            let (head, request_body) = request.into_parts();
            let mut reader = StreamReader::for_request(request_body);
            let mut writer = StreamWriter(response_body);
            tasks.spawn(async move {
                let kind = head.uri.path();
                let served = dispatch(kind, paths, allows, &mut reader, &mut writer).await;
                if let Err(error) = served {
                    drop(writer.message(&ServerMessage::Failed(error)).await);
                }
                writer.end();
            });
        }
        Ok::<_, h2::Error>(())
    };
    let ended = accept_streams.await;
    tasks.shutdown().await;

    // An I/O error only means that the caller is gone. Any other error is a violation of the protocol.
    match ended {
        Err(e) if !e.is_io() => Err(broken(e)),
        _ => Ok(()),
    }
}

async fn dispatch(
    kind: &str,
    paths: Paths,
    allows: fn(&EngineCall) -> bool,
    reader: &mut StreamReader,
    writer: &mut StreamWriter,
) -> Result<()> {
    match kind {
        "/call" => call(paths, allows, reader, writer).await,
        "/holder" => relay::serve(&paths, reader, writer).await,
        "/login" => login::serve_login(&paths, reader).await,
        "/command" => login::serve_command(&paths, reader, writer).await,
        "/lend" => ports::serve_lent(reader, writer).await,
        "/socket" => ports::serve_socket(&paths, reader, writer).await,
        "/blob" => blob::receive(&paths, reader, writer).await,
        _ => Err(garbled("unknown stream type")),
    }
}

/// Runs one engine operation. Its progress events are sent as messages, followed by its answer as data.
async fn call(
    paths: Paths,
    allows: fn(&EngineCall) -> bool,
    reader: &mut StreamReader,
    writer: &mut StreamWriter,
) -> Result<()> {
    let call: EngineCall = reader.message().await?;
    if !allows(&call) {
        return Err(garbled("the operation is not allowed"));
    }

    // The caller has one progress sink for each VM. Each event carries the VM's index, so that it reaches the right
    // one. Only a cluster's start reports on several VMs.
    let (event_sender, mut events) = tokio::sync::mpsc::channel(EVENTS_MAX);
    let vm_count =
        if let EngineCall::start_cluster { plan } = &call { plan.requests.len() } else { 1 };
    let sinks = (0..vm_count).map(|index| {
        let sender = event_sender.clone();
        ProgressSink::new(move |event| drop(sender.try_send(ServerMessage::Event(index, event))))
    });
    let engine = LocalEngine { paths, listeners: Listeners(sinks.collect()) };

    let mut operation = Box::pin(call.run(&engine));
    let result = loop {
        tokio::select! {
            result = &mut operation => break result,
            Some(event) = events.recv() => writer.message(&event).await?,
            // The caller has lost interest. Returning cancels the operation.
            () = writer.dropped() => return Ok(()),
        }
    };
    // The caller stops reading at the answer, so the remaining events must come first.
    while let Ok(event) = events.try_recv() {
        writer.message(&event).await?;
    }

    let answer = result?;
    writer.data(&answer.value).await?;
    // `answer` owns the locks that the operation took, so they are held until the caller ends the stream.
    reader.ended().await;
    Ok(())
}
