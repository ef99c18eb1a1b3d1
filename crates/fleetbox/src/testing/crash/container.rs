//! Starts and stops the VM's container during a crash test of that container.
//!
//! The recorded disk holds the container's volumes, so the container may only run while that disk is mounted. The test
//! therefore starts it for the setup, the workload and each check. Other crash tests call [`start`] and [`stop`] too,
//! which then do nothing.

use std::time::Duration;

use super::settings::{CheckSettings, DiskRole};
use crate::api::vm::Vm;
use crate::api::vm::container::VOLUMES_DIR;
use crate::api::wait;
use crate::base::error::{Error, Result};

/// Whether this is a crash test of the VM's container.
pub(super) fn is_tested(settings: &CheckSettings) -> bool {
    settings.disk_role == DiskRole::ContainerVolumes
}

/// Disables and stops the container's unit, so that systemd does not run it while the recorded disk is unmounted. Fails
/// if the container has no volume.
pub(super) async fn detach_from_systemd(vm: &Vm) -> Result<()> {
    vm.container().control(&["disable"]).await?;

    let has_volumes =
        vm.command("test").args(["-d", VOLUMES_DIR]).for_fleetbox().status().await?.success();
    if !has_volumes {
        return Err(Error::refused(
            "the container has no volume, so none of its writes would be recorded",
            "mount a volume at its data directory, with `Container::volume` or --volume NAME:PATH",
        ));
    }
    vm.container().stop().await
}

/// Starts the container if it is under test, and waits until it is healthy. The wait has no timeout of its own, because
/// it counts towards the timeout of the setup, the workload or the check.
pub(super) async fn start(settings: &CheckSettings, vm: &Vm) -> Result<()> {
    if !is_tested(settings) {
        return Ok(());
    }
    vm.container().start().await?;
    vm.wait(wait::healthy()).within(Duration::MAX).await
}

/// Stops the container if it is under test.
pub(super) async fn stop(settings: &CheckSettings, vm: &Vm) -> Result<()> {
    if is_tested(settings) { vm.container().stop().await } else { Ok(()) }
}
