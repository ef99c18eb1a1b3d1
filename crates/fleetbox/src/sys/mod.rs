//! Wraps every call that is unsafe or specific to an operating system, so that the rest of the library is safe and
//! portable. The wrappers provide mechanisms only, and leave decisions about VMs to their callers.
//!
//! The files in this directory work on both Linux and macOS. Where the two systems differ, `linux/` and `macos/`
//! contain modules with the same names and functions, and `sys::system` is an alias for the one that is being compiled.
//! For example, `fd::send` takes its flags from `system::sockets`. Two of these modules are also available directly, as
//! `sys::hypervisor` and `sys::memory`.
//!
//! | Topic | Modules |
//! |---|---|
//! | Starting and ending processes | `reexec`, `process`, `session`, `at_exit` |
//! | Descriptors and sockets | `fd`, `socket_path`, `checksum` |
//! | Safe file access, also under sudo | `user`, `nofollow`, `user_file` |
//! | Other file operations | `holes`, `opened`, `memory_file` |
//! | The host's programs and libraries | `which`, `packages`, `filter`, `host_library` |
//! | Randomness and time | `random`, `sleep` |
#![expect(unsafe_code, reason = "the one place for it")]

pub(crate) mod at_exit;
pub(crate) mod checksum;
pub(crate) mod fd;
pub(crate) mod file_clock;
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
