//! Owns what a crash test does with the VM's container. Its volumes are the recorded disk, so the container may only run
//! while that disk is mounted.

use std::time::Duration;

use super::settings::{CheckSettings, DiskRole};
use crate::api::vm::Vm;
use crate::api::vm::container::VOLUMES_DIR;
use crate::api::wait;
use crate::base::error::{Error, Result};

pub(super) fn is_tested(settings: &CheckSettings) -> bool {
    settings.disk_role == DiskRole::ContainerVolumes
}

/// Takes the container away from systemd, before the recorded disk replaces its volumes.
pub(super) async fn detach_from_systemd(vm: &Vm) -> Result<()> {
    vm.container().control(&["disable"]).await?;
    if !vm.command("test").args(["-d", VOLUMES_DIR]).for_fleetbox().status().await?.success() {
        return Err(Error::refused(
            "the container has no volume, so none of its writes would be recorded",
            "mount a volume at its data directory, with `Container::volume` or --volume NAME:PATH",
        ));
    }
    vm.container().stop().await
}

/// Starts the container, if it is tested, and waits until it is healthy. The caller's step has the timeout.
pub(super) async fn start(settings: &CheckSettings, vm: &Vm) -> Result<()> {
    if !is_tested(settings) {
        return Ok(());
    }
    vm.container().start().await?;
    vm.wait(wait::healthy()).within(Duration::MAX).await
}

pub(super) async fn stop(settings: &CheckSettings, vm: &Vm) -> Result<()> {
    if is_tested(settings) { vm.container().stop().await } else { Ok(()) }
}
