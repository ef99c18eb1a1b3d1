//! Owns all that reads or writes a state root, or judges a host.

pub(crate) mod choose;
pub(crate) mod diagnose;
pub mod doctor;
pub(crate) mod held;
pub mod images;
pub(crate) mod keys;
pub(crate) mod launch;
pub(crate) mod prepare;
pub(crate) mod prune;
pub(crate) mod session;
pub(crate) mod snapshot;
pub(crate) mod unusable;
