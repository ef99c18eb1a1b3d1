//! Owns every call that is unsafe or specific to an operating system. It must not know what a VM is.
//!
//! `linux/` and `macos/` have modules with the same functions for what both systems can do, each in its own way. The
//! rest of the library imports those as `sys::hypervisor`, `sys::memory` and `sys::system`.
#![expect(unsafe_code, reason = "the one place for it")]

pub(crate) mod at_exit;
pub(crate) mod checksum;
pub(crate) mod fd;
pub(crate) mod filter;
pub(crate) mod holes;
pub(crate) mod host_library;
#[cfg(target_os = "linux")]
pub(crate) mod linux;
#[cfg(target_os = "macos")]
pub(crate) mod macos;
#[cfg(feature = "unstable-fuzz")]
pub(crate) mod memory_file;
pub(crate) mod nofollow;
pub(crate) mod opened;
pub(crate) mod packages;
pub(crate) mod process;
pub(crate) mod random;
pub(crate) mod reexec;
#[cfg(feature = "unstable-fake")]
pub(crate) mod session;
pub(crate) mod sleep;
pub(crate) mod socket_path;
pub(crate) mod user;
pub(crate) mod user_file;
pub(crate) mod which;

#[cfg(target_os = "linux")]
pub(crate) use self::linux as system;
#[cfg(target_os = "macos")]
pub(crate) use self::macos as system;
pub(crate) use self::system::{hypervisor, memory};
