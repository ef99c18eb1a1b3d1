//! Starts a cluster's holder process: chooses the executable, spawns it, and completes the handshake.
//!
//! The *holder* runs the cluster's network and VMMs. It is normally another instance of the current executable, which a
//! hook takes over before `main`. A *hold* is an open connection to it.

use std::path::PathBuf;
use std::time::Duration;

use rustix::fs::OFlags;

use crate::base::env;
use crate::base::error::{Error, ErrorKind, Result};
use crate::control::client::Hold;
use crate::model::machine::NetworkKind;
use crate::store::paths::ClusterPaths;
use crate::sys::reexec::{self, Role};
use crate::sys::which::which;
use crate::sys::{nofollow, system};

/// How long a new holder may take to answer. Namespaces and network take some 20 ms; the rest is for a busy VM.
const HOLDER_HANDSHAKE: Duration = Duration::from_mins(2);

/// Starts a holder for the cluster and waits until it accepts requests. The returned hold keeps it alive.
pub(super) async fn holder(cluster: &ClusterPaths, network: NetworkKind) -> Result<Hold> {
    let name = cluster.dir().file_name().unwrap_or_default().to_string_lossy();
    let executable = executable()?;
    let log_path = cluster.holder_log();
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::TRUNC;
    let log =
        nofollow::open_file(&log_path, flags).map_err(|e| Error::io("write", &log_path, e))?;
    let unavailable = |what: &str| {
        Error::new(
            ErrorKind::HolderUnavailable,
            format!("{what} the holder {}", executable.display()),
        )
    };
    let (mut child, socket) =
        reexec::spawn(&executable, Role::Warden, &format!("fleetbox-holder {name}"), log.into())
            .map_err(|e| {
                unavailable("cannot start")
                    .hint("set FLEETBOX_HOLDER to a fleetbox executable")
                    .source(e)
            })?;
    // The child is the warden, which starts the holder, waits for it, and cleans up if it is killed. The thread reaps
    // the warden if this process lives longer.
    std::thread::Builder::new()
        .name("fleetbox-warden".into())
        .spawn(move || child.wait())
        .map_err(|e| unavailable("cannot watch").source(e))?;
    let socket = socket
        .set_nonblocking(true)
        .and_then(|()| tokio::net::UnixStream::from_std(socket))
        .map_err(|e| unavailable("cannot talk to").source(e))?;
    let opened = Hold::open(socket, cluster.dir(), network);
    match tokio::time::timeout(HOLDER_HANDSHAKE, opened).await {
        Ok(Ok(hold)) => Ok(hold),
        // The process closed the socket without answering. An executable that lacks the hook does that, since it runs
        // its own `main`.
        Ok(Err(e)) if e.kind() == ErrorKind::HolderDied => Err(unavailable(
            "no response from",
        )
        .hint("this executable cannot run as a holder; set FLEETBOX_HOLDER to the fleetbox binary")
        .detail(crate::store::logs::tail(&log_path))),
        Ok(Err(e)) => Err(e),
        Err(_) => Err(unavailable("timed out waiting for")
            .detail(crate::store::logs::tail(&log_path))),
    }
}

/// `FLEETBOX_HOLDER`, else this executable if it has the hook that runs before `main`, else `fleetbox` on PATH.
fn executable() -> Result<PathBuf> {
    if let Some(named) = env::path(env::HOLDER) {
        if !named.is_file() {
            return Err(Error::new(
                ErrorKind::InvalidSetting,
                format!("FLEETBOX_HOLDER={} is not a file", named.display()),
            )
            .hint("unset it, or point it at the fleetbox binary"));
        }
        return Ok(named);
    }
    if crate::holder::entry::hooked() {
        return Ok(system::process::own_executable());
    }
    which("fleetbox").ok_or_else(|| {
        Error::new(ErrorKind::HolderUnavailable, "cannot find an executable to run as the holder")
            .hint("install the fleetbox CLI, or set FLEETBOX_HOLDER to its path")
    })
}
