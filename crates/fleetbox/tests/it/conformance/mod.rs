//! Scenarios for the guarantees of VMs and clusters, which every backend must keep. Scenarios that do not damage their
//! guest share forks (see `crate::shared`).
//!
//! `FLEETBOX_BACKEND` and `FLEETBOX_NETWORK` choose what is tested, and `CONFORMANCE_IMAGE` the system that
//! `commands` and `files` run on. Coordination between processes and handles is tested elsewhere.

/// Ends a scenario as skipped unless the backend has the feature.
macro_rules! needs {
    ($has:expr, $feature:literal) => {
        if !$has {
            crate::require::skipped(concat!("the backend has no ", $feature));
            return Ok(());
        }
    };
}

mod additions;
mod boots;
mod clusters;
mod commands;
mod confined;
mod disks;
mod ends;
mod files;
mod fixtures;
#[cfg(target_os = "linux")]
mod guards;
mod hardened;
mod lean;
mod machine;
mod net_faults;
mod network;
pub(crate) mod shapes;
mod snapshots;

use std::time::{Duration, Instant};

use fleetbox::{Backend, Capabilities, Result, Vm};

pub(crate) use self::additions::kill_server;
pub(crate) use self::clusters::greets;
pub(crate) use self::ends::vmm;

/// The timeout for events that normally follow at once, on a busy host.
const SOON: Duration = Duration::from_mins(2);

/// Whether the test can see the engine's processes and files.
fn is_local() -> bool {
    std::env::var_os("FLEETBOX_HOST").is_none_or(|host| host.is_empty())
}

async fn can(vm: &Vm) -> Result<Capabilities> {
    Ok(vm.info().await?.backend.capabilities())
}

/// Whether the VM has an operating system of its own, which one of the fake backend lacks.
async fn has_guest(vm: &Vm) -> Result<bool> {
    Ok(vm.info().await?.backend != Backend::Fake)
}

async fn boot_id(vm: &Vm) -> Result<String> {
    vm.ssh("cat /proc/sys/kernel/random/boot_id").await
}

/// Whether the start of this handle was a boot, not a restore.
pub(crate) fn booted(vm: &Vm) -> bool {
    vm.timings().stages().iter().any(|(stage, _)| stage.as_str() == "firmware")
}

/// Waits until the condition holds, which must be soon.
pub(crate) async fn until(what: &str, holds: impl AsyncFnMut() -> bool) {
    until_within(SOON, what, holds).await;
}

async fn until_within(limit: Duration, what: &str, mut holds: impl AsyncFnMut() -> bool) {
    let began = Instant::now();
    let mut pause = Duration::from_millis(5);
    while !holds().await {
        assert!(began.elapsed() < limit, "{what} did not happen within {limit:?}");
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(Duration::from_millis(250));
    }
}
