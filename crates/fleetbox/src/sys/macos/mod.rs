//! Owns what only macOS has, under the names that `sys/linux/` uses. It must not be used but through `sys`.
//!
//! No Mac was at hand when this was written. It is compiled and linked for macOS, and has not run there.

pub(crate) mod files;
pub(crate) mod hypervisor;
pub(crate) mod join;
pub(crate) mod limits;
pub(crate) mod memory;
pub(crate) mod namespace;
pub(crate) mod opens;
pub(crate) mod process;
pub(crate) mod sockets;
mod sysctl;
pub(crate) mod virtualization;
