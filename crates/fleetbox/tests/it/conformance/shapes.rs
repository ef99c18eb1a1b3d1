//! The VM configurations that several tests use. Each has one golden snapshot, so a new one costs a boot.

use std::sync::LazyLock;

use fleetbox::blocking::Block;
use fleetbox::{Backend, Capabilities, Nic, VmBuilder};

/// The network that [`lean`] and [`small`] VMs are on besides the main one, and its MTU.
pub(super) const BACK: &str = "back";
pub(super) const BACK_MTU: u32 = 9000;
/// Where a VM of `CONFORMANCE_IMAGE` has `tests/files`.
pub(super) const FILES: &str = "/srv/fixture";

/// The image for boots: Debian with few packages, if `./check` has built it.
pub(crate) static SMALL_IMAGE: LazyLock<&str> = LazyLock::new(|| {
    let name = "debian-12-small";
    // The caller's thread may be that of a runtime.
    let images = std::thread::spawn(|| fleetbox::images::list().block()).join().unwrap().unwrap();
    if images.iter().any(|image| image.reference == name) { name } else { fleetbox::DEFAULT_IMAGE }
});

/// What a VM may ask for: fleetbox chooses QEMU for it, unless the environment names a backend.
pub(super) fn available() -> Capabilities {
    let named = std::env::var("FLEETBOX_BACKEND").ok().and_then(|word| word.parse().ok());
    named.unwrap_or(Backend::Qemu).capabilities()
}

/// A fork like those of `#[fleetbox::test]`.
pub(crate) fn stock(vm: VmBuilder) -> VmBuilder {
    vm.memory_mib(crate::MEMORY_MIB).ephemeral(true).warm(true)
}

/// A guest without systemd, with a second NIC. It boots the root of a [`stock`] guest, and its forks are the cheapest.
pub(super) fn lean(vm: VmBuilder) -> VmBuilder {
    vm.lean(true).memory_mib(512).cpus(1).warm(true).nic(Nic::on(BACK).mtu(BACK_MTU))
}

/// A full system that boots quickly, with a second NIC and a slot for a third.
pub(crate) fn small(vm: VmBuilder) -> VmBuilder {
    let vm = vm.image(*SMALL_IMAGE).memory_mib(512).cpus(1).warm(true);
    vm.nic(Nic::on(BACK).mtu(BACK_MTU)).nic_slots(available().hot_plug.into())
}

/// A stock VM, or one of `CONFORMANCE_IMAGE` with a fixture.
pub(super) fn any_system(vm: VmBuilder) -> VmBuilder {
    match std::env::var("CONFORMANCE_IMAGE") {
        Ok(image) => vm.image(image).fixture("tests/files", FILES),
        Err(_) => vm,
    }
}

/// Like [`any_system`], but [`lean`] by default.
pub(super) fn lean_or_any_system(vm: VmBuilder) -> VmBuilder {
    if std::env::var_os("CONFORMANCE_IMAGE").is_some() { any_system(vm) } else { lean(vm) }
}
