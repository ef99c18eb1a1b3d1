//! Owns a caller's connection to a remote engine. A process has one for each address, made at the first request and again
//! after it was lost.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use h2::client::SendRequest;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::runtime::Handle;
use tokio::sync::watch;

use super::greeting;
use super::stream::{
    self, ServerWord, StreamPart, StreamReader, StreamWriter, broken, garbled, parse,
};
use super::transport::TransportChild;
use crate::base::background;
use crate::base::error::wire::WireError;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::mutex::unpoisoned;
use crate::base::progress::{Listeners, Progress, ProgressSink};
use crate::base::untrusted::console::harmless;
use crate::model::spec::{Name, VmSpec};

const PING_EVERY: Duration = Duration::from_secs(15);
const PING_TIMEOUT: Duration = Duration::from_mins(2);

pub(in crate::engine) struct HostLink {
    address: String,
    current: Mutex<Option<watch::Receiver<LinkState>>>,
    /// The specs with files that this process has named for VMs. A later boot reads the files again.
    pub(super) named: Mutex<BTreeMap<Name, VmSpec>>,
}

#[derive(Clone)]
enum LinkState {
    Connecting,
    Up(SendRequest<Bytes>),
    Down(Box<WireError>),
}

/// A stream of the caller. Dropping it ends the work on the other side.
pub(in crate::engine) struct OpenStream {
    pub(super) reader: StreamReader,
    pub(super) writer: StreamWriter,
}

/// The thread of all links. No caller's code runs there, so any caller may block on an answer.
pub(super) fn runtime() -> &'static Handle {
    static RUNTIME: OnceLock<Handle> = OnceLock::new();
    RUNTIME.get_or_init(|| background::start("fleetbox-link"))
}

impl HostLink {
    pub(in crate::engine) fn to(address: &str) -> Result<Arc<Self>> {
        static LINKS: Mutex<BTreeMap<String, Arc<HostLink>>> = Mutex::new(BTreeMap::new());
        if address.strip_prefix("exec:").is_none_or(|line| line.trim().is_empty()) {
            return Err(Error::new(
                ErrorKind::InvalidSetting,
                format!("\"{address}\" is not the address of a host"),
            )
            .hint("write exec: and a line of shell that runs `fleetbox serve --stdio`"));
        }
        let new = || {
            Arc::new(Self {
                address: address.to_owned(),
                current: <_>::default(),
                named: <_>::default(),
            })
        };
        Ok(unpoisoned(&LINKS).entry(address.to_owned()).or_insert_with(new).clone())
    }

    /// Runs an operation. The engine keeps what it has taken for the answer until the stream is dropped.
    pub(in crate::engine) async fn call<T: DeserializeOwned>(
        self: &Arc<Self>,
        call: &impl Serialize,
        listeners: &Listeners,
    ) -> Result<(T, OpenStream)> {
        let mut stream = self.open("call", call).await?;
        let answer = self.answer(&mut stream.reader, listeners).await?;
        Ok((parse(&answer).map_err(|e| self.about(e))?, stream))
    }

    /// Opens a stream of that kind with its first message.
    pub(super) async fn open(
        self: &Arc<Self>,
        kind: &str,
        first: &impl Serialize,
    ) -> Result<OpenStream> {
        let mut state = self.state();
        let state = state
            .wait_for(|state| !matches!(state, LinkState::Connecting))
            .await
            .map(|state| state.clone());
        let requests = match state {
            Ok(LinkState::Up(requests)) => requests,
            Ok(LinkState::Down(error)) => return Err((*error).into()),
            _ => return Err(Error::new(ErrorKind::Internal, "the task of a connection died")),
        };
        let opened = async {
            let mut stream = open(requests, kind).await?;
            stream.writer.message(first).await.map(|()| stream)
        };
        self.explained(opened.await).await
    }

    /// Passes on the events of a stream until its answer comes.
    pub(super) async fn answer(
        &self,
        reader: &mut StreamReader,
        listeners: &Listeners,
    ) -> Result<Bytes> {
        let answered = async {
            loop {
                let said = match reader.next().await? {
                    Some(StreamPart::Data(answer)) => return Ok(Ok(answer)),
                    Some(StreamPart::Message(text)) => Some(parse(&text)?),
                    None => None,
                };
                match said {
                    Some(ServerWord::Event(place, event)) => tell(&listeners.of(place), event),
                    Some(ServerWord::Failed(error)) => return Ok(Err(error)),
                    _ => return Err(garbled("an answer is missing")),
                }
            }
        };
        self.explained(answered.await).await?
    }

    /// Replaces the error of a stream by that of its connection, which knows the cause.
    pub(super) async fn explained<T>(&self, result: Result<T>) -> Result<T> {
        let error = match result {
            Ok(done) => return Ok(done),
            Err(error) => error,
        };
        let state = unpoisoned(&self.current)
            .clone()
            .filter(|_| error.kind() == ErrorKind::HostUnreachable);
        let down = runtime().spawn(async move {
            let mut state = state?;
            let down = state.wait_for(|state| matches!(state, LinkState::Down(_)));
            Some(tokio::time::timeout(Duration::from_secs(5), down).await.ok()?.ok()?.clone())
        });
        match down.await {
            Ok(Some(LinkState::Down(error))) => Err((*error).into()),
            _ => Err(self.about(error)),
        }
    }

    fn about(&self, error: Error) -> Error {
        let error = error.within(format!("cannot use the host {self}"));
        if error.hint_text().is_some() {
            error
        } else {
            error.hint("check that the host can be reached, and try again")
        }
    }

    fn state(self: &Arc<Self>) -> watch::Receiver<LinkState> {
        let mut current = unpoisoned(&self.current);
        current.take_if(|state| matches!(*state.borrow(), LinkState::Down(_)));
        let connect = || {
            let (link, (state, watched)) = (self.clone(), watch::channel(LinkState::Connecting));
            runtime().spawn(async move {
                let Err(error) = link.run(&state).await;
                state.send_replace(LinkState::Down(Box::new((&link.about(error)).into())));
            });
            watched
        };
        current.get_or_insert_with(connect).clone()
    }

    async fn run(&self, state: &watch::Sender<LinkState>) -> Result<std::convert::Infallible> {
        let mut command = tokio::process::Command::new("/bin/sh");
        command.args(["-c", self.address.trim_start_matches("exec:")]);
        let (child, mut io) = TransportChild::start(command)?;
        let driven = async move {
            greeting::exchange(&mut io).await?;
            drive(io, |requests| drop(state.send_replace(LinkState::Up(requests)))).await
        };
        let Err(error) = driven.await;
        Err(child.explain(error).await)
    }
}

impl fmt::Display for HostLink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{}\"", self.address)
    }
}

/// Runs the multiplexer until its stream ends or stalls.
pub(super) async fn drive(
    io: impl AsyncRead + AsyncWrite + Unpin,
    up: impl FnOnce(SendRequest<Bytes>),
) -> Result<std::convert::Infallible> {
    let mut settings = h2::client::Builder::new();
    settings
        .initial_window_size(stream::WINDOW_BYTES)
        .initial_connection_window_size(stream::WINDOWS_BYTES)
        .max_frame_size(stream::FRAME_BYTES)
        .max_header_list_size(1024)
        .enable_push(false)
        .max_local_error_reset_streams(None);
    let (requests, mut connection) = settings.handshake(io).await.map_err(broken)?;
    let mut pings = connection.ping_pong();
    up(requests);
    let stalled = async {
        while let Some(pings) = &mut pings {
            tokio::time::sleep(PING_EVERY).await;
            if tokio::time::timeout(PING_TIMEOUT, pings.ping(h2::Ping::opaque())).await.is_err() {
                break;
            }
        }
    };
    let message = tokio::select! {
        ended = connection => ended.map(|()| "the stream ended").map_err(broken)?,
        () = stalled => "it has stopped answering",
    };
    Err(Error::new(ErrorKind::HostUnreachable, message))
}

pub(super) async fn open(requests: SendRequest<Bytes>, kind: &str) -> Result<OpenStream> {
    let request = ureq::http::Request::post(format!("http://engine/{kind}"))
        .body(())
        .map_err(std::io::Error::other)?;
    let sent = requests.ready().await.and_then(|mut ready| ready.send_request(request, false));
    let (response, body) = sent.map_err(broken)?;
    Ok(OpenStream { reader: StreamReader::of_response(response), writer: StreamWriter(body) })
}

/// The texts of events reach a terminal.
fn tell(sink: &ProgressSink, mut event: Progress) {
    if let Progress::Note(text) | Progress::Output(text) | Progress::Step { text, .. } = &mut event
    {
        *text = harmless(text.as_bytes());
    }
    match event {
        Progress::Note(text) => sink.note(text),
        event => sink.send(event),
    }
}
