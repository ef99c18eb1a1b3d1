//! The built-in checkers. They are pure functions of a history.

pub(super) mod register;
pub(crate) mod set;

/// The functions of a history, by the names that Jepsen's checkers expect.
pub(super) const ADD: &str = "add";
pub(super) const READ: &str = "read";
pub(super) const WRITE: &str = "write";
pub(super) const CAS: &str = "cas";
