//! Owns running a command through a keeper: another process of this user, which has a connection to the guest.
//!
//! A connection to its socket carries one command. Until the keeper has answered its knock, the caller may still log in by
//! itself. Once the request is sent it never does, so no command runs twice. Each standard stream has a socket of its own.

use std::io;
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::sync::{mpsc, oneshot};

use super::command::{Signal, Terminal};
use super::end::{self, CommandMark};
use super::preamble::Preamble;
use super::running::{CommandEnd, CommandRequest, Control, RunningCommand};
use super::session::Session;
use super::sink::Sink;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::outcome::output::ExitStatus;
use crate::control::frame::Frames;
use crate::sys::socket_path::SocketPath;

const GREETING: Duration = Duration::from_secs(5);
/// A kept connection that is silent for this long is replaced.
const PING: Duration = Duration::from_secs(2);

#[derive(Serialize, Deserialize)]
enum KeptRequest {
    Run {
        #[serde(with = "crate::base::base64")]
        text: Vec<u8>,
        mark: CommandMark,
        label: String,
        terminal: Option<(String, u32, u32)>,
        timeout: Option<Duration>,
        has_input: bool,
    },
    Signal(CommandMark, Vec<Signal>),
}

#[derive(Serialize, Deserialize)]
enum KeptNews {
    Started,
    Ended { status: Result<ExitStatus>, is_cut: bool },
}

/// The session's keeper, if it has one that answers.
pub(super) async fn dial(session: &Session) -> Option<Frames> {
    let socket = SocketPath::of(session.keeper().get()?).ok()?;
    let greeted = async {
        let mut frames = Frames::new(UnixStream::connect(socket.path()).await.ok()?);
        frames.send(&(), None).await.ok()?;
        frames.receive::<()>().await.ok()??;
        Some(frames)
    };
    tokio::time::timeout(GREETING, greeted).await.ok()?
}

fn died(session: &Session, label: &str) -> Error {
    Error::new(ErrorKind::ConnectionLost, format!("`{label}` lost its connection"))
        .vm(session.vm())
        .because("the process that kept the connection has ended")
        .hint("the command may have run, so fleetbox does not repeat it")
}

pub(super) async fn signal(
    mut keeper: Frames,
    session: &Session,
    mark: &CommandMark,
    signals: &[Signal],
) -> Result<()> {
    drop(keeper.send(&KeptRequest::Signal(mark.clone(), signals.to_vec()), None).await);
    keeper.receive().await.ok().flatten().ok_or_else(|| died(session, "kill"))?
}

pub(super) async fn run(
    mut keeper: Frames,
    session: &Session,
    request: CommandRequest,
    (mut control, started): (mpsc::UnboundedReceiver<Control>, oneshot::Sender<()>),
    lost: &AtomicBool,
) -> Result<CommandEnd> {
    let CommandRequest {
        text,
        mark,
        mut preamble,
        label,
        terminal,
        input,
        mut stdout,
        mut stderr,
        timeout,
        ..
    } = request;
    let terminal = terminal.map(|Terminal { term, columns, rows }| (term, columns, rows));
    let request = KeptRequest::Run {
        text,
        mark,
        label: label.clone(),
        terminal,
        timeout,
        has_input: input.is_some(),
    };
    let begun = async {
        keeper.send(&request, None).await?;
        Ok::<_, io::Error>([
            give(&mut keeper).await?,
            give(&mut keeper).await?,
            give(&mut keeper).await?,
        ])
    };
    let [mut feed, out, err] = begun.await.map_err(|_| died(session, &label))?;
    let (mut started, mut status, mut has_output) = (Some(started), None, true);
    {
        let mut feeding = Box::pin(async {
            if let Some(input) = input
                && tokio::io::copy_buf(
                    &mut tokio::io::BufReader::with_capacity(64 << 10, input),
                    &mut feed,
                )
                .await
                .is_ok()
            {
                drop(feed.shutdown().await);
            }
            std::future::pending::<()>().await;
        });
        let mut plain = Preamble::until(None);
        let mut output = Box::pin(async {
            tokio::try_join!(
                fill(out, &mut stdout, &mut preamble),
                fill(err, &mut stderr, &mut plain)
            )
        });
        while status.is_none() || has_output {
            tokio::select! {
                () = &mut feeding => {}
                filled = &mut output, if has_output => {
                    let exceeded = |limit| format!("`{label}` wrote more than {limit} bytes");
                    filled.map_err(|limit| Error::new(ErrorKind::CommandFailed, exceeded(limit)).vm(session.vm()))?;
                    has_output = false;
                }
                next = control.recv() => {
                    let next = next.ok_or_else(|| died(session, &label))?;
                    has_output &= matches!(next, Control::Resize { .. });
                    drop(keeper.send(&next, None).await);
                }
                news = keeper.receive(), if status.is_none() => {
                    let unheard = || KeptNews::Ended { status: Err(died(session, &label)), is_cut: true };
                    match news.ok().flatten().unwrap_or_else(unheard) {
                        KeptNews::Started => _ = started.take().map(|started| started.send(())),
                        KeptNews::Ended { status: ended, is_cut } => {
                            lost.store(is_cut, Ordering::Release);
                            has_output &= !ended.as_ref().is_err_and(|e| e.kind() == ErrorKind::TimedOut);
                            status = Some(ended);
                        }
                    }
                }
            }
        }
    }
    let is_cut = lost.load(Ordering::Acquire) && matches!(stdout, Sink::Collect { .. });
    let status = status
        .transpose()?
        .filter(|_| !is_cut)
        .ok_or_else(|| died(session, &label).because("its output is cut off"))?;
    stdout.put(&mut None, preamble.left());
    Ok(CommandEnd { status, stdout: stdout.collected(), stderr: stderr.collected() })
}

async fn give(keeper: &mut Frames) -> io::Result<UnixStream> {
    let (ours, theirs) = UnixStream::pair()?;
    keeper.send(&(), Some(theirs.as_fd())).await?;
    // macOS may close a socket of which only a message has a descriptor.
    keeper.receive::<()>().await.map(|_| ours)
}

async fn take(caller: &mut Frames) -> io::Result<UnixStream> {
    caller.receive::<()>().await?;
    let socket =
        UnixStream::from_std(caller.take_fd().ok_or(io::ErrorKind::UnexpectedEof)?.into())?;
    caller.send(&(), None).await.map(|()| socket)
}

/// The error is the limit that the output has exceeded.
async fn fill(mut from: UnixStream, sink: &mut Sink, preamble: &mut Preamble) -> Result<(), u64> {
    loop {
        let (mut piece, mut held) = (Vec::with_capacity(64 << 10), None);
        let Ok(1..) = from.read_buf(&mut piece).await else { return Ok(()) };
        sink.put(&mut held, preamble.strip(piece.into())).map_or(Ok(()), Err)?;
        if let Some((reader, bytes)) = held {
            drop(reader.send(bytes).await);
        }
    }
}

/// The keeper's side of one connection. A caller that hangs up ends its command. One that only looks whether
/// the keeper lives is [`io::ErrorKind::NotConnected`].
pub(crate) async fn serve(session: Session, mut caller: Frames) -> io::Result<()> {
    caller.receive::<()>().await?.ok_or(io::ErrorKind::NotConnected)?;
    session.drop_silent(PING).await;
    caller.send(&(), None).await?;
    let mut writers = tokio::task::JoinSet::new();
    let mut sink = |mut to: UnixStream| {
        let (sender, mut pieces) = mpsc::channel::<Bytes>(4);
        writers.spawn(async move {
            while let Some(piece) = pieces.recv().await
                && to.write_all(&piece).await.is_ok()
            {}
        });
        Sink::Stream(sender)
    };
    let request = match caller.receive().await? {
        None => return Ok(()),
        Some(KeptRequest::Signal(mark, signals)) => {
            return caller.send(&end::signal(&session, &mark, &signals).await, None).await;
        }
        Some(KeptRequest::Run { text, mark, label, terminal, timeout, has_input }) => {
            CommandRequest {
                text,
                mark,
                label,
                timeout,
                preamble: Preamble::until(None),
                terminal: terminal.map(|(term, columns, rows)| Terminal { term, columns, rows }),
                input: has_input.then_some(Box::new(take(&mut caller).await?)),
                stdout: sink(take(&mut caller).await?),
                stderr: sink(take(&mut caller).await?),
                alone: true,
                unwritten: true,
            }
        }
    };
    let mut command = RunningCommand::start(&session, request);
    let mut started = command.started.take();
    let status = loop {
        tokio::select! {
            biased;
            Some(confirmed) = async { Some(started.as_mut()?.await) } => {
                started = None;
                if confirmed.is_ok() {
                    caller.send(&KeptNews::Started, None).await?;
                }
            }
            ended = command.ended() => break ended.map(|end| end.status),
            control = caller.receive() => command.send(control?.ok_or(io::ErrorKind::UnexpectedEof)?),
        }
    };
    caller
        .send(&KeptNews::Ended { status, is_cut: command.lost().load(Ordering::Acquire) }, None)
        .await?;
    writers.join_all().await;
    Ok(())
}
