//! The macOS implementation of `sys::system`, with the same module and function names as `sys/linux/`.
//!
//! `files`, `hypervisor`, `memory`, `process` and `sockets` do the same jobs with macOS calls, and read kernel values
//! through `sysctl`. `join`, `namespace` and `opens` only report that the feature is unavailable. `limits` restricts a
//! VMM process, and `virtualization` runs the VMs of the `vz` backend.
//!
//! This code is compiled and linked for macOS, but has not been run on a Mac.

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
