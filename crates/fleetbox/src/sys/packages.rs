//! Owns the hints that say how to install a program with this host's own package manager.

use std::path::Path;

use super::which::which;
use crate::model::spec::Arch;

/// Each manager's program, and its command. Homebrew is last, because Linux hosts may have it beside their own.
const PACKAGE_MANAGERS: [(&str, &str); 5] = [
    ("apt-get", "sudo apt-get install"),
    ("dnf", "sudo dnf install"),
    ("zypper", "sudo zypper install"),
    ("pacman", "sudo pacman -S"),
    ("brew", "brew install"),
];

/// Whether this host has mmdebstrap or a package for it, so that a hint may suggest building an image from packages.
pub(crate) fn can_build_images() -> bool {
    std::env::consts::OS == "linux"
        && ["mmdebstrap", "apt-get"].into_iter().any(|it| which(it).is_some())
}

/// Something that fleetbox may need of a host.
#[derive(Debug, Clone, Copy)]
pub(crate) enum HostPackage {
    Qemu(Arch),
    Uefi(Arch),
    Swtpm,
    ImageTools,
    UserEmulation,
    IdMaps,
}

impl HostPackage {
    /// Its names, in the order of [`PACKAGE_MANAGERS`]. A name is empty where none is known.
    fn names(self) -> [&'static str; 5] {
        // Enterprise Linux has only this one.
        let dnf = |arch, name| if arch == Arch::host() { "qemu-kvm" } else { name };
        match self {
            Self::Qemu(arch @ Arch::X86_64) => [
                "qemu-system-x86",
                dnf(arch, "qemu-system-x86"),
                "qemu-x86",
                "qemu-system-x86",
                "qemu",
            ],
            Self::Qemu(arch @ Arch::Aarch64) => [
                "qemu-system-arm",
                dnf(arch, "qemu-system-aarch64"),
                "qemu-arm",
                "qemu-system-aarch64",
                "qemu",
            ],
            Self::Uefi(Arch::X86_64) => {
                ["ovmf", "edk2-ovmf", "qemu-ovmf-x86_64", "edk2-ovmf", "qemu"]
            }
            Self::Uefi(Arch::Aarch64) => {
                ["qemu-efi-aarch64", "edk2-aarch64", "qemu-uefi-aarch64", "edk2-aarch64", "qemu"]
            }
            Self::Swtpm => ["swtpm"; 5],
            Self::ImageTools => ["mmdebstrap e2fsprogs", "", "", "", ""],
            Self::UserEmulation => [
                "qemu-user-static binfmt-support",
                "qemu-user-static",
                "qemu-linux-user",
                "qemu-user-static-binfmt",
                "",
            ],
            Self::IdMaps => ["uidmap", "shadow-utils", "shadow", "shadow", ""],
        }
    }

    /// The hint, which begins with "install".
    pub(crate) fn hint(self) -> String {
        // Homebrew is the way on a Mac that lacks it, too.
        let is_mac = std::env::consts::OS == "macos";
        self.hint_with(|program| {
            which(program).is_some()
                || Path::new("/usr/bin").join(program).exists()
                || is_mac && program == "brew"
        })
    }

    fn hint_with(self, has: impl Fn(&str) -> bool) -> String {
        let names = self.names();
        match PACKAGE_MANAGERS.iter().zip(names).find(|((program, _), _)| has(program)) {
            Some(((_, command), name)) if !name.is_empty() => {
                format!("install it with `{command} {name}`")
            }
            _ => format!("install your system's equivalent of Debian's `{}`", names[0]),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hint_names_no_manager_that_the_host_lacks() {
        let uefi = HostPackage::Uefi(Arch::X86_64);
        assert!(
            uefi.hint_with(|has| has == "dnf" || has == "brew")
                .ends_with("`sudo dnf install edk2-ovmf`")
        );
        assert_eq!(
            uefi.hint_with(|_| false),
            "install your system's equivalent of Debian's `ovmf`"
        );
        assert!(!HostPackage::ImageTools.hint_with(|has| has == "pacman").contains("sudo"));
    }
}
