//! Owns the question whether Virtualization.framework can run a guest here, and which program is its VMM. It must not
//! start a VM.

use std::path::{Path, PathBuf};

use super::signing;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::{env, work};
use crate::model::machine::Accel;
use crate::model::spec::Arch;
use crate::model::vz::MacHost;
use crate::store::paths::Paths;
use crate::sys::system::{process, virtualization};

/// The first macOS whose framework has a client for the holder's disks.
const RELEASE_MIN: u32 = 14;
/// Every Mac has this program, also without the developer tools.
const CODESIGN: &str = "/usr/bin/codesign";

/// Whether this host is a Mac that can run such a guest by the framework.
pub(crate) fn is_native(arch: Arch) -> bool {
    check(virtualization::mac(), arch).is_ok()
}

/// The VMM for a guest of `arch`, and how it runs the guest. The first call signs a copy of this executable.
pub(crate) async fn vmm(paths: &Paths, arch: Arch) -> Result<(PathBuf, Accel)> {
    let (mac, named) = (virtualization::mac(), env::path(env::HELPER));
    // The tests name a VMM that emulates the framework's VM.
    let accel = if mac.is_none() && named.is_some() {
        Accel::Tcg
    } else {
        check(mac, arch).map(|()| Accel::Hvf)?
    };
    if let Some(named) = named {
        let accepted = work::run("test the VMM", move |_| signing::accept(&named, signing::greets));
        return Ok((accepted.await?, accel));
    }
    let own = env::path(env::HOLDER).unwrap_or_else(process::own_executable);
    let paths = paths.clone();
    let sign = work::run("sign the VMM", move |_| {
        signing::copy(&paths, &own, Path::new(CODESIGN), signing::greets)
    });
    Ok((sign.await?, accel))
}

fn check(mac: Option<MacHost>, arch: Arch) -> Result<()> {
    const QEMU: &str = "use qemu: `brew install qemu`";
    let (why, hint) = match mac {
        None => ("this host is not a Mac".to_owned(), "use cloud-hypervisor or qemu"),
        Some(MacHost { translated: true, .. }) => (
            "this program is running under Rosetta".to_owned(),
            "build it with a Rust toolchain for aarch64-apple-darwin",
        ),
        Some(MacHost { hypervisor: false, .. }) => {
            ("this Mac has no hypervisor support".to_owned(), QEMU)
        }
        Some(MacHost { release: release @ ..RELEASE_MIN, .. }) => {
            (format!("it needs macOS {RELEASE_MIN}, but this is macOS {release}"), QEMU)
        }
        Some(_) if arch != Arch::host() => (format!("it does not emulate {arch}"), QEMU),
        Some(_) => return Ok(()),
    };
    let error = Error::new(ErrorKind::BackendUnavailable, "cannot use Virtualization.framework");
    Err(error.because(&why).hint(hint))
}

/// Refuses KVM inside a guest of the framework, unless this Mac has it.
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
