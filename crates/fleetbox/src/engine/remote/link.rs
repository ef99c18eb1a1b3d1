//! Owns a caller's connection to a remote engine. A process has one for each address, made at the first request and again
//! after it was lost.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::sync::{Arc, LazyLock, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use h2::client::SendRequest;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::sync::watch;

use super::greeting;
use super::resume::{Resumable, SessionHello};
use super::route::HostRoute;
use super::stream::{
    self, ServerWord, StreamPart, StreamReader, StreamWriter, broken, garbled, parse,
    parse_untrusted,
};
use super::transport::{TransportChild, TransportPipes, runtime};
use crate::base::backoff::Backoff;
use crate::base::env;
use crate::base::error::wire::WireError;
use crate::base::error::{Blame, Error, ErrorKind, Result};
use crate::base::mutex::unpoisoned;
use crate::base::progress::{Listeners, Progress, ProgressSink};
use crate::base::untrusted::console::harmless;
use crate::model::caller::CallerSpec;
use crate::model::spec::Name;

const GRACE: Duration = Duration::from_secs(30);
/// Becomes true when the process exits. Each connection has a receiver until it has said farewell.
static EXITS: LazyLock<watch::Sender<bool>> = LazyLock::new(|| {
    crate::sys::at_exit::call(say_farewell);
    watch::Sender::new(false)
});

/// Without this, engines would keep this process's machines for the grace time.
fn say_farewell() {
    // This thread has lost its thread-local values, which waking a task may need.
    let said = std::thread::spawn(|| {
        EXITS.send_replace(true);
        runtime().block_on(async {
            drop(tokio::time::timeout(Duration::from_secs(1), EXITS.closed()).await);
        });
    });
    drop(said.join());
}

pub(in crate::engine) struct HostLink {
    pub(in crate::engine) address: String,
    pub(super) route: HostRoute,
    /// Hears what is done to provide an engine.
    progress: Mutex<ProgressSink>,
    pub(super) ports: Mutex<LinkPorts>,
    current: Mutex<Option<watch::Receiver<LinkState>>>,
    /// The specs with files that this process has named for VMs. A later boot reads the files again.
    pub(super) named: Mutex<BTreeMap<Name, Arc<CallerSpec>>>,
}

#[derive(Default)]
pub(super) struct LinkPorts {
    /// The ports of this host that guests may reach, each with its stand-in on the engine's host.
    pub lent: BTreeMap<u16, u16>,
    /// The listeners for a VM's port, or without a port for its gdb, and whether they are published.
    pub forwards: BTreeMap<(Name, Option<u16>, bool), (SocketAddr, tokio::task::AbortHandle)>,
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
    pub(in crate::engine) fn all(list: &str) -> Result<Arc<[Arc<Self>]>> {
        static LINKS: Mutex<BTreeMap<String, Arc<HostLink>>> = Mutex::new(BTreeMap::new());
        let link = |(address, route)| {
            let (progress, ports, current, named) = <_>::default();
            let new = Self { address, route, progress, ports, current, named };
            unpoisoned(&LINKS).entry(new.to_string()).or_insert_with(|| Arc::new(new)).clone()
        };
        Ok(HostRoute::all(list)?.into_iter().map(link).collect())
    }

    pub(super) fn is_up(&self) -> bool {
        unpoisoned(&self.current)
            .as_ref()
            .is_some_and(|state| matches!(*state.borrow(), LinkState::Up(_)))
    }

    /// Fails if the host is a pod that has ended with all its machines. No new pod is made for a call about one of them.
    pub(in crate::engine) async fn has_its_machines(&self) -> Result<()> {
        let state = unpoisoned(&self.current).as_ref().map(|state| state.borrow().clone());
        match (state, self.route.pod()) {
            (Some(LinkState::Down(error)), Some(pod))
                if !pod.has_volume() && pod.fate().await.is_some() =>
            {
                Err((*error).into())
            }
            _ => Ok(()),
        }
    }

    /// The next connection tells them what it waits for.
    pub(super) fn tell_to(&self, listeners: &Listeners) {
        if !self.is_up() {
            *unpoisoned(&self.progress) = listeners.of(0);
        }
    }

    /// Runs an operation. The engine keeps what it has taken for the answer until the stream is dropped.
    pub(in crate::engine) async fn call<T: DeserializeOwned>(
        self: &Arc<Self>,
        call: &impl Serialize,
        listeners: &Listeners,
    ) -> Result<(T, OpenStream)> {
        self.tell_to(listeners);
        let mut stream = self.open("call", call).await?;
        let answer = self.answer(&mut stream.reader, listeners).await?;
        Ok((parse_untrusted(&answer).map_err(|e| self.about(e))?, stream))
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
                    Some(ServerWord::Failed(error)) => return Ok(Err(self.located(error))),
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
            Some(tokio::time::timeout(Duration::from_secs(30), down).await.ok()?.ok()?.clone())
        });
        match down.await {
            Ok(Some(LinkState::Down(error))) => Err((*error).into()),
            _ => Err(self.about(error)),
        }
    }

    /// Says on which host a problem of the host is to be mended. The message stays that of a local engine.
    fn located(&self, error: Error) -> Error {
        if error.kind().blame() != Blame::Host {
            return error;
        }
        let hint = error.hint_text().map_or(format!("look at the host {self}"), |hint| {
            format!("on the host {self}: {hint}")
        });
        error.hint(hint)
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
        let (progress, grace) =
            (std::mem::take(&mut *unpoisoned(&self.progress)), env::duration(env::HOST_GRACE)?);
        let hello = SessionHello {
            id: getrandom::u64().map_err(std::io::Error::from)?,
            resumes: false,
            grace: grace.unwrap_or(GRACE).clamp(Duration::from_secs(1), Duration::from_hours(24)),
        };
        let first = match self.dial(hello).await {
            Err(error) => {
                self.route.provide(error, &progress).await?;
                self.dial(hello).await?
            }
            Ok(first) => first,
        };
        drop(progress);
        let ((resumable, stream), mut exits) = (Resumable::new(), EXITS.subscribe());
        let driven = async {
            tokio::select! {
                Err(error) = drive(stream, |requests| drop(state.send_replace(LinkState::Up(requests)))) => error,
                _ = exits.wait_for(|exits| *exits) => Error::new(ErrorKind::HostUnreachable, "this process exits"),
            }
        };
        let (own, carried) = tokio::join!(driven, self.carry(resumable, first, hello));
        Err(carried.err().unwrap_or(own))
    }

    async fn dial(&self, hello: SessionHello) -> Result<(TransportChild, TransportPipes)> {
        let (child, mut io) = TransportChild::start(self.route.command())?;
        if let Err(error) = greeting::exchange(&mut io).await {
            drop(io);
            return Err(child.explain(error).await);
        }
        // The stream tells if this fails.
        drop(io.write_all(&hello.bytes()).await);
        Ok((child, io))
    }

    /// Replaces a transport that is lost, within the grace time.
    async fn carry(
        &self,
        mut stream: Resumable,
        first: (TransportChild, TransportPipes),
        mut hello: SessionHello,
    ) -> Result<()> {
        let (mut next, mut loss, mut backoff) =
            (Ok(first), None::<(Error, Instant)>, Backoff::from_millis(50, 2000));
        loop {
            let error = match next {
Ok((child, io)) => match stream.carry(io, hello, || loss = None).await {
Ok(()) => return loss.map_or(Ok(()), |(error, _)| Err(error.because("the engine has ended, and the machines that were bound to this process"))),
Err(error) => child.explain(error).await,
},
Err(error) => error,
};
            if let Some(pod) = self.route.pod()
                && let Some(fate) = pod.fate().await
            {
                return Err(Error::new(ErrorKind::HostUnreachable, fate)
                    .hint("the next start makes a new pod"));
            }
            if error.kind() != ErrorKind::HostUnreachable {
                return Err(error);
            }
            let (error, since) = loss.take().unwrap_or_else(|| {
                log::warn!("connects to {self} again: {}", error.line());
                (error, Instant::now())
            });
            hello.resumes = true;
            let again = async {
                backoff.pause().await;
                self.dial(hello).await
            };
            let Ok(dialled) =
                tokio::time::timeout(hello.grace.saturating_sub(since.elapsed()), again).await
            else {
                return Err(error);
            };
            (next, loss) = (dialled, Some((error, since)));
        }
    }
}

impl fmt::Display for HostLink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.route.pod() {
            Some(pod) => write!(
                f,
                "\"{}\" (pod {})",
                self.address.split('?').next().unwrap_or_default(),
                pod.name
            ),
            None => write!(f, "\"{}\"", self.address),
        }
    }
}

/// Runs the multiplexer until its stream ends.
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
