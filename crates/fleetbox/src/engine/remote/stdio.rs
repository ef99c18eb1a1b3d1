//! Owns the process `fleetbox serve`: its standard streams, the grace time for a caller that is lost, and a pod's end.

use std::os::fd::AsFd;
use std::path::Path;
use std::time::{Duration, Instant};

use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};

use super::resume::{self, Resumable, SessionHello};
use super::{greeting, serve};
use crate::base::error::{Error, ErrorKind, Result};
use crate::engine::prune;
use crate::store::optional;
use crate::store::paths::Paths;
use crate::store::whole::make_private_dir;
use crate::sys::socket_path::SocketPath;

/// Serves the state directory of this process on its standard input and output, until the caller hangs up.
pub async fn serve_stdio() -> Result<()> {
    let input = std::io::stdin().as_fd().try_clone_to_owned()?;
    let output = std::io::stdout().as_fd().try_clone_to_owned()?;
    rustix::io::ioctl_fionbio(&input, true)
        .and(rustix::io::ioctl_fionbio(&output, true))
        .map_err(std::io::Error::from)?;
    // These also work for sockets, which some servers of SSH give.
    let input = tokio::net::unix::pipe::Receiver::from_owned_fd_unchecked(input);
    let io = input.and_then(|input| {
        Ok(tokio::io::join(input, tokio::net::unix::pipe::Sender::from_owned_fd_unchecked(output)?))
    });
    let mut io = io.map_err(|e| {
        Error::refused(
            "standard input and output must be pipes or sockets",
            "set FLEETBOX_HOST and let fleetbox start this command",
        )
        .source(e)
    })?;
    greeting::answer(&mut io).await?;
    let hello = SessionHello::read(&mut io).await?;
    let paths = Paths::from_env()?;
    let path = paths.keepers().join(format!("serve-{:016x}", hello.id));
    if hello.resumes {
        return rejoin(io, &path, hello).await;
    }
    // On a state directory that cannot be used nobody can come back, and each operation says why.
    let listener = listen(&paths, &path).ok();
    if let Err(e) = paths.open().and_then(|paths| prune::sweep_all(&paths)) {
        log::warn!("cannot clean up after killed processes: {}", e.report());
    }
    let (resumable, stream) = Resumable::new();
    let (served, carried) = tokio::join!(
        serve::serve(stream, paths, |_| true),
        carry_session(resumable, io, hello, listener)
    );
    drop(optional::remove_file(&path));
    carried.and(served)
}

fn listen(paths: &Paths, path: &Path) -> Result<UnixListener> {
    let paths = paths.open()?;
    make_private_dir(&paths.keepers())?;
    Ok(UnixListener::bind(SocketPath::of(path)?.path())?)
}

/// Leads a caller that has come back to the process that has its stream.
async fn rejoin(
    mut io: impl AsyncRead + AsyncWrite + Unpin,
    path: &Path,
    hello: SessionHello,
) -> Result<()> {
    let Ok(mut first) = async { UnixStream::connect(SocketPath::of(path)?.path()).await }.await
    else {
        io.write_all(&resume::farewell()).await?;
        // kubectl may lose the output of a process that ends before its caller.
        return tokio::time::timeout(hello.grace, tokio::io::copy(&mut io, &mut tokio::io::sink()))
            .await
            .map_or(Ok(()), |_| Ok(()));
    };
    first.write_all(&hello.bytes()).await?;
    let (from, mut to) = tokio::io::split(io);
    let (back, mut onward) = first.split();
    let mut from = BufReader::with_capacity(1 << 17, from);
    let mut back = BufReader::with_capacity(1 << 17, back);
    tokio::select! {
        _ = tokio::io::copy_buf(&mut from, &mut onward) => Ok(()),
        _ = tokio::io::copy_buf(&mut back, &mut to) => Ok(()),
    }
}

/// A caller may come back before this side has noticed the loss.
async fn carry_session(
    mut stream: Resumable,
    first: impl AsyncRead + AsyncWrite,
    mut hello: SessionHello,
    listener: Option<UnixListener>,
) -> Result<()> {
    let mut first = Some(first);
    let mut later = None;
    loop {
        let carried = async {
            let ended = match (first.take(), later.take()) {
                (Some(io), _) => stream.carry(io, hello, || ()).await,
                (_, Some(io)) => stream.carry(io, hello, || ()).await,
                _ => Ok(()),
            };
            let ended = ended.map_err(Error::from);
            if ended.as_ref().is_err_and(|e| e.kind() == ErrorKind::HostUnreachable) {
                // The caller may need one grace time to notice.
                tokio::time::sleep(2 * hello.grace).await;
            }
            ended
        };
        let returned = async {
            loop {
                let mut io = listener.as_ref()?.accept().await.ok()?.0;
                if let Ok(hello) = SessionHello::read(&mut io).await {
                    return Some((Some(io), hello));
                }
            }
        };
        (later, hello) = tokio::select! {
            ended = carried => return ended,
            Some(returned) = returned => returned,
        };
    }
}

/// Returns when the state directory has had neither a caller nor a VM for that long. This is a pod's first process.
pub async fn until_idle(idle: Duration) -> Result<()> {
    let paths = Paths::from_env()?.open()?;
    let mut busy = Instant::now();
    make_private_dir(&paths.keepers())?;
    while busy.elapsed() < idle || !optional::is_older(&paths.keepers(), idle) {
        tokio::time::sleep((idle / 4).min(Duration::from_secs(5))).await;
        drop(prune::sweep_all(&paths));
        if !(optional::entries(&paths.keepers())?.is_empty()
            && optional::entries(&paths.clusters())?.is_empty())
        {
            busy = Instant::now();
        }
    }
    Ok(())
}
