//! Owns all that reads or writes a state directory, or judges a host. An [`Engine`] is one host, either `local` or
//! `remote`, and `calls` lists what it can do. A [`HostPool`] chooses among engines.

pub(crate) mod answer;
pub(crate) mod choose;
pub(crate) mod ci_cache;
mod derived;
pub(crate) mod diagnose;
mod disks;
pub(crate) mod doctor;
mod handle;
pub(crate) mod held;
pub(crate) mod images;
mod keeper;
pub(crate) mod keys;
mod launch;
mod lookup;
mod calls;
mod local;
pub(crate) mod pool;
pub(crate) mod prepare;
mod prune;
pub(crate) mod remote;
#[cfg(test)]
mod released;
mod search;
mod session;
mod snapshot;
mod ssh_config;
mod test_runs;
mod unusable;

pub(crate) use self::handle::{Engine, now};
pub(crate) use self::pool::HostPool;
