//! A session's pool of SSH connections: it finds or makes a connection for each command, and opens a channel on it.
//!
//! A login to an emulated guest takes more than a second, so connections are reused. But sshd allows only 10 open
//! channels on a connection, and each of them is a *slot* here. A connection is in one of two modes:
//!
//! - A *shared* connection runs up to 8 commands whose output is always read. Its other 2 slots are reserved for the
//!   commands that signal and end those.
//! - A *dedicated* connection runs one command whose reader may pause for any time, so that paused commands never use
//!   up the shared slots. Afterwards the connection is free for any use.
//!
//! A lost connection is only replaced before a command is sent. A command that the guest may have started is never sent
//! again.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use russh::client;
use tokio::sync::OwnedSemaphorePermit;

use super::Session;
use crate::base::background;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::mutex::unpoisoned;
use crate::ssh::connection::{self, Connection};

/// How long connecting and logging in may take, except during a boot. An emulated guest takes seconds.
const LOGIN_TIMEOUT: Duration = Duration::from_mins(2);
/// How many slots of each connection only [`ChannelUse::Reserve`] may take.
const RESERVE_PER_CONNECTION: usize = 2;
/// A dedicated connection only returns to the pool if fewer connections than this are unused.
const IDLE_CONNECTIONS: usize = 2;
/// How often to retry when sshd refuses a channel although the connection has a free slot.
const REFUSALS_MAX: u32 = 10;

pub(in crate::ssh) type Channel = russh::Channel<client::Msg>;

/// The purpose of a channel, which decides what connection it gets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::ssh) enum ChannelUse {
    /// A command whose output is collected or discarded. It shares a connection.
    Shared,
    /// A command whose output is streamed to a reader that never pauses. It shares a connection too, but it may run for
    /// a long time, so it does not count towards the session's limit on shared commands.
    Drained,
    /// A command whose reader may pause for any time. It gets a connection of its own, which is shut down if it fails.
    Dedicated,
    /// A short command that must get through even when all ordinary slots are taken.
    Reserve,
}

/// The right to open one channel on a connection.
struct ConnectionSlot {
    connection: Arc<Connection>,
    permit: OwnedSemaphorePermit,
}

impl Session {
    /// Makes one attempt to connect, for a loop that waits for a guest to boot. Returns `Ok` at once if there is a live
    /// connection. [`ErrorKind::HostKeyMismatch`] is final; all other errors may go away as the guest boots.
    ///
    /// `attempt_timeout` should be 10 s or more. Since OpenSSH 9.8, sshd counts refused keys and connections that end
    /// before the login, and locks out addresses with too many of them (`PerSourcePenalties`).
    pub(crate) async fn try_connect(&self, attempt_timeout: Duration) -> Result<()> {
        let session = self.clone();
        background::run(async move {
            let attempt = async {
                let _connecting = session.inner.connecting.lock().await;
                if session.is_connected() {
                    return Ok(());
                }
                session.connect(ChannelUse::Shared).await.map(drop)
            };
            session.with_login_timeout(attempt_timeout, attempt).await
        })
        .await
    }

    /// Opens a channel. This is not cancel safe, so callers run it with `open_channel::open_in_task`.
    pub(in crate::ssh) async fn open(&self, mut wanted: ChannelUse) -> Result<(Channel, Lease)> {
        let mut has_reconnected = false;
        let mut refusals = 0;
        loop {
            let lease = self.lease(wanted).await?;
            match lease.connection.handle.channel_open_session().await {
                Ok(channel) => return Ok((channel, lease)),
                // This sshd may allow fewer channels on a connection than the default. A `Drained` command may keep its
                // channel for a long time, so it stops sharing instead of retrying like the others.
                Err(russh::Error::ChannelOpenFailure(_)) if wanted == ChannelUse::Drained => {
                    wanted = ChannelUse::Dedicated;
                }
                // sshd still counts a closed channel until its main loop runs again. A reply to a ping shows that the
                // loop has run.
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
                // The connection is lost. Nothing can have run on a channel that never opened, so it is safe to try
                // once more on a new connection.
                Err(_) => {
                    lease.connection.abort();
                    // The unused connections are as old as this one, and probably lost too.
                    unpoisoned(&self.inner.connections)
                        .retain(|c| !c.is_unused() && !Arc::ptr_eq(c, &lease.connection));
                    if has_reconnected {
                        let text = "cannot open a session in the guest";
                        return Err(Error::new(ErrorKind::ConnectionLost, text)
                            .vm(self.vm())
                            .because(lease.connection.loss_reason().await));
                    }
                    has_reconnected = true;
                }
            }
        }
    }

    /// Takes a slot on an open connection, or on a new one if none has room.
    async fn lease(&self, wanted: ChannelUse) -> Result<Lease> {
        let shared_permit = match wanted {
            // Nobody closes the semaphore, so this cannot fail.
            ChannelUse::Shared => self.inner.shared_commands.clone().acquire_owned().await.ok(),
            ChannelUse::Drained | ChannelUse::Dedicated | ChannelUse::Reserve => None,
        };

        let mut free_slot = self.find_slot(wanted).await;
        // If many commands find no slot at once, only one of them logs in, and the others then share its connection. A
        // dedicated connection cannot be shared, so those logins do not wait for each other here.
        let mut _connecting = None;
        if free_slot.is_none() && wanted != ChannelUse::Dedicated {
            _connecting = Some(self.inner.connecting.lock().await);
            // Another task may have connected, or freed a slot, while this one waited.
            free_slot = self.find_slot(wanted).await;
        }
        let ConnectionSlot { connection, permit } = match free_slot {
            Some(slot) => slot,
            None => self.connect_when_permitted(wanted).await?,
        };

        Ok(Lease {
            connection,
            session: self.clone(),
            reusable: false,
            _shared_permit: shared_permit,
            _slot_permit: permit,
        })
    }

    /// Waits until another login may start, and then connects, unless a slot has become free meanwhile.
    async fn connect_when_permitted(&self, wanted: ChannelUse) -> Result<ConnectionSlot> {
        // The timeout only starts after this wait, which says nothing about sshd.
        let _login_permit = self.inner.logins.acquire().await;
        match self.find_slot(wanted).await {
            Some(slot) => Ok(slot),
            None => self.with_login_timeout(LOGIN_TIMEOUT, self.connect(wanted)).await,
        }
    }

    /// Takes a slot on an open connection, if one has room. [`ChannelUse::Reserve`] also waits for a slot.
    async fn find_slot(&self, wanted: ChannelUse) -> Option<ConnectionSlot> {
        let connection = {
            let mut connections = unpoisoned(&self.inner.connections);
            let is_stale = |c: &Connection| c.is_stale.load(Ordering::Relaxed);
            // A connection is *stale* if the user's groups or limits may have changed since its login. It gets no new
            // commands, but stays in the pool until its last command ends.
            connections.retain(|c| {
                let is_obsolete = c.is_closed() || (is_stale(c) && c.is_unused());
                !is_obsolete
            });

            if wanted != ChannelUse::Reserve {
                let mut current = connections.iter().filter(|c| !is_stale(c));
                return current.find_map(|c| try_take_slot(c, wanted));
            }

            // Choose the connection with the most free slots, because many commands may be ended at once. A stale one
            // will do for sending signals. If it is full, the wait is short, since only short commands take reserved
            // slots.
            let shared = connections.iter().filter(|c| !c.is_dedicated.load(Ordering::Relaxed));
            shared.max_by_key(|c| c.slots.available_permits())?.clone()
        };
        let permit = connection.slots.clone().acquire_owned().await.ok()?;
        Some(ConnectionSlot { connection, permit })
    }

    /// Makes a connection, adds it to the pool, and takes a slot on it.
    async fn connect(&self, wanted: ChannelUse) -> Result<ConnectionSlot> {
        let mut closed = self.inner.closed.subscribe();
        if *closed.borrow_and_update() {
            return Err(self.closed_error());
        }
        let Some(target) = self.target() else { return Err(self.closed_error()) };

        let connection = tokio::select! {
            connection = connection::connect(target) => Some(Arc::new(connection?)),
            _ = closed.changed() => None,
        };

        // A reset may also come just after the login. It writes to `closed` while it holds this lock, so either we see
        // that write here, or the reset finds the new connection in the pool.
        let mut connections = unpoisoned(&self.inner.connections);
        let was_reset = closed.has_changed().unwrap_or(true);
        if let Some(connection) = connection
            && !was_reset
        {
            connections.push(connection.clone());
            if let Some(slot) = try_take_slot(&connection, wanted) {
                return Ok(slot);
            }
        }
        let text = "the VM was reset or stopped during login";
        Err(Error::new(ErrorKind::ConnectionLost, text).vm(self.vm()))
    }

    async fn with_login_timeout<T>(
        &self,
        limit: Duration,
        login: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        tokio::time::timeout(limit, login).await.unwrap_or_else(|_| {
            let text = format!("the guest's sshd did not answer within {limit:?}");
            Err(Error::new(ErrorKind::TimedOut, text).vm(self.vm()).hint(
                "check the VM's console: the guest may still be booting, may be hung, may not run sshd, or \
                 may have locked the host out after failed logins (PerSourcePenalties)",
            ))
        })
    }
}

/// Takes a slot on this connection, if it has room. The caller must hold the lock on the pool.
fn try_take_slot(connection: &Arc<Connection>, wanted: ChannelUse) -> Option<ConnectionSlot> {
    let is_dedicated = connection.is_dedicated.load(Ordering::Relaxed);
    let has_room = match wanted {
        ChannelUse::Shared | ChannelUse::Drained => {
            !is_dedicated && connection.slots.available_permits() > RESERVE_PER_CONNECTION
        }
        ChannelUse::Dedicated => connection.is_unused(),
        ChannelUse::Reserve => !is_dedicated,
    };
    if !has_room {
        return None;
    }
    let permit = connection.slots.clone().try_acquire_owned().ok()?;
    connection.is_dedicated.store(wanted == ChannelUse::Dedicated, Ordering::Relaxed);
    Some(ConnectionSlot { connection: connection.clone(), permit })
}

/// One command's use of a connection. Dropping it frees the command's slot.
///
/// A dedicated connection is then shut down, unless [`Lease::mark_reusable`] was called.
pub(in crate::ssh) struct Lease {
    pub(in crate::ssh) connection: Arc<Connection>,
    session: Session,
    reusable: bool,
    /// The command's share of the session's limit on shared commands.
    _shared_permit: Option<OwnedSemaphorePermit>,
    _slot_permit: OwnedSemaphorePermit,
}

impl Lease {
    /// Notes that both sides have closed the command's channel, so the connection can be used again.
    pub(in crate::ssh) fn mark_reusable(&mut self) {
        self.reusable = true;
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        if !self.connection.is_dedicated.load(Ordering::Relaxed) {
            return;
        }
        let mut connections = unpoisoned(&self.session.inner.connections);
        let unused_count = connections.iter().filter(|c| c.is_unused()).count();
        if self.reusable && unused_count < IDLE_CONNECTIONS {
            self.connection.is_dedicated.store(false, Ordering::Relaxed);
        } else {
            connections.retain(|c| !Arc::ptr_eq(c, &self.connection));
            self.connection.abort();
        }
    }
}
