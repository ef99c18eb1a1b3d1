//! Owns a caller's connection to a remote engine. A process has one for each address, made at the first request and again
//! after it was lost.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use h2::client::SendRequest;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;

use super::activity::LinkActivity;
use super::caller;
use super::pod::PodRoute;
use super::ports::LinkPorts;
use super::resume::{Resumable, SessionHello};
use super::route::HostRoute;
use super::stream::{self, ServerMessage, StreamPart, StreamReader, StreamWriter, broken};
use super::transport::runtime;
use crate::base::codec::{garbled, parse_reply};
use crate::base::env;
use crate::base::erased::task;
use crate::base::error::wire::WireError;
use crate::base::error::{Blame, Error, ErrorKind, Result};
use crate::base::mutex::unpoisoned;
use crate::base::progress::{Listeners, Progress, ProgressSink};
use crate::engine::answer::Leased;
use crate::model::caller::CallerSpec;
use crate::model::spec::Name;

const DEFAULT_GRACE: Duration = Duration::from_secs(30);

pub(in crate::engine) struct HostLink {
    pub(in crate::engine) address: String,
    pub(in crate::engine) route: HostRoute,
    pub(in crate::engine) activity: LinkActivity,
    /// Hears what is done to provide an engine.
    progress: Mutex<ProgressSink>,
    pub(super) ports: Mutex<LinkPorts>,
    current: Mutex<Option<watch::Receiver<LinkState>>>,
    /// The specs with files that this process has named for VMs. A later boot reads the files again.
    pub(super) caller_specs: Mutex<BTreeMap<Name, Arc<CallerSpec>>>,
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

impl HostLink {
    /// This process's link to the host.
    pub(super) fn shared(address: &str, route: HostRoute) -> Arc<Self> {
        static LINKS: Mutex<BTreeMap<String, Arc<HostLink>>> = Mutex::new(BTreeMap::new());
        let new = Self {
            address: address.to_owned(),
            route,
            activity: LinkActivity::default(),
            progress: Mutex::default(),
            ports: Mutex::default(),
            current: Mutex::default(),
            caller_specs: Mutex::default(),
        };
        unpoisoned(&LINKS).entry(new.name()).or_insert_with(|| Arc::new(new)).clone()
    }

    /// Identifies the host, in listings and errors too.
    pub(in crate::engine) fn name(&self) -> String {
        self.route.pod().map_or_else(|| self.address.clone(), PodRoute::to_string)
    }

    /// How long the host has left a connection attempt unanswered.
    pub(in crate::engine) fn silent_for(&self) -> Duration {
        if self.is_up() { Duration::ZERO } else { self.activity.silent_for() }
    }

    fn is_up(&self) -> bool {
        unpoisoned(&self.current)
            .as_ref()
            .is_some_and(|state| matches!(*state.borrow(), LinkState::Up(_)))
    }

    /// The next connection tells them what it waits for.
    pub(super) fn set_connect_listener(&self, listeners: &Listeners) {
        if !self.is_up() {
            *unpoisoned(&self.progress) = listeners.of(0);
        }
    }

    /// Runs an operation. The engine keeps what it has taken for the answer until the lease is dropped.
    pub(in crate::engine) async fn call<T: DeserializeOwned>(
        self: &Arc<Self>,
        call: &impl Serialize,
        listeners: &Listeners,
    ) -> Result<Leased<T>> {
        self.set_connect_listener(listeners);
        let mut stream = self.open("call", call).await?;
        let answer = self.answer(&mut stream.reader, listeners).await?;
        Ok(Leased::new(parse_reply(&answer).map_err(|e| self.with_host_context(e))?, stream))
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
            _ => return Err(Error::new(ErrorKind::Internal, "a connection task died")),
        };
        let opened = async {
            let mut stream = open(requests, kind).await?;
            stream.writer.message(first).await.map(|()| stream)
        };
        self.explain_failure(opened.await).await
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
                    Some(StreamPart::Message(text)) => Some(parse_reply(&text)?),
                    None => None,
                };
                match said {
                    Some(ServerMessage::Event(place, event)) => {
                        forward_event(&listeners.of(place), event)
                    }
                    Some(ServerMessage::Failed(error)) => {
                        return Ok(Err(self.with_host_in_hint(error)));
                    }
                    _ => return Err(garbled("a response is missing")),
                }
            }
        };
        self.explain_failure(answered.await).await?
    }

    /// Replaces the error of a stream by that of its connection, which knows the cause.
    pub(super) async fn explain_failure<T>(&self, result: Result<T>) -> Result<T> {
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
            Some(tokio::time::timeout(Duration::from_secs(30), down).await.ok()?.ok()?.clone())
        });
        match down.await {
            Ok(Some(LinkState::Down(error))) => Err((*error).into()),
            _ => Err(self.with_host_context(error)),
        }
    }

    /// Says on which host a problem of the host is to be mended. The message stays that of a local engine.
    fn with_host_in_hint(&self, error: Error) -> Error {
        if error.kind().blame() != Blame::Host {
            return error;
        }
        let hint = error
            .hint_text()
            .map_or(format!("check the host {self}"), |hint| format!("on the host {self}: {hint}"));
        error.hint(hint)
    }

    fn with_host_context(&self, error: Error) -> Error {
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
            let link = self.clone();
            let (state, watched) = watch::channel(LinkState::Connecting);
            self.activity.restart_clock();
            task::spawn_on(runtime(), async move {
                let Err(error) = link.run(&state).await;
                state.send_replace(LinkState::Down(Box::new(
                    (&link.with_host_context(error)).into(),
                )));
            });
            watched
        };
        current.get_or_insert_with(connect).clone()
    }

    async fn run(&self, state: &watch::Sender<LinkState>) -> Result<!> {
        let progress = std::mem::take(&mut *unpoisoned(&self.progress));
        let grace = env::duration(env::HOST_GRACE)?;
        let hello = SessionHello {
            id: getrandom::u64().map_err(std::io::Error::from)?,
            resumes: false,
            grace: grace
                .unwrap_or(DEFAULT_GRACE)
                .clamp(Duration::from_secs(1), Duration::from_hours(24)),
        };
        let first = self.connect(hello, &progress).await?;
        drop(progress);
        let (resumable, stream) = Resumable::new();
        // The exit drops the multiplexer's stream, and then waits while `carry` sends the farewell.
        let mut exit = caller::ExitWatch::new();
        let driven =
            exit.run(drive(stream, |requests| drop(state.send_replace(LinkState::Up(requests)))));
        let (Err(own), carried) = tokio::join!(driven, self.carry(resumable, first, hello));
        Err(carried.err().unwrap_or(own))
    }
}

impl fmt::Display for HostLink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{}\"", self.name())
    }
}

/// Runs the multiplexer until its stream ends.
pub(super) async fn drive(
    io: impl AsyncRead + AsyncWrite + Unpin,
    up: impl FnOnce(SendRequest<Bytes>),
) -> Result<!> {
    let mut settings = h2::client::Builder::new();
    settings
        .initial_window_size(stream::STREAM_WINDOW_BYTES)
        .initial_connection_window_size(stream::CONNECTION_WINDOW_BYTES)
        .max_frame_size(stream::FRAME_BYTES)
        .max_header_list_size(1024)
        .enable_push(false)
        .max_local_error_reset_streams(None);
    let (requests, connection) = settings.handshake(io).await.map_err(broken)?;
    up(requests);
    connection.await.map_err(broken)?;
    Err(Error::new(ErrorKind::HostUnreachable, "the stream ended"))
}

pub(super) async fn open(requests: SendRequest<Bytes>, kind: &str) -> Result<OpenStream> {
    let request = ureq::http::Request::post(format!("http://engine/{kind}"))
        .body(())
        .map_err(std::io::Error::other)?;
    let sent = requests.ready().await.and_then(|mut ready| ready.send_request(request, false));
    let (response, body) = sent.map_err(broken)?;
    Ok(OpenStream { reader: StreamReader::for_response(response), writer: StreamWriter(body) })
}

/// Passes an event on. A note is also logged.
fn forward_event(sink: &ProgressSink, event: Progress) {
    match event {
        Progress::Note(text) => sink.note(text),
        event => sink.send(event),
    }
}
