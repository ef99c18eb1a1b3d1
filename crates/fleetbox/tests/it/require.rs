//! Checks whether this host can run a test's VMs. If it cannot, the test is skipped with the reason, or fails if
//! `FLEETBOX_REQUIRE` names the backend.

use fleetbox::{Backend, ErrorKind, Result};

use crate::shared;

/// Prints why a test is skipped, even though the test harness captures the test's output.
pub(crate) fn skipped(reason: &str) {
    let thread = std::thread::current();
    let test = shared::CURRENT.get().or(thread.name()).unwrap_or("a test");
    shared::report(&format!("{test} skipped: {}", reason.trim()));
}

/// Prints why a test is skipped, or fails it if the backend is required.
pub(crate) fn missing(backend: Backend, why: &str) {
    let required = fleetbox::testing::required(backend).unwrap();
    assert!(!required, "{backend} is required, but {why}");
    skipped(why);
}

/// Whether a switch carries the frames of new clusters.
pub(crate) fn is_on_switch() -> bool {
    let named = std::env::var("FLEETBOX_NETWORK").is_ok_and(|kind| kind == "switch");
    let is_bare = std::env::var("FLEETBOX_NAMESPACES").is_ok_and(|value| value == "off");
    named || is_bare || !std::path::Path::new("/dev/net/tun").exists()
}

/// The result of a start; `None` if this host cannot run the VM.
pub(crate) fn started<T>(start: Result<T>) -> Result<Option<T>> {
    use ErrorKind::{BackendUnavailable, HostUnsupported, Offline};
    match start {
        Err(e) if matches!(e.kind(), HostUnsupported | BackendUnavailable | Offline) => {
            for backend in [Backend::Qemu, Backend::CloudHypervisor, Backend::Vz] {
                let is_required = fleetbox::testing::required(backend)?;
                assert!(!is_required, "{backend} is required, but {}", e.report());
            }
            skipped(&format!("this host cannot boot a VM: {}", e.report()));
            Ok(None)
        }
        start => start.map(Some),
    }
}

/// Whether this host can run real VMs, and has the default image.
pub(crate) async fn can_boot() -> bool {
    let images = fleetbox::images::list().await.unwrap();
    if !images.iter().any(|it| it.reference == fleetbox::DEFAULT_IMAGE && it.path.is_some()) {
        missing(Backend::Qemu, "the image is not here; ./check makes it");
        return false;
    }
    let checks = fleetbox::host::check().await;
    let lacks = checks.iter().find(|check| check.verdict == fleetbox::host::Verdict::Missing);
    if let Some(check) = lacks {
        missing(Backend::Qemu, &format!("no machine boots: {}: {}", check.name, check.detail));
    }
    lacks.is_none()
}

/// Like [`can_boot`], for a test with a firmware, a kernel or a CPU of x86-64.
pub(crate) async fn can_boot_x86() -> bool {
    let is_x86 = fleetbox::Arch::host() == fleetbox::Arch::X86_64;
    if !is_x86 {
        skipped("this host is no x86-64");
    }
    is_x86 && can_boot().await
}
