//! The Linux implementation of `sys::system`. Modules that also exist in `sys/macos/` offer the same functions there.
//! The others (`capability`, `cgroup`, `confine`, `landlock`, `packet`, `seccomp` and `tun`) are for Linux-only
//! callers.
//!
//! When a cluster starts, `hypervisor` checks that KVM works, and `memory` and `cgroup` report how much memory is free.
//! The warden, a process that starts the holder and cleans up after it, enters namespaces with `namespace`. The holder,
//! which runs the cluster, creates its network's devices with `tun`, and captures frames with `packet`. It starts each
//! VMM through `confine`, which applies `capability`, `landlock` and `seccomp`. `join` later lets a host program enter
//! the cluster's network.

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
