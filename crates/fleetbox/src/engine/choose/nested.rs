//! Checks whether KVM can work inside this host's guests (nested virtualization).
//!
//! With KVM, that depends on a parameter of the host's kernel module. Without KVM, QEMU emulates the CPU's
//! virtualization extension, which is only reliable in some configurations.

use std::path::Path;

use super::qemu::{self, Version};
use super::{select, vz};
use crate::base::error::{Error, ErrorKind, Result};
use crate::model::machine::{Accel, Backend};
use crate::model::spec::Arch;

/// KVM's kernel modules, one for each CPU vendor. Each has a `nested` parameter.
const MODULES: [&str; 2] = ["kvm_intel", "kvm_amd"];

/// The oldest QEMU on which nested guests were seen to work under emulation: 11.1 ran them for half an hour, with one
/// vCPU in the outer guest.
const RELIABLE_QEMU_MAJOR: u32 = 11;

/// The acceleration with which this host would run a guest that needs nested KVM. Fails if it cannot run one.
pub(crate) fn host_accel() -> Result<Accel> {
    let (accel, _) = select::accel(Arch::host());
    // On a Mac, only Virtualization.framework (`vz`) supports nesting. All other backends get the same check, so QEMU
    // stands for them.
    let backend = if vz::is_native(Arch::host()) { Backend::Vz } else { Backend::Qemu };
    check(backend, accel, Arch::host())?;
    Ok(accel)
}

/// Whether this host is itself a VM, according to its CPU flags. The host's KVM is then nested, and can be arbitrarily
/// much slower than KVM on hardware.
pub(crate) fn host_is_virtual() -> bool {
    // Systems other than Linux have neither this file nor KVM.
    let cpuinfo = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let flags = cpuinfo.lines().find(|line| line.starts_with("flags")).unwrap_or_default();
    flags.split_whitespace().any(|flag| flag == "hypervisor")
}

/// A warning for the user, if nested guests are likely to be unreliable when this QEMU emulates the outer guest.
pub(crate) async fn emulation_warning(program: &Path, cpus: u32) -> Option<String> {
    // With two vCPUs, the outer guest's kernel crashed or hung within minutes under QEMU 7.2, 10.0 and 11.1. It
    // received interrupts from the other vCPU while they were held off, or waited for ones that never came.
    if cpus > 1 {
        let warning = "an emulated guest with several vCPUs may crash while running nested guests: use one vCPU";
        return Some(warning.to_owned());
    }
    // A QEMU that does not run is reported later, when it has to run the guest.
    let version = qemu::version(program).await.ok()?;
    old_qemu_warning(program, version)
}

fn old_qemu_warning(program: &Path, version: Version) -> Option<String> {
    if version.major >= RELIABLE_QEMU_MAJOR {
        return None;
    }
    Some(format!(
        "{} is older than QEMU {RELIABLE_QEMU_MAJOR}: it may hang or crash when running nested guests",
        program.display()
    ))
}

/// Fails if KVM cannot work inside such a guest on this host. The error's hint says how to fix that.
pub(crate) fn check(backend: Backend, accel: Accel, arch: Arch) -> Result<()> {
    if backend == Backend::Vz {
        return vz::check_nested();
    }
    check_at(Path::new("/sys/module"), accel, arch)
}

/// `modules` is `/sys/module`, except in tests.
fn check_at(modules: &Path, accel: Accel, arch: Arch) -> Result<()> {
    let refuse =
        |reason: &str, hint: &str| Err(Error::new(ErrorKind::HostUnsupported, reason).hint(hint));
    match (arch, accel) {
        (Arch::Aarch64, _) => refuse(
            "aarch64 guests do not support nested KVM",
            "use an x86_64 guest, or disable nested virtualization",
        ),
        // Emulation (TCG) needs nothing from the host. Its unreliable cases only get an `emulation_warning`.
        (Arch::X86_64, Accel::Tcg) => Ok(()),
        (Arch::X86_64, Accel::Hvf) => refuse(
            "guests on an Intel Mac do not support nested KVM",
            "disable nested virtualization, or use a Linux host",
        ),
        (Arch::X86_64, Accel::Kvm) => match loaded_module(modules) {
            Some((_, true)) => Ok(()),
            Some((module, false)) => refuse(
                &format!("the host's {module} module does not allow nested KVM"),
                &format!(
                    "stop all VMs, then run `sudo modprobe -r {module} && sudo modprobe {module} nested=1`"
                ),
            ),
            None => refuse(
                "the host's KVM module does not report support for nested KVM",
                "load kvm_intel or kvm_amd with nested=1",
            ),
        },
    }
}

/// The name of the loaded KVM module, and whether it allows nesting.
fn loaded_module(modules: &Path) -> Option<(&'static str, bool)> {
    for module in MODULES {
        let parameter = modules.join(module).join("parameters/nested");
        if let Ok(value) = std::fs::read_to_string(parameter) {
            // Intel's module prints a letter, and AMD's a digit.
            return Some((module, matches!(value.trim(), "Y" | "y" | "1")));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hosts_module_decides_where_there_is_kvm() {
        let dir = tempfile::tempdir().unwrap();
        let check = |accel| check_at(dir.path(), accel, Arch::X86_64);
        check(Accel::Tcg).unwrap();
        assert_eq!(check(Accel::Kvm).unwrap_err().kind(), ErrorKind::HostUnsupported);
        let parameters = dir.path().join("kvm_amd/parameters");
        std::fs::create_dir_all(&parameters).unwrap();
        for (text, allowed) in [("1\n", true), ("0\n", false), ("Y\n", true), ("N\n", false)] {
            std::fs::write(parameters.join("nested"), text).unwrap();
            assert_eq!(check(Accel::Kvm).is_ok(), allowed, "{text:?}");
        }
        let error = check(Accel::Kvm).unwrap_err();
        assert!(error.hint_text().unwrap().contains("modprobe kvm_amd nested=1"), "{error:?}");
    }

    #[test]
    fn an_old_qemu_is_doubted() {
        let doubted = |version| old_qemu_warning(Path::new("/q"), version).is_some();
        assert!(doubted(Version::new(7, 2, 0)));
        assert!(doubted(Version::new(10, 0, 0)));
        assert!(!doubted(Version::new(11, 1, 0)));
    }

    #[test]
    fn arm_guests_are_refused() {
        let error = check(Backend::Qemu, Accel::Tcg, Arch::Aarch64).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::HostUnsupported);
    }
}
