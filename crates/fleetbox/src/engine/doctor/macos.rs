//! The `fleetbox doctor` checks for macOS: the hypervisor and Virtualization.framework.
//!
//! With the framework (the `vz` backend), fleetbox itself is the VMM, the process that runs a VM. macOS only lets an
//! executable use the framework if it is signed with an entitlement for that. So checking the framework signs a copy of
//! this executable, which is the only thing left behind.

use super::failed_check;
use crate::base::error::Result;
use crate::engine::choose::vz;
use crate::model::check::{Check, Verdict};
use crate::model::spec::Arch;
use crate::store::paths::Paths;
use crate::sys::hypervisor;
use crate::sys::system::virtualization;

/// This is only advice, because macOS has no call that tells whether the Local Network permission was granted.
/// The *holder* is the background process that runs a cluster's VMs and network.
const NETWORK: &str = "guest traffic uses a switch in the holder; only --host-routable needs the Local Network \
    permission, which you can grant to your terminal in System Settings, Privacy & Security";

/// `Check::of` gives the verdict `Good` for `Ok`, and only uses `Limited` for an error: VMs can then still run, with
/// QEMU or under emulation. The first two checks only inform, and never fail. The unused arguments in this file are for
/// the Linux functions of the same names.
pub(super) async fn checks(paths: &Paths, _probe: Option<&super::Probe>) -> [Check; 4] {
    let release = virtualization::mac().map_or(0, |mac| mac.release);
    [
        Check::of(
            "mac",
            Verdict::Limited,
            Ok(format!("macOS {release}, {}", hypervisor::processor())),
        ),
        Check::of("network", Verdict::Limited, Ok(NETWORK.to_owned())),
        Check::of("hypervisor", Verdict::Limited, hardware_virtualization()),
        Check::of("vz", Verdict::Limited, framework(paths).await),
    ]
}

fn hardware_virtualization() -> Result<String> {
    hypervisor::probe()
        .map(|()| "hardware virtualization is available".to_owned())
        .map_err(|reason| failed_check(format!("{reason}; guests are emulated"), reason.hint()))
}

/// `vz::vmm` provides the VMM as it does for a real start: it signs the copy unless one exists, and tests the copy by
/// starting it and waiting for its first message. If `FLEETBOX_HELPER` names a VMM, that one is tested instead.
async fn framework(paths: &Paths) -> Result<String> {
    let (vmm, _) = vz::vmm(&paths.open()?, Arch::host()).await?;
    Ok(format!("{} starts and has the Virtualization.framework entitlement", vmm.display()))
}

/// Always fails, because fleetbox cannot sandbox QEMU on macOS.
pub(super) fn confinement(_unconfined: Option<String>, _landlock: bool) -> Result<String> {
    Err(failed_check(
        "QEMU has the same file and network access as the user who runs it",
        "run untrusted guests with `--backend vz`, which macOS confines",
    ))
}
