//! The main loop of the holder, the process that runs a cluster's VMs and network. It accepts connections on the
//! control socket, checks who is connecting, reads one request from each, and sends the reply. `request.rs` carries out
//! the requests.
//!
//! Each request has a connection of its own, so a caller that gives up leaves no half-finished exchange behind, and the
//! protocol needs neither request IDs nor a rule for matching passed descriptors to replies.
//!
//! A caller keeps the holder alive by keeping a connection open, which is called a *hold*. The loop ends when no holds
//! and no *detached* VMs (which keep running without a hold) remain, or on a `Close` request or SIGTERM. The holder
//! then kills its VMs and cleans up.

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

/// How long a child may stay a zombie before [`reap_orphans`] treats it as an orphan.
const ORPHAN_GRACE: Duration = Duration::from_secs(1);
/// How long the holder waits before exiting, so that replies in progress still reach their callers.
const EXIT_DELAY: Duration = Duration::from_millis(200);

/// Serves requests until the holder is no longer needed, then kills its VMs. `caller` is the connection to the process
/// that started the holder.
pub(super) async fn serve(
    dir: &ClusterPaths,
    label: String,
    parts: HolderParts,
    caller: std::os::unix::net::UnixStream,
) -> Result<()> {
    let HolderParts { lock, listener, network, requests, timeline } = parts;
    let internal = |e| Error::new(ErrorKind::Internal, "cannot start serving requests").source(e);

    let names = MemberAddresses::default();
    // Outbound connections, forwarded connections and DNS queries each get a share of the descriptors, so that none of
    // them can use up the others'.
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

    // The first caller's connection is a hold from the start. Without one, the loop below would end immediately.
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
    // Stop being reachable before killing anything. New callers no longer find this holder, and one that has just
    // connected can no longer get a hold.
    state.close();
    drop(listener);
    drop(nofollow::remove_file(&dir.socket()));
    state.kill_all().await;
    // Remove the interface through which the host routes to the members, if there is one.
    state.leave_host().await;
    state.note(None, TimelineEvent::HolderEnded);
    tokio::time::sleep(EXIT_DELAY).await;

    // Remove the ephemeral VMs and other leftovers. The warden, this process's parent, does so too, but it may have
    // been killed. This sweep needs both the cluster lock, which guards changes to the members, and the holder lock,
    // and another process may be removing the last member right now. Releasing the holder lock first ensures that
    // whichever of the two comes later finds both locks free.
    drop(lock);
    if let Err(e) = cleanup::sweep_if_free(dir) {
        log::warn!("cannot remove what is left: {}", e.report());
    }
    Ok(())
}

/// How many descriptors this process may have open.
fn descriptor_limit() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// Starts the task that answers the guests' DNS queries and makes their outbound connections.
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

/// Reaps the orphaned processes that the holder inherits as PID 1.
async fn reap_orphans() {
    let Ok(mut children) = signal(SignalKind::child()) else { return };
    while children.recv().await.is_some() {
        while let Some(pid) = exited_child() {
            // This may be one of tokio's own children, such as a VMM, and reaping it here would steal its exit status.
            // tokio reaps those promptly, so a zombie that is still there after a pause is an orphan.
            tokio::time::sleep(ORPHAN_GRACE).await;
            if exited_child() == Some(pid) {
                // This fails if the process was reaped meanwhile, which is fine.
                let _ = waitpid(Some(pid), WaitOptions::NOHANG);
            }
        }
    }
}

/// Reads one request from a connection, carries it out, and sends the reply.
async fn serve_connection(mut frames: Frames, state: Arc<HolderState>) {
    // Only the holder's own user may connect. The check also works in a user namespace, where no other user maps to the
    // holder's uid.
    let own_uid = rustix::process::geteuid().as_raw();
    if frames.peer_uid().ok() != Some(own_uid) {
        return;
    }

    let parsed = match tokio::time::timeout(timeouts::HOLDER_REQUEST, frames.receive()).await {
        Ok(Ok(Some(message))) => super::parse_envelope(&message),
        Ok(Err(e)) => Err(super::malformed_request_error(e)),
        // The caller closed the connection, or sent nothing in time.
        Ok(Ok(None)) | Err(_) => return,
    };
    let answered = match parsed {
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
        // macOS may discard a socket that only a message in flight refers to. Keep `fd` open until the caller closes
        // the connection, which it does once it has received the socket.
        drop(tokio::time::timeout(timeouts::HOLDER_REQUEST, frames.receive::<()>()).await);
    }
}
