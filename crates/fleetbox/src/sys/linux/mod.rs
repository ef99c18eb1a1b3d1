//! Owns what only Linux has. `sys/macos/` has modules with the same names and functions for what both systems need; the
//! others are for callers that exist on Linux only. It must not be used but through `sys`.

pub(crate) mod capability;
pub(crate) mod cgroup;
pub(crate) mod confine;
pub(crate) mod files;
pub(crate) mod hypervisor;
pub(crate) mod join;
pub(crate) mod landlock;
pub(crate) mod memory;
pub(crate) mod namespace;
pub(crate) mod opens;
pub(crate) mod packet;
pub(crate) mod process;
pub(crate) mod sockets;
pub(crate) mod seccomp;
pub(crate) mod tun;
pub(crate) mod virtualization;
