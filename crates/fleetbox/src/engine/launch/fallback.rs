//! Decides when a start may fall back to emulation or to another backend. A fallback may change how fast a test runs,
//! but never what it tests.
//!
//! A request allows `Any` fallback, only an `Accelerated` one (another backend, but no emulation), or `Never` one. A
//! `Choice` is the backend that was selected for the start.

use crate::base::env;
use crate::base::error::{Error, ErrorKind, Result};
use crate::engine::choose::select::{self, Choice};
use crate::model::machine::{Accel, Backend};
use crate::model::request::{Fallback, StartRequest};
use crate::model::spec::{Arch, VmSpec};

/// Fails if the guest would be emulated although the caller requires hardware virtualization.
///
/// The error's kind is `Unsupported`, which fails a test. It must not be `HostUnsupported`, `BackendUnavailable` or
/// `Offline`, because a test may be skipped for those.
pub(super) fn check_accel(request: &StartRequest, backend: Backend, arch: Arch) -> Result<()> {
    // Only QEMU can emulate.
    if request.fallback == Fallback::Any || backend != Backend::Qemu {
        return Ok(());
    }
    let (Accel::Tcg, why) = select::accel(arch) else { return Ok(()) };
    let message = "hardware virtualization is required, but the guest would be emulated";
    // `select::accel` words its reason for a start that goes ahead. This one does not, so the ending is cut off below.
    let why = why.unwrap_or_default();
    Err(Error::new(ErrorKind::Unsupported, message)
        .because(why.trim_end_matches("; the guest is emulated"))
        .hint("`fleetbox doctor` shows how to enable it; the guest must have the same architecture as the host"))
}

/// Rejects a backend choice that the request forbids, and clears its fallback backend if the request allows none.
pub(super) fn restrict(mut choice: Choice, request: &StartRequest, arch: Arch) -> Result<Choice> {
    check_accel(request, choice.backend, arch)?;
    // This only means that no fallback is allowed. It is not a test's strict mode, in which warnings are errors.
    let is_strict = request.fallback == Fallback::Never;
    // A choice has a note if it is already a fallback. The note says why the best option is unusable.
    if is_strict && let Some(why) = &choice.note {
        return Err(Error::new(ErrorKind::Unsupported, "the preferred backend cannot be used")
            .because(why)
            .hint("fix the cause, or choose a backend with FLEETBOX_BACKEND"));
    }
    // Later steps could still switch: `only` forbids moving to QEMU for lack of firmware, and `next` is the backend to
    // try if this VMM fails to start.
    if is_strict || request.backend.is_some() {
        choice.only = true;
        choice.next = None;
    }
    Ok(choice)
}

/// Whether a guest that stays silent on the hypervisor may be booted again under emulation.
///
/// Silence only points to a broken hypervisor if the guest is known to work. With the caller's kernel or arguments it may be
/// the very bug that the test is looking for.
pub(super) fn may_retry_emulated(request: &StartRequest, spec: &VmSpec) -> bool {
    // The retry always uses QEMU, so it could override a backend that the user has chosen.
    let names_backend = request.backend.is_some() || env::os(env::BACKEND).is_some();
    let is_stock = !spec.has_own_kernel_code()
        && spec.kernel.args.is_empty()
        && spec.hardware.qemu_args.is_empty()
        && spec.hardware.cloud_hypervisor_args.is_empty();
    request.fallback == Fallback::Any && !names_backend && is_stock
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn request(backend: Option<Backend>, fallback: Fallback, kernel: Value) -> StartRequest {
        let spec = VmSpec { kernel: serde_json::from_value(kernel).unwrap(), ..VmSpec::default() };
        let request = json!({
            "name": "web", "spec": spec, "given": [], "origin": "Boot", "backend": backend, "fallback": fallback,
            "detached": false, "ephemeral": true, "host_routable": false, "keep_failed": false,
        });
        serde_json::from_value(request).unwrap()
    }

    #[test]
    fn only_a_stock_guest_without_demands_is_retried_under_emulation() {
        let retries = |request: StartRequest| may_retry_emulated(&request, &request.spec);
        let stock = request(None, Fallback::Any, json!({ "lean": true }));
        assert_eq!(retries(stock), env::os(env::BACKEND).is_none());
        assert!(!retries(request(Some(Backend::Qemu), Fallback::Any, json!({}))));
        assert!(!retries(request(None, Fallback::Accelerated, json!({}))));
        for kernel in [json!({ "file": "/k" }), json!({ "initrd": "/i" }), json!({ "args": " x" })]
        {
            assert!(!retries(request(None, Fallback::Any, kernel)));
        }
    }

    #[test]
    fn nothing_takes_over_from_a_named_backend_or_in_a_strict_start() {
        let next = |backend, fallback| {
            let mut choice = Choice::of(Backend::CloudHypervisor, "/vmm".into(), Accel::Kvm);
            choice.next = Some(Backend::Qemu);
            restrict(choice, &request(backend, fallback, json!({})), Arch::host()).unwrap().next
        };
        assert_eq!(next(None, Fallback::Accelerated), Some(Backend::Qemu));
        assert_eq!(next(None, Fallback::Never), None);
        assert_eq!(next(Some(Backend::CloudHypervisor), Fallback::Any), None);
    }
}
