//! Owns the holder's socket: who may connect, reading a request, sending the reply, and when the holder exits. It must
//! not carry out requests itself.

use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

use rustix::process::{Resource, WaitOptions, getrlimit, waitpid};
use tokio::net::{UnixListener, UnixStream};
use tokio::signal::unix::{SignalKind, signal};

use super::state::HolderState;
use super::{HolderParts, cleanup, request};
use crate::base::erased::task;
use crate::base::error::wire::WireError;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::timeouts;
use crate::control::frame::Frames;
use crate::control::message::Reply;
use crate::holder::net::{self, Budgets, EgressProxy, GatewayRequests, MemberAddresses, Resolver};
use crate::model::policy::Rules;
use crate::model::timeline::TimelineEvent;
use crate::store::paths::ClusterPaths;
use crate::sys::nofollow;
use crate::sys::process::exited_child;

/// How long a dead child of the holder may stay a zombie before the holder reaps it as an orphan that pid 1 inherited:
/// tokio reaps its own children at once.
const ORPHAN_GRACE: Duration = Duration::from_secs(1);
/// How long a holder waits before it exits, so that replies on their way arrive.
const EXIT_DELAY: Duration = Duration::from_millis(200);

/// Serves until the holder's life is over, then kills its VMs.
pub(super) async fn serve(
    dir: &ClusterPaths,
    label: String,
    ready: HolderParts,
    caller: std::os::unix::net::UnixStream,
) -> Result<()> {
    let HolderParts { lock, listener, network, requests, timeline } = ready;
    let internal = |e| Error::new(ErrorKind::Internal, "cannot start serving requests").source(e);
    let names = MemberAddresses::default();
    let budgets = Budgets::of(descriptor_limit());
    let incoming = budgets.incoming.clone();
    let state = HolderState::new(dir.clone(), label, network, names.clone(), incoming, timeline);
    spawn_gateway_service(requests, names, state.rules.subscribe(), &budgets);
    let listener = UnixListener::from_std(listener).map_err(internal)?;
    caller.set_nonblocking(true).map_err(internal)?;
    let mut caller = Frames::new(UnixStream::from_std(caller).map_err(internal)?);
    task::spawn(reap_orphans());
    let mut keep_alive = state.keep_alive.subscribe();
    let mut terminate = signal(SignalKind::terminate()).map_err(internal)?;
    // The connection of the process that started this holder holds it from the start.
    if let Some(holding) = state.hold(None) {
        let state = state.clone();
        task::spawn(async move { request::hold(&mut caller, &state, holding).await });
    }
    log::info!("holds {}", dir.dir().display());
    loop {
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok((socket, _)) => {
                    task::spawn(serve_connection(Frames::new(socket), state.clone()));
                }
                Err(e) => {
                    log::warn!("cannot accept a connection: {e}");
                    tokio::time::sleep(timeouts::ACCEPT_PAUSE).await;
                }
            },
            _ = keep_alive.wait_for(|keep_alive| keep_alive.is_over()) => break,
            _ = terminate.recv() => break,
        }
    }
    log::info!("exiting");
    // From here on no new caller finds this holder, and a caller that just did cannot hold it any more.
    state.close();
    drop(listener);
    drop(nofollow::remove_file(&dir.socket()));
    state.kill_all().await;
    state.leave_host().await;
    state.note(None, TimelineEvent::HolderEnded);
    tokio::time::sleep(EXIT_DELAY).await;
    // The warden does the same afterwards, unless it was killed. The lock is free before, so that of this process and one
    // that removes the last member the later one finds both locks free.
    drop(lock);
    if let Err(e) = cleanup::sweep_if_free(dir) {
        log::warn!("cannot remove what is left: {}", e.report());
    }
    Ok(())
}

/// How many descriptors this process may have.
fn descriptor_limit() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

fn spawn_gateway_service(
    requests: GatewayRequests,
    names: MemberAddresses,
    rules: Rules,
    budgets: &Budgets,
) {
    let resolver = Resolver {
        names,
        rules,
        known: net::ResolvedNames::default(),
        budget: budgets.queries.clone(),
        host_proxy: net::HostProxy::from_env(),
    };
    let proxy = EgressProxy { resolver, budget: budgets.outgoing.clone() };
    task::spawn(net::serve_gateway(requests, proxy));
}

async fn reap_orphans() {
    let Ok(mut children) = signal(SignalKind::child()) else { return };
    while children.recv().await.is_some() {
        while let Some(pid) = exited_child() {
            tokio::time::sleep(ORPHAN_GRACE).await;
            if exited_child() == Some(pid) {
                // It may be reaped already, which is as good.
                let _ = waitpid(Some(pid), WaitOptions::NOHANG);
            }
        }
    }
}

async fn serve_connection(mut frames: Frames, state: Arc<HolderState>) {
    // In a user namespace only this process's own user maps to its id.
    let own = rustix::process::geteuid().as_raw();
    if frames.peer_uid().ok() != Some(own) {
        return;
    }
    let said = match tokio::time::timeout(timeouts::HOLDER_REQUEST, frames.receive()).await {
        Ok(Ok(Some(said))) => super::parse_envelope(&said),
        Ok(Err(e)) => Err(super::malformed_request_error(e)),
        Ok(Ok(None)) | Err(_) => return,
    };
    let answered = match said {
        Ok(envelope) => request::answer(envelope.request, &mut frames, &state).await,
        Err(error) => Err(error),
    };
    let (reply, fd) = match answered {
        Ok(Some(answer)) => answer,
        Ok(None) => return,
        Err(error) => (Reply::Error(WireError::from(&error)), None),
    };
    if let Err(e) = frames.send(&reply, fd.as_ref().map(AsFd::as_fd)).await {
        log::debug!("a caller left before its reply: {e}");
    } else if fd.is_some() && crate::sys::system::sockets::SENT_SOCKET_NEEDS_OWNER {
        // The caller closes the connection when it has the socket.
        drop(tokio::time::timeout(timeouts::HOLDER_REQUEST, frames.receive::<()>()).await);
    }
}
