//! Owns the checks of what only Macs have. It must leave nothing behind but the signed monitor.

use super::lacking;
use crate::base::error::Result;
use crate::engine::choose::vz;
use crate::model::check::{Check, Verdict};
use crate::model::spec::Arch;
use crate::store::paths::Paths;
use crate::sys::hypervisor;
use crate::sys::system::virtualization;

/// macOS has no call that tells whether this permission was given.
const NETWORK: &str = "a switch in the holder carries guests' frames; only --host-routable needs the permission \
    Local Network, which a terminal gets in System Settings, Privacy & Security";

pub(super) async fn checks(paths: &Paths, _probe: Option<&super::Probe>) -> [Check; 4] {
    let release = virtualization::mac().map_or(0, |mac| mac.release);
    [
        Check::of(
            "mac",
            Verdict::Limited,
            Ok(format!("macOS {release}, {}", hypervisor::processor())),
        ),
        Check::of("network", Verdict::Limited, Ok(NETWORK.to_owned())),
        Check::of("hypervisor", Verdict::Limited, processor()),
        Check::of("vz", Verdict::Limited, framework(paths).await),
    ]
}

fn processor() -> Result<String> {
    hypervisor::probe()
        .map(|()| "guests can use this processor".to_owned())
        .map_err(|why| lacking(format!("{why}; guests are emulated"), why.hint()))
}

async fn framework(paths: &Paths) -> Result<String> {
    let (monitor, _) = vz::monitor(&paths.open()?, Arch::host()).await?;
    Ok(format!(
        "{} has the entitlement for Virtualization.framework, and starts",
        monitor.display()
    ))
}

pub(super) fn confinement(_unconfined: Option<String>, _landlock: bool) -> Result<String> {
    Err(lacking(
        "QEMU can reach the files and the network of the user who runs it",
        "run guests that you do not trust with `--backend vz`, which macOS confines",
    ))
}
