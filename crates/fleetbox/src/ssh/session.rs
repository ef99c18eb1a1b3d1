//! Owns the connections to one VM: which are open, who uses them, and when a lost one is replaced. It must not repeat a
//! request that the guest may have begun.
//!
//! ```text
//! shared: up to 8 commands on a connection, whose output is always read
//! lone:   the only command of its connection; afterwards the connection is free for any use
//! reset:  all connections are shut down, and those that are being made are given up
//! ```

use std::future::Future;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Duration;

use futures_util::future::select_all;
use russh::client;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

use super::agent::AgentPresence;
use super::connection::{self, Connection, SshTarget};
use super::kept::{self, FarKeeper, KeeperRequest, KeptWire};
use super::panic::PanicSource;
use super::transcript::{Transcript, TranscriptPlace};
use crate::base::background;
use crate::base::erased::join::join_all;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::mutex::unpoisoned;
use crate::model::agent::{AgentState, Via};

/// How long a connection and a login may take outside of a boot: an emulated guest takes seconds.
const LOGIN_TIMEOUT: Duration = Duration::from_mins(2);
/// How many commands share connections at once; the others wait. That makes four connections.
const SHARED_COMMANDS: usize = 32;
/// Places on each connection that are kept for ending commands when all others are taken.
const RESERVE_PER_CONNECTION: usize = 2;
/// How many unused connections are kept when a lone command has ended.
const IDLE_CONNECTIONS: usize = 2;
/// How many logins run at once. sshd refuses some from 10 on (`MaxStartups`).
const LOGINS_AT_ONCE: usize = 4;
/// How often an sshd may refuse a session that it should have room for.
const REFUSALS_MAX: u32 = 10;

/// The SSH connections to one VM. All clones share them. The first use connects. Dropping the last clone shuts them
/// down.
#[derive(Clone)]
pub(crate) struct Session {
    inner: Arc<SessionInner>,
    /// The way that this clone's commands take.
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

/// Who logs in.
enum SessionRoute {
    Direct(SshTarget),
    Remote(Box<dyn FarKeeper>),
}

struct SessionInner {
    vm: String,
    route: SessionRoute,
    connections: Mutex<Vec<Arc<Connection>>>,
    /// Held while a shared connection is made, so that only one is made at a time.
    connecting: tokio::sync::Mutex<()>,
    logins: Semaphore,
    /// Places for commands on all shared connections together.
    slots: Arc<Semaphore>,
    /// Whether the session is closed. Each change, also to the same value, gives up the connections that are being made.
    closed: watch::Sender<bool>,
    /// Each change ends the commands that run through the agent. The value is the reason.
    cut_offs: watch::Sender<String>,
    agent_presence: AgentPresence,
    transcript: OnceLock<Transcript>,
    keeper: OnceLock<PathBuf>,
    /// What the last login check has read.
    login_file_status: Mutex<Option<Vec<u8>>>,
}

/// The purpose of a channel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ChannelUse {
    /// For a request whose output is always read.
    Shared,
    /// The same for a stream that is read at once. It may run for long, so it takes none of the limited shared places.
    Drained,
    /// For a request whose reader may pause for any time. It gets a connection of its own, which is shut down if it fails.
    Dedicated,
    /// For short work that must get through even when every place is taken.
    Reserve,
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

    /// A session whose connections are those of another host.
    pub(crate) fn far(vm: String, keeper: impl FarKeeper + 'static) -> Self {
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
                slots: Arc::new(Semaphore::new(SHARED_COMMANDS)),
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

    /// The same session, for commands that take that way.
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

    /// Reports the next time that the connections are cut off. Fails if the session is closed.
    pub(super) fn watch_cut_offs(&self) -> Result<watch::Receiver<String>> {
        let cuts = self.inner.cut_offs.subscribe();
        if *self.inner.closed.borrow() { Err(self.closed_error()) } else { Ok(cuts) }
    }

    /// The socket of the process through which commands run.
    pub(crate) fn keeper(&self) -> &OnceLock<PathBuf> {
        &self.inner.keeper
    }

    /// A wire for one request, or `None` if this process is to log in by itself.
    pub(super) async fn dial_keeper(&self) -> Result<Option<KeptWire>> {
        if let Some(path) = self.keeper().get()
            && let Some(wire) = kept::socket::dial(path).await
        {
            return Ok(Some(wire));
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

    /// Shuts down the unused connections on which the guest does not answer in time.
    pub(crate) async fn drop_silent_connections(&self, limit: Duration) {
        if let Ok(Some(keeper)) = self.dial_keeper().await {
            return drop(kept::ask(keeper, &KeeperRequest::DropSilent(limit)).await);
        }
        let unused: Vec<_> =
            unpoisoned(&self.inner.connections).iter().filter(|c| c.is_unused()).cloned().collect();
        join_all(unused.iter().map(|connection| async move {
            if tokio::time::timeout(limit, connection.handle.send_ping()).await.is_err() {
                unpoisoned(&self.inner.connections)
                    .retain(|c| !(Arc::ptr_eq(c, connection) && c.is_unused()));
            }
        }))
        .await;
    }

    /// Takes the result of a login check on that connection. If the files have changed, or could not be read, all open
    /// connections become stale.
    pub(super) fn is_login_current(
        &self,
        connection: &Connection,
        inputs: Option<Vec<u8>>,
    ) -> bool {
        let mut known = unpoisoned(&self.inner.login_file_status);
        let has_changed = inputs.is_none() || known.is_some() && *known != inputs;
        *known = Some(inputs.unwrap_or_default());
        if has_changed {
            for open in unpoisoned(&self.inner.connections).iter() {
                open.is_stale.store(true, Ordering::Relaxed);
            }
        }
        !has_changed && !connection.is_stale.load(Ordering::Relaxed)
    }

    pub(super) fn console(&self) -> Option<&dyn PanicSource> {
        self.target()?.console.as_deref()
    }

    pub(super) fn is_connected(&self) -> bool {
        unpoisoned(&self.inner.connections).iter().any(|c| !c.is_closed())
    }

    /// Returns once the guest answers on an open connection, and otherwise never.
    pub(super) async fn sshd_answers(&self) {
        let open = unpoisoned(&self.inner.connections).clone();
        if open.is_empty() {
            return std::future::pending().await;
        }
        let pings = open.iter().map(|connection| {
            Box::pin(async {
                // russh also reports success for a ping during which the connection ends. A second one then fails.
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
    pub(crate) fn write_down(&self, transcript: &Transcript) {
        self.inner.transcript.get_or_init(|| transcript.clone());
    }

    /// Notes in the transcript, if there is one, to which file network traffic is captured.
    pub(crate) fn note_capture(&self, path: &std::path::Path) {
        if let Some(transcript) = self.transcript() {
            transcript.capture(path);
        }
    }

    /// Begins an entry in the transcript, if there is one, for something that is not a command.
    pub(crate) fn note(&self, label: &str) -> Option<TranscriptPlace> {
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

    /// Makes one attempt to connect, for a loop that waits for a guest to boot. Returns `Ok` at once if there is a live
    /// connection. [`ErrorKind::HostKeyMismatch`] is final; all other errors may go away as the guest boots.
    ///
    /// An attempt should have 10 s or more. Since OpenSSH 9.8, sshd counts refused keys and connections that end before
    /// the login, and locks out addresses with too many of them (`PerSourcePenalties`).
    pub(crate) async fn try_connect(&self, attempt_timeout: Duration) -> Result<()> {
        let session = self.clone();
        background::run(async move {
            let attempt = async {
                let _one = session.inner.connecting.lock().await;
                if session.is_connected() {
                    return Ok(());
                }
                session.connect(ChannelUse::Shared).await.map(drop)
            };
            session.with_login_timeout(attempt_timeout, attempt).await
        })
        .await
    }

    /// Shuts down every connection, as after a reboot, and with them the requests that use them. The next use makes a
    /// new connection.
    pub(crate) fn reset(&self) {
        self.disconnect(false, None);
    }

    /// Does the same as [`Session::reset`], and tells the users of a connection why it was lost.
    pub(crate) fn cut_off(&self, why: &str) {
        self.disconnect(false, Some(why));
    }

    /// Does the same as [`Session::reset`], and refuses any further use.
    pub(crate) fn close(&self) {
        self.disconnect(true, None);
    }

    /// Undoes [`Session::close`], for a VM that runs again.
    pub(crate) fn reopen(&self) {
        self.inner.closed.send_replace(false);
    }

    fn disconnect(&self, close: bool, why: Option<&str>) {
        let mut open = unpoisoned(&self.inner.connections);
        self.inner.closed.send_modify(|closed| *closed |= close);
        let why = why.unwrap_or("this process closed the connection");
        if let SessionRoute::Remote(keeper) = &self.inner.route {
            keeper.log_out(why);
        }
        self.inner.cut_offs.send_replace(why.to_owned());
        abort_all(&mut open, why);
    }

    /// Shuts down the open SSH connections. Commands that run through the agent go on.
    pub(super) fn abort_connections(&self, why: &str) {
        abort_all(&mut unpoisoned(&self.inner.connections), why);
    }

    /// A reference for a watcher of the VM that must not keep its connections open.
    pub(crate) fn downgrade(&self) -> WeakSession {
        WeakSession(Arc::downgrade(&self.inner))
    }

    /// Opens a channel. If the connection turns out to be lost, a new connection is made and used once: nothing can
    /// have run on a channel that was never open. russh cannot cancel the opening, so `begin` runs this to its end.
    pub(super) async fn open(&self, mut wanted: ChannelUse) -> Result<(Channel, Lease)> {
        let mut retried = false;
        let mut refusals = 0;
        loop {
            let lease = self.lease(wanted).await?;
            match lease.connection.handle.channel_open_session().await {
                Ok(channel) => return Ok((channel, lease)),
                // This sshd may allow only a few sessions on a connection.
                Err(russh::Error::ChannelOpenFailure(_)) if wanted == ChannelUse::Drained => {
                    wanted = ChannelUse::Dedicated;
                }
                // sshd counts a closed session until its main loop runs again. An answer to a ping shows that it has.
                Err(russh::Error::ChannelOpenFailure(_)) if refusals < REFUSALS_MAX => {
                    refusals += 1;
                    // An error means that the connection is lost, which the next attempt notices.
                    let _ = lease.connection.handle.send_ping().await;
                }
                Err(russh::Error::ChannelOpenFailure(reason)) => {
                    let text = format!(
                        "the guest's sshd refused a session ({reason:?}), as it does beyond MaxSessions"
                    );
                    return Err(Error::new(ErrorKind::Connect, text)
                        .vm(self.vm())
                        .hint("set MaxSessions to at least 10 (the default) in the guest's sshd configuration"));
                }
                Err(_) => {
                    lease.connection.abort();
                    // The other unused connections are as old as this one, and probably lost too.
                    unpoisoned(&self.inner.connections)
                        .retain(|c| !c.is_unused() && !Arc::ptr_eq(c, &lease.connection));
                    if std::mem::replace(&mut retried, true) {
                        let text = "cannot open a session in the guest";
                        return Err(Error::new(ErrorKind::ConnectionLost, text)
                            .vm(self.vm())
                            .because(lease.connection.loss_reason().await));
                    }
                }
            }
        }
    }

    async fn lease(&self, wanted: ChannelUse) -> Result<Lease> {
        let place = match wanted {
            // Nobody closes the semaphore, so this cannot fail.
            ChannelUse::Shared => self.inner.slots.clone().acquire_owned().await.ok(),
            ChannelUse::Drained | ChannelUse::Dedicated | ChannelUse::Reserve => None,
        };
        let mut found = self.find_slot(wanted).await;
        let mut _one = None;
        if found.is_none() && wanted != ChannelUse::Dedicated {
            _one = Some(self.inner.connecting.lock().await);
            // Another task may have connected, or freed a place, while this one waited.
            found = self.find_slot(wanted).await;
        }
        let (connection, permit) = match found {
            Some(found) => found,
            None => self.connect_when_permitted(wanted).await?,
        };
        let session = self.clone();
        Ok(Lease { connection, session, reusable: false, _permits: (place, permit) })
    }

    /// The wait for a turn does not count as time in which sshd has not answered.
    async fn connect_when_permitted(&self, wanted: ChannelUse) -> Result<ConnectionSlot> {
        let _turn = self.inner.logins.acquire().await;
        match self.find_slot(wanted).await {
            Some(freed) => Ok(freed),
            None => self.with_login_timeout(LOGIN_TIMEOUT, self.connect(wanted)).await,
        }
    }

    /// Takes a place on an open connection, if one has room.
    async fn find_slot(&self, wanted: ChannelUse) -> Option<ConnectionSlot> {
        let connection = {
            let mut open = unpoisoned(&self.inner.connections);
            let is_current = |c: &Connection| !c.is_stale.load(Ordering::Relaxed);
            open.retain(|c| !c.is_closed() && (is_current(c) || !c.is_unused()));
            if wanted != ChannelUse::Reserve {
                return open
                    .iter()
                    .filter(|c| is_current(c))
                    .find_map(|c| try_take_slot(c, wanted));
            }
            // Takes the connection with most free places, because many commands may be ended at once.
            let shared = open.iter().filter(|c| !c.is_dedicated.load(Ordering::Relaxed));
            shared.max_by_key(|c| c.slots.available_permits())?.clone()
        };
        let permit = connection.slots.clone().acquire_owned().await.ok()?;
        Some((connection, permit))
    }

    /// Makes a connection and takes a place on it.
    async fn connect(&self, wanted: ChannelUse) -> Result<ConnectionSlot> {
        let mut closed = self.inner.closed.subscribe();
        let (false, SessionRoute::Direct(target)) =
            (*closed.borrow_and_update(), &self.inner.route)
        else {
            return Err(self.closed_error());
        };
        let connecting = connection::connect(target);
        let connection = tokio::select! {
            connection = connecting => Some(Arc::new(connection?)),
            _ = closed.changed() => None,
        };
        let mut open = unpoisoned(&self.inner.connections);
        // A reset changes the value while it holds the lock, so it misses no connection.
        let reset = closed.has_changed().unwrap_or(true);
        let found = connection.filter(|_| !reset).and_then(|connection| {
            open.push(connection.clone());
            try_take_slot(&connection, wanted)
        });
        found.ok_or_else(|| {
            let text = "the VM was reset or stopped during login";
            Error::new(ErrorKind::ConnectionLost, text).vm(self.vm())
        })
    }

    async fn with_login_timeout<T>(
        &self,
        limit: Duration,
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        tokio::time::timeout(limit, work).await.unwrap_or_else(|_| {
            let text = format!("the guest's sshd did not answer within {limit:?}");
            Err(Error::new(ErrorKind::TimedOut, text).vm(self.vm()).hint(
                "check the VM's console: the guest may still be booting, may be hung, may not run sshd, or \
                 may have locked the host out after failed logins (PerSourcePenalties)",
            ))
        })
    }
}

fn abort_all(open: &mut Vec<Arc<Connection>>, why: &str) {
    for connection in open.drain(..) {
        connection.set_loss_reason(why);
        connection.abort();
    }
}

pub(super) type Channel = russh::Channel<client::Msg>;
type ConnectionSlot = (Arc<Connection>, OwnedSemaphorePermit);

/// Takes a place on this connection, if it has room. The caller holds the lock of the list of connections.
fn try_take_slot(connection: &Arc<Connection>, wanted: ChannelUse) -> Option<ConnectionSlot> {
    let lone = connection.is_dedicated.load(Ordering::Relaxed);
    let fits = match wanted {
        ChannelUse::Shared | ChannelUse::Drained => {
            !lone && connection.slots.available_permits() > RESERVE_PER_CONNECTION
        }
        ChannelUse::Dedicated => connection.is_unused(),
        ChannelUse::Reserve => !lone,
    };
    let permit = connection.slots.clone().try_acquire_owned().ok().filter(|_| fits)?;
    connection.is_dedicated.store(wanted == ChannelUse::Dedicated, Ordering::Relaxed);
    Some((connection.clone(), permit))
}

/// A connection while one request uses it. Afterwards a lone connection is free for others if [`Lease::mark_reusable`] was
/// called, and is shut down otherwise.
pub(super) struct Lease {
    pub(super) connection: Arc<Connection>,
    session: Session,
    reusable: bool,
    _permits: (Option<OwnedSemaphorePermit>, OwnedSemaphorePermit),
}

impl Lease {
    /// Notes that both sides have closed the request's channel, so the connection can be used again.
    pub(super) fn mark_reusable(&mut self) {
        self.reusable = true;
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        if !self.connection.is_dedicated.load(Ordering::Relaxed) {
            return;
        }
        let mut open = unpoisoned(&self.session.inner.connections);
        let unused = open.iter().filter(|c| c.is_unused()).count();
        if self.reusable && unused < IDLE_CONNECTIONS {
            self.connection.is_dedicated.store(false, Ordering::Relaxed);
        } else {
            open.retain(|c| !Arc::ptr_eq(c, &self.connection));
            self.connection.abort();
        }
    }
}
