//! Owns the question whether KVM can work inside guests of this host. It must not start anything.

use std::path::Path;

use super::qemu::{self, Version};
use super::{select, vz};
use crate::base::error::{Error, ErrorKind, Result};
use crate::model::machine::{Accel, Backend};
use crate::model::spec::Arch;

/// KVM's modules, one for each vendor of processors. Each has a parameter that says whether nesting is allowed.
const MODULES: [&str; 2] = ["kvm_intel", "kvm_amd"];

/// The oldest QEMU on which guests inside an emulated guest were seen to work: 11.1 ran them for half an hour with one
/// processor in the outer guest. With two processors the outer guest's kernel crashed or hung within minutes under
/// 7.2, 10.0 and 11.1: it received kicks from the other processor while they were held off, or waited for kicks that
/// never came.
const RELIABLE_QEMU_MAJOR: u32 = 11;

/// How guests that have KVM run on this host.
pub(crate) fn host_accel() -> Result<Accel> {
    let (accel, _) = select::accel(Arch::host());
    let backend = if vz::is_native(Arch::host()) { Backend::Vz } else { Backend::Qemu };
    check(backend, accel, Arch::host()).map(|()| accel)
}

/// Whether this host is itself a virtual machine, according to its processor's flags. The host's KVM is then nested,
/// and can be any factor slower than KVM on hardware.
pub(crate) fn host_is_virtual() -> bool {
    // Systems other than Linux have neither this file nor KVM.
    let cpuinfo = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let flags = cpuinfo.lines().find(|line| line.starts_with("flags")).unwrap_or_default();
    flags.split_whitespace().any(|flag| flag == "hypervisor")
}

/// The warning about a QEMU that will emulate the processor's extension, if any. Asks QEMU for its version.
pub(crate) async fn doubts(program: &Path, cpus: u32) -> Option<String> {
    if cpus > 1 {
        let why = "an emulated guest with several vCPUs may crash while running nested guests: use one vCPU";
        return Some(why.to_owned());
    }
    // A QEMU that does not run is reported later, when it has to run the guest.
    old_qemu_warning(program, qemu::version(program).await.ok()?)
}

fn old_qemu_warning(program: &Path, Version { major, .. }: Version) -> Option<String> {
    (major < RELIABLE_QEMU_MAJOR).then(|| {
        format!(
            "{} is older than QEMU {RELIABLE_QEMU_MAJOR}: it may hang or crash when running nested guests",
            program.display()
        )
    })
}

/// Refuses KVM inside a guest if it cannot work here; the error's hint is the fix.
pub(crate) fn check(backend: Backend, accel: Accel, arch: Arch) -> Result<()> {
    if backend == Backend::Vz {
        return vz::check_nested();
    }
    check_at(Path::new("/sys/module"), accel, arch)
}

fn check_at(modules: &Path, accel: Accel, arch: Arch) -> Result<()> {
    let refuse =
        |why: &str, hint: &str| Err(Error::new(ErrorKind::HostUnsupported, why).hint(hint));
    match (arch, accel) {
        (Arch::Aarch64, _) => refuse(
            "aarch64 guests do not support nested KVM",
            "use an x86_64 guest, or disable nested virtualization",
        ),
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

/// The loaded module and whether it allows nesting. Intel's module prints a letter, AMD's a digit.
fn loaded_module(modules: &Path) -> Option<(&'static str, bool)> {
    MODULES.into_iter().find_map(|module| {
        let text = std::fs::read_to_string(modules.join(module).join("parameters/nested")).ok()?;
        Some((module, matches!(text.trim(), "Y" | "y" | "1")))
    })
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
