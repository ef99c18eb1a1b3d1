//! A *link* is the caller's HTTP/2 connection to one remote engine. HTTP/2 only serves to multiplex the operations over
//! one byte stream. It was chosen over yamux for its stream resets and limits.
//!
//! A process has one [`HostLink`] for each host. It connects at the first request, and a task on the link thread then
//! drives the connection. `dial` repairs brief outages without the streams noticing. If the connection is lost for
//! good, its open streams fail, and the next request connects again.
//!
//! A *transport* is the child process that carries the connection, such as ssh or kubectl. The *link thread* is a
//! background thread with the runtime for all links.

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

/// The default of `FLEETBOX_HOST_GRACE`: how long a transport may be silent, and how long reconnecting may then take.
const DEFAULT_GRACE: Duration = Duration::from_secs(30);
const GRACE_MIN: Duration = Duration::from_secs(1);
const GRACE_MAX: Duration = Duration::from_hours(24);
/// How long a failed stream waits for its connection to report the cause.
const LINK_ERROR_WAIT: Duration = Duration::from_secs(30);

pub(in crate::engine) struct HostLink {
    pub(in crate::engine) address: String,
    pub(in crate::engine) route: HostRoute,
    pub(in crate::engine) activity: LinkActivity,
    /// Receives the notes of the next connection attempt, such as that it is installing the binary or starting a pod.
    progress: Mutex<ProgressSink>,
    pub(super) ports: Mutex<LinkPorts>,
    /// The state of the latest connection, or `None` before the first request.
    current: Mutex<Option<watch::Receiver<LinkState>>>,
    /// For each VM, the spec in which this process named local files. A later boot uploads those files again.
    pub(super) caller_specs: Mutex<BTreeMap<Name, Arc<CallerSpec>>>,
}

#[derive(Clone)]
enum LinkState {
    Connecting,
    Up(SendRequest<Bytes>),
    Down(Box<WireError>),
}

/// The caller's end of a stream. Dropping it cancels the work on the engine's side.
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

    /// If the link is not connected, makes the next connection attempt report its progress to the first of `listeners`.
    pub(super) fn set_connect_listener(&self, listeners: &Listeners) {
        if !self.is_up() {
            *unpoisoned(&self.progress) = listeners.of(0);
        }
    }

    /// Runs an operation. The engine holds the operation's locks until the stream is closed, so the stream is returned
    /// as the lease: the guard that the caller drops to release them.
    pub(in crate::engine) async fn call<T: DeserializeOwned>(
        self: &Arc<Self>,
        call: &impl Serialize,
        listeners: &Listeners,
    ) -> Result<Leased<T>> {
        self.set_connect_listener(listeners);
        let mut stream = self.open("call", call).await?;
        let answer = self.answer(&mut stream.reader, listeners).await?;
        let value = parse_reply(&answer).map_err(|e| self.with_host_context(e))?;
        Ok(Leased::new(value, stream))
    }

    /// Opens a stream of this kind and sends its first message. This connects to the host if necessary.
    pub(super) async fn open(
        self: &Arc<Self>,
        kind: &str,
        first_message: &impl Serialize,
    ) -> Result<OpenStream> {
        let mut connection = self.state();
        let state = connection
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
            stream.writer.message(first_message).await.map(|()| stream)
        };
        self.explain_failure(opened.await).await
    }

    /// Reads a stream up to its answer, and passes the progress events on to `listeners`.
    pub(super) async fn answer(
        &self,
        reader: &mut StreamReader,
        listeners: &Listeners,
    ) -> Result<Bytes> {
        // The engine's own result is returned from within the loop. The loop only breaks if the stream itself has
        // failed.
        let stream_error = loop {
            let message = match reader.next().await {
                Ok(Some(StreamPart::Data(answer))) => return Ok(answer),
                Ok(Some(StreamPart::Message(text))) => parse_reply::<ServerMessage>(&text),
                Ok(None) => break garbled("a response is missing"),
                Err(error) => break error,
            };
            match message {
                Ok(ServerMessage::Event(index, event)) => {
                    forward_event(&listeners.of(index), event);
                }
                Ok(ServerMessage::Failed(error)) => return Err(self.with_host_in_hint(error)),
                Ok(_) => break garbled("a response is missing"),
                Err(error) => break error,
            }
        };
        self.explain_failure(Err(stream_error)).await
    }

    /// Makes the error of a stream useful to the user.
    ///
    /// When a connection is lost, a stream only sees that it has ended. The connection's task learns the cause a little
    /// later, for example from ssh's standard error, so that error is used instead.
    pub(super) async fn explain_failure<T>(&self, result: Result<T>) -> Result<T> {
        let error = match result {
            Ok(value) => return Ok(value),
            Err(error) => error,
        };
        if error.kind() == ErrorKind::HostUnreachable
            && let Some(link_error) = self.wait_for_link_error().await
        {
            return Err(link_error);
        }
        Err(self.with_host_context(error))
    }

    /// Waits for the current connection to fail, and returns its error. Returns `None` if it does not fail in time.
    async fn wait_for_link_error(&self) -> Option<Error> {
        let connection = unpoisoned(&self.current).clone();
        // The timer needs a runtime, which the calling thread may not have.
        let wait = runtime().spawn(async move {
            let mut connection = connection?;
            let down = connection.wait_for(|state| matches!(state, LinkState::Down(_)));
            let state = tokio::time::timeout(LINK_ERROR_WAIT, down).await.ok()?.ok()?;
            Some(LinkState::clone(&state))
        });
        match wait.await {
            Ok(Some(LinkState::Down(error))) => Some((*error).into()),
            _ => None,
        }
    }

    /// If the engine's error is a problem of its host, makes the hint say which host to fix. The message is left as a
    /// local engine would give it.
    fn with_host_in_hint(&self, error: Error) -> Error {
        if error.kind().blame() != Blame::Host {
            return error;
        }
        let hint = match error.hint_text() {
            Some(hint) => format!("on the host {self}: {hint}"),
            None => format!("check the host {self}"),
        };
        error.hint(hint)
    }

    /// Names the host in an error of the connection, and makes sure that it has a hint.
    fn with_host_context(&self, error: Error) -> Error {
        let error = error.within(format!("cannot use the host {self}"));
        if error.hint_text().is_some() {
            error
        } else {
            error.hint("check that the host can be reached, and try again")
        }
    }

    /// The state of the current connection. If there is none, or it has failed, this starts a new one.
    fn state(self: &Arc<Self>) -> watch::Receiver<LinkState> {
        let mut current = unpoisoned(&self.current);
        current.take_if(|state| matches!(*state.borrow(), LinkState::Down(_)));
        current.get_or_insert_with(|| self.spawn_connection()).clone()
    }

    fn spawn_connection(self: &Arc<Self>) -> watch::Receiver<LinkState> {
        let link = self.clone();
        let (sender, receiver) = watch::channel(LinkState::Connecting);
        self.activity.restart_clock();
        task::spawn_on(runtime(), async move {
            let Err(error) = link.run(&sender).await;
            // Every waiting stream needs its own copy of the error, and only a `WireError` can be cloned.
            let error = WireError::from(&link.with_host_context(error));
            sender.send_replace(LinkState::Down(Box::new(error)));
        });
        receiver
    }

    /// Connects, and drives the connection until it fails.
    async fn run(&self, state: &watch::Sender<LinkState>) -> Result<!> {
        let progress = std::mem::take(&mut *unpoisoned(&self.progress));
        let grace = env::duration(env::HOST_GRACE)?.unwrap_or(DEFAULT_GRACE);
        // Each transport opens with this. The random ID lets a replacement find the same session on the host.
        let hello = SessionHello {
            id: getrandom::u64().map_err(std::io::Error::from)?,
            resumes: false,
            grace: grace.clamp(GRACE_MIN, GRACE_MAX),
        };
        let first_transport = self.connect(hello, &progress).await?;
        drop(progress);

        // Two layers run side by side: HTTP/2 on top of the resumable stream, and `carry` below it. When the process
        // exits, only HTTP/2 is cancelled. `carry` then sees its stream close and tells the engine that the session is
        // over, while `exit` delays the exit.
        let (resumable, stream) = Resumable::new();
        let mut exit = caller::ExitWatch::new();
        let http2 =
            exit.run(drive(stream, |requests| drop(state.send_replace(LinkState::Up(requests)))));
        let (Err(http2_error), transport_result) =
            tokio::join!(http2, self.carry(resumable, first_transport, hello));

        // A failed transport also ends HTTP/2, and its error is the one that names the cause.
        Err(transport_result.err().unwrap_or(http2_error))
    }
}

impl fmt::Display for HostLink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{}\"", self.name())
    }
}

/// Runs an HTTP/2 client until its byte stream ends. `on_connected` receives the handle for opening streams.
pub(super) async fn drive(
    io: impl AsyncRead + AsyncWrite + Unpin,
    on_connected: impl FnOnce(SendRequest<Bytes>),
) -> Result<!> {
    // As on the engine's side, h2's limit on resets is lifted. Streams are dropped all the time, and h2 would take that
    // for an attack and close the connection. Headers carry almost nothing, so their limit is small.
    let mut settings = h2::client::Builder::new();
    settings
        .initial_window_size(stream::STREAM_WINDOW_BYTES)
        .initial_connection_window_size(stream::CONNECTION_WINDOW_BYTES)
        .max_frame_size(stream::FRAME_BYTES)
        .max_header_list_size(1024)
        .enable_push(false)
        .max_local_error_reset_streams(None);
    let (requests, connection) = settings.handshake(io).await.map_err(broken)?;
    on_connected(requests);
    connection.await.map_err(broken)?;
    Err(Error::new(ErrorKind::HostUnreachable, "the stream ended"))
}

/// Opens a stream of this kind. The kind is the path of the HTTP request, and the rest of the URL is ignored.
pub(super) async fn open(requests: SendRequest<Bytes>, kind: &str) -> Result<OpenStream> {
    let request = ureq::http::Request::post(format!("http://engine/{kind}"))
        .body(())
        .map_err(std::io::Error::other)?;
    let sent = requests.ready().await.and_then(|mut ready| ready.send_request(request, false));
    let (response, body) = sent.map_err(broken)?;
    Ok(OpenStream { reader: StreamReader::for_response(response), writer: StreamWriter(body) })
}

/// Passes an engine's event to the caller's sink. A note goes through `note`, so that it also appears in the caller's
/// log.
fn forward_event(sink: &ProgressSink, event: Progress) {
    match event {
        Progress::Note(text) => sink.note(text),
        event => sink.send(event),
    }
}
