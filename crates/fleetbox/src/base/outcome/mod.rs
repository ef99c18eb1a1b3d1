//! The results of a boot (`boot`) and of a command (`output`).
//!
//! Higher layers produce these values. The types are defined down here because an `Error` can carry them.

pub(crate) mod boot;
pub(crate) mod output;
