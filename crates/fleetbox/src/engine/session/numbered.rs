//! Gives this process's SSH sessions numbers, so that a caller on another host can refer to them.
//!
//! With a remote engine, the engine logs in to the guest, and the caller sends the session's number with each command
//! (`remote/login.rs`). The table holds only weak references, so it never keeps a session open.

use std::collections::BTreeMap;
use std::sync::Mutex;

use crate::base::error::Result;
use crate::base::mutex::unpoisoned;
use crate::ssh::{Session, WeakSession};

static SESSIONS: Mutex<BTreeMap<u64, WeakSession>> = Mutex::new(BTreeMap::new());

/// Chooses a number for a new session. It is random, so that the caller and the engine can both choose numbers without
/// a round trip to agree on them.
pub(in crate::engine) fn new_number() -> Result<u64> {
    Ok(getrandom::u64().map_err(std::io::Error::from)?)
}

/// Registers an existing session, and returns its new number.
pub(in crate::engine) fn add(session: &Session) -> Result<u64> {
    let number = new_number()?;
    get_or_add(number, || Ok(session.clone()))?;
    Ok(number)
}

/// Returns the session with this number. If there is none, or it was dropped, `create` provides a new one. A caller's
/// first command may arrive before its request to log in, so either may be the one that creates the session.
pub(in crate::engine) fn get_or_add(
    number: u64,
    create: impl FnOnce() -> Result<Session>,
) -> Result<Session> {
    // The lock is held during `create`, so that concurrent requests for one number get the same session.
    let mut sessions = unpoisoned(&SESSIONS);
    if let Some(session) = sessions.get(&number).and_then(WeakSession::upgrade) {
        return Ok(session);
    }

    // Dropping a session does not remove its entry, so dead entries are cleared here.
    sessions.retain(|_, session| session.upgrade().is_some());
    let session = create()?;
    sessions.insert(number, session.downgrade());
    Ok(session)
}
