//! [`Session`], the shared state behind all commands to one VM: its SSH connections, its keeper and its transcript (the
//! list of a test's commands).
//!
//! A command first asks the session for a keeper (`dial_keeper`), which is another process that holds the connection.
//! If there is none, it gets a channel on one of this process's own connections from `pool`.
//!
//! This file also ends connections, for example when the VM reboots or stops. A *reset* shuts down all connections and
//! abandons the logins in progress, and the next command logs in again. A *closed* session refuses to log in again.

mod pool;

use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Duration;

use futures_util::future::select_all;
use tokio::sync::{Semaphore, watch};

pub(super) use self::pool::{Channel, ChannelUse, Lease};
use super::agent::AgentPresence;
use super::connection::{Connection, SshTarget};
use super::kept::{self, KeeperRequest, KeeperStream, RemoteKeeper};
use super::panic::PanicSource;
use super::transcript::{OpenTranscriptEntry, Transcript};
use crate::base::erased::join::join_all;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::mutex::unpoisoned;
use crate::model::agent::{AgentState, Via};

/// How many commands run on shared connections at once, which takes four connections. Further commands wait.
const SHARED_COMMANDS: usize = 32;
/// How many logins run at once. From 10 on, sshd refuses some of them (`MaxStartups`).
const LOGINS_AT_ONCE: usize = 4;

/// The SSH connections to one VM. All clones share them. The first use connects, and dropping the last clone shuts them
/// down.
#[derive(Clone)]
pub(crate) struct Session {
    inner: Arc<SessionInner>,
    /// Whether this clone's commands use SSH or the guest agent.
    via: Via,
}

/// A reference to a session that does not keep its connections open.
#[derive(Clone)]
pub(crate) struct WeakSession(Weak<SessionInner>);

impl WeakSession {
    pub(crate) fn upgrade(&self) -> Option<Session> {
        self.0.upgrade().map(|inner| Session { inner, via: Via::Ssh })
    }
}

/// How the guest is reached.
enum SessionRoute {
    /// The guest is on this host, so this process can connect to it.
    Direct(SshTarget),
    /// The guest is on another host, whose engine connects to it.
    Remote(Box<dyn RemoteKeeper>),
}

struct SessionInner {
    vm: String,
    route: SessionRoute,
    /// The pool of connections that have logged in.
    connections: Mutex<Vec<Arc<Connection>>>,
    /// Held while a shared connection is made, so that only one is made at a time.
    connecting: tokio::sync::Mutex<()>,
    /// One permit for each login that may be in progress.
    logins: Semaphore,
    /// One permit for each command that may run on the shared connections.
    shared_commands: Arc<Semaphore>,
    /// Whether the session is closed. Every write, even of the same value, abandons the logins in progress.
    closed: watch::Sender<bool>,
    /// Every write ends the commands that run through the agent. The value is the reason.
    cut_offs: watch::Sender<String>,
    agent_presence: AgentPresence,
    transcript: OnceLock<Transcript>,
    keeper: OnceLock<PathBuf>,
    /// The output of the last login check. See `login_check`.
    login_file_status: Mutex<Option<Vec<u8>>>,
}

impl std::fmt::Debug for Session {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Session").field(&self.inner.vm).finish()
    }
}

impl Session {
    pub(crate) fn new(target: SshTarget) -> Self {
        Self::with_route(target.vm.clone(), SessionRoute::Direct(target))
    }

    /// Creates a session for a guest on another host.
    pub(crate) fn remote(vm: String, keeper: impl RemoteKeeper + 'static) -> Self {
        Self::with_route(vm, SessionRoute::Remote(Box::new(keeper)))
    }

    fn with_route(vm: String, route: SessionRoute) -> Self {
        Self {
            inner: Arc::new(SessionInner {
                vm,
                route,
                connections: Mutex::default(),
                connecting: tokio::sync::Mutex::default(),
                logins: Semaphore::new(LOGINS_AT_ONCE),
                shared_commands: Arc::new(Semaphore::new(SHARED_COMMANDS)),
                closed: watch::Sender::new(false),
                cut_offs: watch::Sender::default(),
                agent_presence: AgentPresence::default(),
                transcript: OnceLock::new(),
                keeper: OnceLock::new(),
                login_file_status: Mutex::default(),
            }),
            via: Via::Ssh,
        }
    }

    /// Returns a clone whose commands use the given transport.
    pub(crate) fn with_via(&self, via: Via) -> Self {
        Self { inner: self.inner.clone(), via }
    }

    pub(crate) fn via(&self) -> Via {
        self.via
    }

    pub(crate) fn agent_state(&self) -> AgentState {
        match &self.inner.route {
            SessionRoute::Direct(target) => target.agent.state,
            SessionRoute::Remote(keeper) => keeper.agent_state(),
        }
    }

    /// `None` for a guest on another host.
    pub(super) fn target(&self) -> Option<&SshTarget> {
        match &self.inner.route {
            SessionRoute::Direct(target) => Some(target),
            SessionRoute::Remote(_) => None,
        }
    }

    pub(super) fn agent_presence(&self) -> &AgentPresence {
        &self.inner.agent_presence
    }

    /// Returns a receiver that gets the reason when the session is next reset or closed. Fails if it is closed already.
    pub(super) fn watch_cut_offs(&self) -> Result<watch::Receiver<String>> {
        let cut_offs = self.inner.cut_offs.subscribe();
        if *self.inner.closed.borrow() { Err(self.closed_error()) } else { Ok(cut_offs) }
    }

    /// The socket path of the keeper on this host, if commands are to run through one.
    pub(crate) fn keeper(&self) -> &OnceLock<PathBuf> {
        &self.inner.keeper
    }

    /// Opens a stream to a keeper, for one request. Returns `None` if this process must log in by itself.
    pub(super) async fn dial_keeper(&self) -> Result<Option<KeeperStream>> {
        if let Some(path) = self.keeper().get()
            && let Some(stream) = kept::socket::dial(path).await
        {
            return Ok(Some(stream));
        }
        match &self.inner.route {
            SessionRoute::Direct(_) => Ok(None),
            SessionRoute::Remote(_) if *self.inner.closed.borrow() => Err(self.closed_error()),
            SessionRoute::Remote(keeper) => {
                keeper.dial().await.map(Some).map_err(|e| e.vm(self.vm()))
            }
        }
    }

    fn closed_error(&self) -> Error {
        Error::new(ErrorKind::NotRunning, "this VM handle was closed").vm(self.vm())
    }

    /// Shuts down the unused connections on which the guest does not answer a ping within `limit`, so that the next
    /// command logs in again instead of hanging on one of them.
    pub(crate) async fn drop_silent_connections(&self, limit: Duration) {
        // With a keeper, the connections to check are the keeper's.
        if let Ok(Some(keeper)) = self.dial_keeper().await {
            drop(kept::ask(keeper, &KeeperRequest::DropSilent(limit)).await);
            return;
        }
        let unused: Vec<_> =
            unpoisoned(&self.inner.connections).iter().filter(|c| c.is_unused()).cloned().collect();
        join_all(unused.iter().map(|connection| async move {
            if tokio::time::timeout(limit, connection.handle.send_ping()).await.is_err() {
                // A command may have taken the connection during the ping, so check again that it is unused.
                unpoisoned(&self.inner.connections)
                    .retain(|c| !(Arc::ptr_eq(c, connection) && c.is_unused()));
            }
        }))
        .await;
    }

    /// Records the output of a login check on `connection`, and returns whether a command may run there. That output is
    /// the status of the guest files that decide a login's groups, limits and environment.
    ///
    /// sshd reads them only at login. So if they have changed since the previous check, or could not be read, all open
    /// connections become *stale*: their running commands continue, but new ones need a new login.
    pub(super) fn is_login_current(
        &self,
        connection: &Connection,
        file_status: Option<Vec<u8>>,
    ) -> bool {
        let mut last_status = unpoisoned(&self.inner.login_file_status);
        let has_changed = match (&*last_status, &file_status) {
            (_, None) => true,
            // The first check has nothing to compare with, and only sets the baseline.
            (None, Some(_)) => false,
            (Some(last), Some(current)) => last != current,
        };
        // A failed check is stored as empty output, so the next successful one counts as a change too.
        *last_status = Some(file_status.unwrap_or_default());

        if has_changed {
            for open in unpoisoned(&self.inner.connections).iter() {
                open.is_stale.store(true, Ordering::Relaxed);
            }
            return false;
        }
        // Another command's check may have seen the change first.
        !connection.is_stale.load(Ordering::Relaxed)
    }

    pub(super) fn console(&self) -> Option<&dyn PanicSource> {
        self.target()?.console.as_deref()
    }

    pub(super) fn is_connected(&self) -> bool {
        unpoisoned(&self.inner.connections).iter().any(|c| !c.is_closed())
    }

    /// Waits until sshd answers a ping on any open connection. If it does not, this waits forever.
    pub(super) async fn sshd_answers(&self) {
        let connections = unpoisoned(&self.inner.connections).clone();
        if connections.is_empty() {
            return std::future::pending().await;
        }
        let pings = connections.iter().map(|connection| {
            Box::pin(async {
                // Ping twice. russh also reports success if the connection ends during a ping, but the next one fails.
                for _ in 0..2 {
                    if connection.handle.send_ping().await.is_err() || connection.is_closed() {
                        std::future::pending::<()>().await;
                    }
                }
            })
        });
        select_all(pings).await;
    }

    /// Records every command from now on in `transcript`. Only the first call has an effect.
    pub(crate) fn record_to(&self, transcript: &Transcript) {
        self.inner.transcript.get_or_init(|| transcript.clone());
    }

    /// Notes in the transcript, if there is one, that network traffic is being captured to `path`.
    pub(crate) fn note_capture(&self, path: &std::path::Path) {
        if let Some(transcript) = self.transcript() {
            transcript.capture(path);
        }
    }

    /// Begins an entry in the transcript, if there is one, for something that is not a command.
    pub(crate) fn note(&self, label: &str) -> Option<OpenTranscriptEntry> {
        Some(self.transcript()?.begin(self.vm(), label))
    }

    /// Whether the test that this session belongs to is running a command or copy.
    pub(crate) fn is_test_working(&self) -> bool {
        self.transcript().is_some_and(Transcript::has_running_work)
    }

    pub(super) fn transcript(&self) -> Option<&Transcript> {
        self.inner.transcript.get()
    }

    pub(crate) fn vm(&self) -> &str {
        &self.inner.vm
    }

    /// Shuts down every connection, as after a reboot, which fails the commands that use them. The next command makes a
    /// new connection.
    pub(crate) fn reset(&self) {
        self.disconnect(false, None);
    }

    /// Like [`Session::reset`], with a reason for the errors of the running commands.
    pub(crate) fn cut_off(&self, reason: &str) {
        self.disconnect(false, Some(reason));
    }

    /// Like [`Session::reset`], but also refuses any further use.
    pub(crate) fn close(&self) {
        self.disconnect(true, None);
    }

    /// Undoes [`Session::close`], for a VM that runs again.
    pub(crate) fn reopen(&self) {
        self.inner.closed.send_replace(false);
    }

    fn disconnect(&self, close: bool, reason: Option<&str>) {
        // A login checks `closed` and joins the pool under this lock, so it is either abandoned or aborted below.
        let mut connections = unpoisoned(&self.inner.connections);
        // A reset leaves the value as it is, but the write still wakes the logins in progress.
        self.inner.closed.send_modify(|closed| *closed |= close);

        let reason = reason.unwrap_or("this process closed the connection");
        if let SessionRoute::Remote(keeper) = &self.inner.route {
            keeper.log_out(reason);
        }
        self.inner.cut_offs.send_replace(reason.to_owned());
        abort_all(&mut connections, reason);
    }

    /// Shuts down the open SSH connections. Commands that run through the agent continue.
    pub(super) fn abort_connections(&self, reason: &str) {
        abort_all(&mut unpoisoned(&self.inner.connections), reason);
    }

    /// Returns a reference for a watcher of the VM, which must not keep its connections open.
    pub(crate) fn downgrade(&self) -> WeakSession {
        WeakSession(Arc::downgrade(&self.inner))
    }
}

fn abort_all(connections: &mut Vec<Arc<Connection>>, reason: &str) {
    for connection in connections.drain(..) {
        connection.set_loss_reason(reason);
        connection.abort();
    }
}
