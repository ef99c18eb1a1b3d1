//! Defines a VM's kernel settings (a custom kernel or initrd, extra arguments, and lean boot), and parses the
//! arguments.
//!
//! A *lean boot* skips systemd and cloud-init, and runs fleetbox's own init. Nothing here reads the kernel's files.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::base::error::{Error, Result};

/// The guest path of the *fixture* (a read-only copy of a host directory) that contains the kernel's modules. The guest
/// substitutes the kernel release, which may differ at each start.
pub(crate) const MODULES: &str = "/lib/modules/$(uname -r)";

/// The maximum size of a kernel configuration file.
pub(crate) const CONFIG_BYTES_MAX: u64 = 4 << 20;

/// The names of fleetbox's own kernel arguments that `fleetbox.omit=` can remove.
pub(crate) const OPTIONAL_ARGUMENTS: [&str; 8] = [
    "fsck.mode",
    "mitigations",
    "no_timer_check",
    "norandmaps",
    "sysctl.debug.exception-trace",
    "systemd.default_device_timeout_sec",
    "systemd.mask",
    "tsc",
];

/// The caller's settings that replace or extend the image's kernel.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct KernelSpec {
    pub file: Option<PathBuf>,
    pub initrd: Option<PathBuf>,
    /// The text that is appended to the kernel command line. Unless it is empty, it begins with a space.
    pub args: String,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub lean: bool,
    /// Whether the caller adds modules to the image's own kernel. The modules fixture cannot show this, because a
    /// golden snapshot, the shared snapshot of a first boot, has only empty drives in place of its fixtures.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub extends_image: bool,
}

impl KernelSpec {
    /// Yields the custom kernel and initrd, if there are any.
    pub(crate) fn files(&self) -> impl Iterator<Item = &PathBuf> {
        self.file.iter().chain(&self.initrd)
    }

    /// Whether the VM keeps booting this kernel, even if the guest installs another one.
    pub(crate) fn is_fixed(&self) -> bool {
        self.lean || self.extends_image || self.files().next().is_some()
    }

    /// The value of the caller's last argument with that name.
    pub(crate) fn argument(&self, name: &str) -> Option<&str> {
        self.args.rsplit(' ').find_map(|word| word.strip_prefix(name)?.strip_prefix('='))
    }

    /// Collects the caller's `MODULE.PARAMETER` arguments for one module, in the form that `init_module` takes. The
    /// kernel applies them only to built-in modules, and leaves the others to modprobe. The initramfs that fleetbox
    /// generates loads modules without modprobe, so it must pass them itself.
    ///
    /// `module` must be spelled with underscores. As for modprobe, the arguments may use hyphens instead.
    pub(crate) fn module_parameters(&self, module: &str) -> String {
        let mut parameters = Vec::new();
        for argument in self.split_arguments() {
            let Some((name, parameter)) = argument.split_once('.') else { continue };
            if name.trim_start_matches('"').replace('-', "_") != module {
                continue;
            }
            if name.starts_with('"') {
                // The whole argument is quoted, as in `"module.key=a b"`, so keep the opening quote.
                parameters.push(format!("\"{parameter}"));
            } else {
                parameters.push(parameter.to_owned());
            }
        }
        parameters.join(" ")
    }

    /// Whether `modprobe.blacklist=` keeps udev from loading this module. The generated initramfs then leaves it out
    /// too.
    pub(crate) fn blacklists(&self, module: &str) -> bool {
        let lists = self
            .split_arguments()
            .filter_map(|argument| argument.strip_prefix("modprobe.blacklist="));
        lists.flat_map(|list| list.split(',')).any(|name| name.replace('-', "_") == module)
    }

    /// Returns the caller's arguments that have no effect, because a lean boot skips the programs that read them.
    pub(crate) fn unused_arguments(&self) -> Vec<&str> {
        const PREFIXES: [&str; 7] =
            ["systemd.", "udev.", "fsck.", "luks.", "cloud-init=", "ds=", "net.ifnames=1"];

        if !self.lean {
            return Vec::new();
        }
        let is_unused =
            |argument: &&str| PREFIXES.iter().any(|prefix| argument.starts_with(prefix));
        self.split_arguments().filter(is_unused).collect()
    }

    /// Splits `args` at each space that is not between double quotes.
    fn split_arguments(&self) -> impl Iterator<Item = &str> {
        let mut is_quoted = false;
        self.args.split(move |c| {
            if c == '"' {
                is_quoted = !is_quoted;
            }
            c == ' ' && !is_quoted
        })
    }

    /// Returns the type of the root file system.
    pub(crate) fn root_type(&self) -> &str {
        self.argument("rootfstype").unwrap_or("ext4")
    }

    pub(super) fn check(&self) -> Result<()> {
        // The kernel passes everything after `--` to init.
        let has_init_arguments = self.args.split(' ').any(|word| word == "--");
        if self.lean && (self.argument("init").is_some() || has_init_arguments) {
            return Err(Error::refused(
                "a lean boot uses its own init",
                "remove `init=` and `--` from the kernel arguments",
            ));
        }
        if let Some(name) =
            omitted_arguments(&self.args).find(|name| !OPTIONAL_ARGUMENTS.contains(name))
        {
            return Err(Error::refused(
                format!("fleetbox.omit cannot remove the kernel argument {name:?}"),
                format!("choose from {}", OPTIONAL_ARGUMENTS.join(", ")),
            ));
        }
        if self.args.bytes().all(|b| b == b' ' || b.is_ascii_graphic()) {
            return Ok(());
        }
        Err(Error::refused(
            "the kernel arguments contain a character that is not printable ASCII",
            "separate the arguments with spaces",
        ))
    }
}

/// Whether the path names a Debian package.
pub(crate) fn is_package(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "deb")
}

/// The names in each `fleetbox.omit=NAME,NAME` among these kernel arguments.
pub(crate) fn omitted_arguments(args: &str) -> impl Iterator<Item = &str> {
    let lists = args.split(' ').filter_map(|word| word.strip_prefix("fleetbox.omit="));
    lists.flat_map(|list| list.split(','))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_are_read_as_modprobe_reads_them() {
        let args = r#" a-b.x=1 a_b.y="2 a_b.z=3" a_bc.w=4 "a-b.v=5 6" modprobe.blacklist=c,d-e systemd.unit=u"#;
        let kernel = KernelSpec { args: args.into(), lean: true, ..KernelSpec::default() };
        assert_eq!(kernel.module_parameters("a_b"), r#"x=1 y="2 a_b.z=3" "v=5 6""#);
        assert!(kernel.blacklists("d_e") && !kernel.blacklists("d"));
        assert_eq!(kernel.unused_arguments(), ["systemd.unit=u"]);
    }
}
