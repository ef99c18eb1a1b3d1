//! Owns the dispatcher: a local engine behind one byte stream. Whoever has that stream has the rights of this process.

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

/// Further events are lost while a caller does not read.
const EVENTS_MAX: usize = 16 << 10;

/// When the stream ends, all operations are dropped and all holds released, as if the caller had died on this host.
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
        // A caller drops streams all the time, which a web server would take for an attack.
        .max_pending_accept_reset_streams(stream::STREAMS_MAX as usize)
        .max_local_error_reset_streams(None);
    let mut tasks = TaskSet::new();
    let accepted = async {
        let mut connection = settings.handshake(io).await?;
        while let Some((request, mut response)) = connection.accept().await.transpose()? {
            while tasks.try_join_next().is_some() {}
            let Ok(body) = response.send_response(ureq::http::Response::new(()), false) else {
                continue;
            };
            let paths = paths.clone();
            let (head, request) = request.into_parts();
            let mut reader = StreamReader::for_request(request);
            let mut writer = StreamWriter(body);
            tasks.spawn(async move {
                let served = match head.uri.path() {
                    "/call" => call(paths, allows, &mut reader, &mut writer).await,
                    "/holder" => relay::serve(&paths, &mut reader, &mut writer).await,
                    "/login" => login::serve_login(&paths, &mut reader).await,
                    "/command" => login::serve_command(&paths, &mut reader, &mut writer).await,
                    "/lend" => ports::serve_lent(&mut reader, &mut writer).await,
                    "/socket" => ports::serve_socket(&paths, &mut reader, &mut writer).await,
                    "/blob" => blob::receive(&paths, &mut reader, &mut writer).await,
                    _ => Err(garbled("unknown stream type")),
                };
                if let Err(error) = served {
                    drop(writer.message(&ServerMessage::Failed(error)).await);
                }
                writer.end();
            });
        }
        Ok::<_, h2::Error>(())
    };
    let ended = accepted.await;
    tasks.shutdown().await;
    match ended {
        Err(e) if !e.is_io() => Err(broken(e)),
        _ => Ok(()),
    }
}

async fn call(
    paths: Paths,
    allows: fn(&EngineCall) -> bool,
    reader: &mut StreamReader,
    writer: &mut StreamWriter,
) -> Result<()> {
    let call: EngineCall = Some(reader.message().await?)
        .filter(allows)
        .ok_or_else(|| garbled("the operation is not allowed"))?;
    let (events, mut told) = tokio::sync::mpsc::channel(EVENTS_MAX);
    let machines =
        if let EngineCall::start_cluster { plan } = &call { plan.requests.len() } else { 1 };
    let sinks = (0..machines).map(|place| {
        let events = events.clone();
        ProgressSink::new(move |event| drop(events.try_send(ServerMessage::Event(place, event))))
    });
    let engine = LocalEngine { paths, listeners: Listeners(sinks.collect()) };
    let mut work = Box::pin(call.run(&engine));
    let done = loop {
        tokio::select! {
            done = &mut work => break done,
            Some(event) = told.recv() => writer.message(&event).await?,
            () = writer.dropped() => return Ok(()),
        }
    };
    while let Ok(event) = told.try_recv() {
        writer.message(&event).await?;
    }
    let answer = done?;
    writer.data(&answer.value).await?;
    // The lease lasts until the caller ends the stream.
    reader.ended().await;
    Ok(())
}
