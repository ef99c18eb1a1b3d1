//! Owns the numbers by which a caller on another host names sessions of this process. It must not keep one open.

use std::collections::BTreeMap;
use std::sync::Mutex;

use crate::base::error::Result;
use crate::base::mutex::unpoisoned;
use crate::ssh::{Session, WeakSession};

pub(in crate::engine) fn draw() -> Result<u64> {
    Ok(getrandom::u64().map_err(std::io::Error::from)?)
}

pub(in crate::engine) fn add(session: &Session) -> Result<u64> {
    let number = draw()?;
    get_or_add(number, || Ok(session.clone())).map(|_| number)
}

pub(in crate::engine) fn get_or_add(
    number: u64,
    make: impl FnOnce() -> Result<Session>,
) -> Result<Session> {
    static SESSIONS: Mutex<BTreeMap<u64, WeakSession>> = Mutex::new(BTreeMap::new());
    let mut sessions = unpoisoned(&SESSIONS);
    if let Some(session) = sessions.get(&number).and_then(WeakSession::upgrade) {
        return Ok(session);
    }
    sessions.retain(|_, session| session.upgrade().is_some());
    make().inspect(|session| drop(sessions.insert(number, session.downgrade())))
}
