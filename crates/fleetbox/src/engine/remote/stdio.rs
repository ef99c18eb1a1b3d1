//! The process `fleetbox serve`, which serves one caller on its standard input and output.
//!
//! A caller's *session* can outlive its transport, such as an ssh connection, but a reconnecting caller always starts a
//! new `fleetbox serve`. So the first process listens on a Unix socket that is named after the session. A later process
//! connects to that socket, and only relays bytes between the caller and the first process.
//!
//! This file also has [`until_idle`], which keeps a Kubernetes pod alive while it is in use.

use std::os::fd::AsFd;
use std::path::Path;
use std::time::{Duration, Instant};

use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, BufReader, Join};
use tokio::net::unix::pipe;
use tokio::net::{UnixListener, UnixStream};

use super::resume::{self, Resumable, SessionHello};
use super::{greeting, serve};
use crate::base::error::{Error, ErrorKind, Result};
use crate::engine::prune;
use crate::store::optional;
use crate::store::paths::Paths;
use crate::store::whole::make_private_dir;
use crate::sys::socket_path::SocketPath;

const RELAY_BUFFER_BYTES: usize = 128 << 10;

/// Serves the state directory of this process on its standard input and output, until the caller hangs up.
pub async fn serve_stdio() -> Result<()> {
    let mut io = open_stdio()?;
    greeting::answer(&mut io).await?;
    let hello = SessionHello::read(&mut io).await?;
    let paths = Paths::from_env()?;
    let socket_path = paths.keepers().join(format!("serve-{:016x}", hello.id));
    if hello.resumes {
        return rejoin(io, &socket_path, hello).await;
    }

    // If the state directory is unusable, serve anyway, so that each operation can report why. The session just cannot
    // be resumed then.
    let listener = listen(&paths, &socket_path).ok();
    if let Err(e) = paths.open().and_then(|paths| prune::sweep_all(&paths)) {
        log::warn!("cannot clean up after killed processes: {}", e.report());
    }

    let (resumable, stream) = Resumable::new();
    let (serve_result, transport_result) = tokio::join!(
        serve::serve(stream, paths, |_| true),
        carry_session(resumable, io, hello, listener)
    );
    drop(optional::remove_file(&socket_path));
    // A failed transport also ends the server, so its error comes first.
    transport_result.and(serve_result)
}

/// Combines standard input and output into one non-blocking stream.
fn open_stdio() -> Result<Join<pipe::Receiver, pipe::Sender>> {
    let input = std::io::stdin().as_fd().try_clone_to_owned()?;
    let output = std::io::stdout().as_fd().try_clone_to_owned()?;
    rustix::io::ioctl_fionbio(&input, true)
        .and(rustix::io::ioctl_fionbio(&output, true))
        .map_err(std::io::Error::from)?;

    let unsupported = |e: std::io::Error| {
        Error::refused(
            "standard input and output must be pipes or sockets",
            "set FLEETBOX_HOST and let fleetbox start this command",
        )
        .source(e)
    };
    // Some SSH servers provide sockets instead of pipes. The unchecked constructors accept those too.
    let input = pipe::Receiver::from_owned_fd_unchecked(input).map_err(unsupported)?;
    let output = pipe::Sender::from_owned_fd_unchecked(output).map_err(unsupported)?;
    Ok(tokio::io::join(input, output))
}

/// Creates the socket through which the caller can resume this session.
fn listen(paths: &Paths, path: &Path) -> Result<UnixListener> {
    let paths = paths.open()?;
    make_private_dir(&paths.keepers())?;
    Ok(UnixListener::bind(SocketPath::of(path)?.path())?)
}

/// Relays between a reconnected caller and the process that has its session, until either side closes.
async fn rejoin(
    mut io: impl AsyncRead + AsyncWrite + Unpin,
    socket_path: &Path,
    hello: SessionHello,
) -> Result<()> {
    let connect = async { UnixStream::connect(SocketPath::of(socket_path)?.path()).await };
    let Ok(mut session) = connect.await else {
        // The session has ended. Say so, and then wait for the caller to hang up, because kubectl may lose the output
        // of a process that exits first.
        io.write_all(&resume::farewell()).await?;
        let mut sink = tokio::io::sink();
        drop(tokio::time::timeout(hello.grace, tokio::io::copy(&mut io, &mut sink)).await);
        return Ok(());
    };
    session.write_all(&hello.bytes()).await?;

    let (from_caller, mut to_caller) = tokio::io::split(io);
    let (from_session, mut to_session) = session.split();
    let mut from_caller = BufReader::with_capacity(RELAY_BUFFER_BYTES, from_caller);
    let mut from_session = BufReader::with_capacity(RELAY_BUFFER_BYTES, from_session);
    tokio::select! {
        _ = tokio::io::copy_buf(&mut from_caller, &mut to_session) => Ok(()),
        _ = tokio::io::copy_buf(&mut from_session, &mut to_caller) => Ok(()),
    }
}

/// Carries the session's stream over the first transport, and then over each one that replaces it.
///
/// Returns when one side says farewell, which ends the session on purpose, or when the caller has not come back in time
/// after a loss. The *grace time*, `hello.grace`, is how long a transport may be silent before it counts as lost.
async fn carry_session(
    mut stream: Resumable,
    first_transport: impl AsyncRead + AsyncWrite,
    mut hello: SessionHello,
    listener: Option<UnixListener>,
) -> Result<()> {
    // The first transport and the later ones have different types, so they need separate variables.
    let mut first_transport = Some(first_transport);
    let mut replacement: Option<UnixStream> = None;
    loop {
        let carry = async {
            let ended = match (first_transport.take(), replacement.take()) {
                (Some(io), _) => stream.carry(io, hello, || ()).await,
                (_, Some(io)) => stream.carry(io, hello, || ()).await,
                _ => Ok(()),
            };
            let ended = ended.map_err(Error::from);
            // A transport that closed or went silent can be replaced, but a corrupt stream cannot be resumed.
            if ended.as_ref().is_err_and(|e| e.kind() == ErrorKind::HostUnreachable) {
                // The caller may need one grace time to notice the loss, and then tries to reconnect for another.
                tokio::time::sleep(2 * hello.grace).await;
            }
            ended
        };

        // The caller may reconnect before this side has noticed any loss, so listen the whole time. A new transport
        // then simply cancels the current one.
        let (transport, next_hello) = tokio::select! {
            ended = carry => return ended,
            Some(reconnected) = accept_reconnection(listener.as_ref()) => reconnected,
        };
        replacement = Some(transport);
        hello = next_hello;
    }
}

/// Waits for a connection from [`rejoin`]. Returns `None` if there is no working listener.
async fn accept_reconnection(
    listener: Option<&UnixListener>,
) -> Option<(UnixStream, SessionHello)> {
    let listener = listener?;
    loop {
        let (mut io, _) = listener.accept().await.ok()?;
        // `prune` connects without sending anything, to see whether the socket is alive.
        if let Ok(hello) = SessionHello::read(&mut io).await {
            return Some((io, hello));
        }
    }
}

/// Returns when the state directory has had neither a caller nor a VM for `idle`. A pod runs this as its main command,
/// so the pod ends when it is no longer used.
pub async fn until_idle(idle: Duration) -> Result<()> {
    let paths = Paths::from_env()?.open()?;
    let mut last_busy = Instant::now();
    make_private_dir(&paths.keepers())?;
    let poll_interval = (idle / 4).min(Duration::from_secs(5));

    // Each caller's session has a socket in the `keepers` directory, next to those of the processes that keep SSH
    // connections open. A caller that came and went between two polls still shows in the directory's modification time.
    while last_busy.elapsed() < idle || !optional::is_older(&paths.keepers(), idle) {
        tokio::time::sleep(poll_interval).await;
        // The leftovers of killed processes would otherwise count as callers or VMs.
        drop(prune::sweep_all(&paths));
        let has_callers = !optional::entries(&paths.keepers())?.is_empty();
        if has_callers || !optional::entries(&paths.clusters())?.is_empty() {
            last_busy = Instant::now();
        }
    }
    Ok(())
}
