//! Tests the public API as users call it: on the fake backend where only coordination matters, and with real VMs if
//! this host can run them. `FLEETBOX_REQUIRE` turns a skipped test into a failure.
#![expect(clippy::print_stderr, reason = "a skipped test says why")]

mod additions;
mod arm;
mod attribute;
#[path = "../../build.rs"]
#[expect(
    dead_code,
    clippy::print_stdout,
    reason = "cargo runs its `main` and reads what it prints"
)]
mod build;
mod child;
#[cfg(feature = "unstable-fake")]
mod cluster;
#[cfg(feature = "unstable-fake")]
mod combined;
mod conformance;
mod containers;
mod crash;
mod crash_modes;
mod crash_reference;
mod derived;
#[cfg(target_os = "linux")]
mod device_servers;
mod diagnose;
#[cfg(feature = "unstable-fake")]
mod fake;
#[cfg(feature = "unstable-fake")]
mod fault_plan;
mod fault_backends;
mod firmware;
#[cfg(feature = "unstable-fuzz")]
mod fuzz;
mod guide;
mod health;
mod hosts;
mod input;
mod kernels;
mod stand_ins;
#[cfg(feature = "unstable-fake")]
mod looking;
#[cfg(feature = "unstable-fake")]
mod net_faults;
mod readme;
mod real;
mod recipes;
mod require;
#[cfg(feature = "unstable-fake")]
mod search;
#[cfg(feature = "unstable-fake")]
mod setups;
mod shared;
mod sysrq;
#[cfg(feature = "unstable-fake")]
mod testing;
#[cfg(feature = "unstable-fake")]
mod timeline;
mod user_path;
mod waits;

/// The memory of VMs in tests that need no certain amount. Equal VMs start warm from one golden snapshot, so
/// only one of them boots.
const MEMORY_MIB: u32 = 1024;

/// A name that no other test, process or checkout uses.
fn unique(part: &str) -> String {
    use std::hash::{BuildHasher, Hasher};
    let random = std::collections::hash_map::RandomState::new().build_hasher().finish();
    format!("{part}-t{:06x}", random & 0xff_ffff)
}
