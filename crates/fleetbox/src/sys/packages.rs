//! Builds error hints that tell the user how to install a missing program with the host's package manager.

use std::path::Path;

use super::which::which;
use crate::model::spec::Arch;

/// Each package manager's executable and install command. The first one found is used, so Homebrew comes last: a Linux
/// host may have it in addition to its native package manager.
const PACKAGE_MANAGERS: [(&str, &str); 5] = [
    ("apt-get", "sudo apt-get install"),
    ("dnf", "sudo dnf install"),
    ("zypper", "sudo zypper install"),
    ("pacman", "sudo pacman -S"),
    ("brew", "brew install"),
];

/// Whether mmdebstrap is installed or can be installed with apt. Only then may a hint suggest building an image from
/// packages.
pub(crate) fn can_build_images() -> bool {
    std::env::consts::OS == "linux"
        && ["mmdebstrap", "apt-get"].into_iter().any(|program| which(program).is_some())
}

/// Software that fleetbox may need on the host.
#[derive(Debug, Clone, Copy)]
pub(crate) enum HostPackage {
    Qemu(Arch),
    /// UEFI firmware for guests.
    Uefi(Arch),
    /// The TPM emulator.
    Swtpm,
    /// The tools that build an image from Debian packages.
    ImageTools,
    /// QEMU's user-mode emulation, which runs programs of another architecture.
    UserEmulation,
    /// `newuidmap` and `newgidmap`.
    IdMaps,
}

impl HostPackage {
    /// The package's name for each entry of [`PACKAGE_MANAGERS`], or an empty string where none is known.
    fn names(self) -> [&'static str; 5] {
        // Enterprise Linux only packages QEMU for the host's own architecture, as `qemu-kvm`.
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

    /// Returns the installation hint for this host. It begins with "install".
    pub(crate) fn hint(self) -> String {
        // On macOS, suggest Homebrew even if it is not installed yet.
        let is_mac = std::env::consts::OS == "macos";
        self.hint_with(|program| {
            which(program).is_some()
                || Path::new("/usr/bin").join(program).exists()
                || is_mac && program == "brew"
        })
    }

    fn hint_with(self, is_installed: impl Fn(&str) -> bool) -> String {
        let names = self.names();
        let manager = PACKAGE_MANAGERS.iter().position(|(program, _)| is_installed(program));
        if let Some(index) = manager
            && !names[index].is_empty()
        {
            let (_, install_command) = PACKAGE_MANAGERS[index];
            return format!("install it with `{install_command} {}`", names[index]);
        }
        format!("install your system's equivalent of Debian's `{}`", names[0])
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
