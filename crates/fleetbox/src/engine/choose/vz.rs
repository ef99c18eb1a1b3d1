//! Checks whether Apple's Virtualization.framework (the `vz` backend) can run a guest here, and provides its VMM.
//!
//! Only an executable that is signed with the right entitlement may use the framework. The VMM is therefore a signed
//! copy of the running executable (see `signing`), unless `FLEETBOX_HELPER` names another.

use std::path::{Path, PathBuf};

use super::signing;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::{env, work};
use crate::model::machine::Accel;
use crate::model::spec::Arch;
use crate::model::vz::MacHost;
use crate::store::paths::Paths;
use crate::sys::system::{process, virtualization};

/// The first macOS whose framework has a network block device client. The VMM needs it to reach the VM's disks, which
/// another fleetbox process serves.
const RELEASE_MIN: u32 = 14;
/// Every Mac has this program, even without the developer tools.
const CODESIGN: &str = "/usr/bin/codesign";

/// Whether this host is a Mac on which the framework can run guests of `arch`.
pub(crate) fn is_native(arch: Arch) -> bool {
    check(virtualization::mac(), arch).is_ok()
}

/// The VMM's executable for a guest of `arch`, and its acceleration. The first call signs a copy of this executable.
pub(crate) async fn vmm(paths: &Paths, arch: Arch) -> Result<(PathBuf, Accel)> {
    let mac = virtualization::mac();
    let configured = env::path(env::HELPER);
    let accel = if mac.is_none() && configured.is_some() {
        // On other systems, fleetbox's own tests configure a VMM that emulates the framework.
        Accel::Tcg
    } else {
        check(mac, arch)?;
        Accel::Hvf
    };

    let program = if let Some(configured) = configured {
        work::run("test the VMM", move |_| signing::accept(&configured, signing::greets)).await?
    } else {
        // `FLEETBOX_HOLDER` names an executable that runs fleetbox's background processes in place of this one.
        let unsigned = env::path(env::HOLDER).unwrap_or_else(process::own_executable);
        let paths = paths.clone();
        work::run("sign the VMM", move |_| {
            signing::copy(&paths, &unsigned, Path::new(CODESIGN), signing::greets)
        })
        .await?
    };
    Ok((program, accel))
}

/// Fails unless the framework can run guests of `arch` on this host. `mac` is `None` on other systems.
fn check(mac: Option<MacHost>, arch: Arch) -> Result<()> {
    const USE_QEMU: &str = "use qemu: `brew install qemu`";
    let (reason, hint) = match mac {
        None => ("this host is not a Mac".to_owned(), "use cloud-hypervisor or qemu"),
        Some(MacHost { translated: true, .. }) => (
            "this program is running under Rosetta".to_owned(),
            "build it with a Rust toolchain for aarch64-apple-darwin",
        ),
        Some(MacHost { hypervisor: false, .. }) => {
            ("this Mac has no hypervisor support".to_owned(), USE_QEMU)
        }
        Some(MacHost { release: release @ ..RELEASE_MIN, .. }) => {
            (format!("it needs macOS {RELEASE_MIN}, but this is macOS {release}"), USE_QEMU)
        }
        Some(_) if arch != Arch::host() => (format!("it does not emulate {arch}"), USE_QEMU),
        Some(_) => return Ok(()),
    };
    let error = Error::new(ErrorKind::BackendUnavailable, "cannot use Virtualization.framework");
    Err(error.because(&reason).hint(hint))
}

/// Fails unless this Mac supports KVM inside the framework's guests.
pub(super) fn check_nested() -> Result<()> {
    if virtualization::mac().is_some_and(|mac| mac.nested) {
        return Ok(());
    }
    Err(Error::new(ErrorKind::HostUnsupported, "this host does not support nested KVM")
        .hint("use a Mac with an M3 and macOS 15 or later, or disable nested virtualization"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_is_refused_for_what_it_lacks() {
        let good = MacHost { release: 14, hypervisor: true, translated: false, nested: false };
        check(Some(good), Arch::host()).unwrap();
        let other = if Arch::host() == Arch::X86_64 { Arch::Aarch64 } else { Arch::X86_64 };
        for (mac, told) in [
            (None, "not a Mac"),
            (Some(MacHost { release: 13, ..good }), "this is macOS 13"),
            (Some(MacHost { hypervisor: false, ..good }), "hypervisor support"),
            (Some(MacHost { translated: true, ..good }), "aarch64-apple-darwin"),
            (Some(good), "does not emulate"),
        ] {
            let error = check(mac, other).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::BackendUnavailable);
            assert!(error.report().contains(told), "{}", error.report());
        }
    }
}
