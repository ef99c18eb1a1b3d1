//! The built-in checkers, which decide whether a history shows a consistency bug. Each is a pure function.
//!
//! A fault test uses one of two data models. In a `set`, each write adds a new number and a read returns all of them,
//! so any lost write stays visible. In a `register`, each write replaces the single value. `fault_test/judge` passes
//! each run's history to the checker for the test's model.

pub(super) mod register;
pub(crate) mod set;

// The kinds of operation in a history, with the names that Jepsen's checkers expect.

/// Adds a value to a set.
pub(super) const ADD: &str = "add";
/// Reads a whole set, or a register.
pub(super) const READ: &str = "read";
/// Replaces a register's value.
pub(super) const WRITE: &str = "write";
/// Compare-and-set: replaces a register's value only if it equals an expected value.
pub(super) const CAS: &str = "cas";
