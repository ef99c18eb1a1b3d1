//! Owns the settings for a kernel that the caller gives. It must not read the kernel: every check here is pure.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::base::error::{Error, Result};

/// The guest's path of the fixture with the kernel's modules. The guest puts in the release, which may differ at each
/// start.
pub(crate) const MODULES: &str = "/lib/modules/$(uname -r)";

/// The largest kernel configuration that is read.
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

/// What the caller gives in place of the image's kernel, or in addition.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct KernelSpec {
    pub file: Option<PathBuf>,
    pub initrd: Option<PathBuf>,
    /// The end of the kernel's command line. It begins with a space, unless it is empty.
    pub args: String,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub lean: bool,
    /// Whether the caller adds modules to the image's own kernel. A golden snapshot has no fixture that would show it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub extends_image: bool,
}

impl KernelSpec {
    /// The caller's files.
    pub(crate) fn files(&self) -> impl Iterator<Item = &PathBuf> {
        self.file.iter().chain(&self.initrd)
    }

    /// Whether the VM boots this kernel whatever its guest installs.
    pub(crate) fn is_fixed(&self) -> bool {
        self.lean || self.extends_image || self.files().next().is_some()
    }

    /// The value of the caller's last argument with that name.
    pub(crate) fn argument(&self, name: &str) -> Option<&str> {
        self.args.rsplit(' ').find_map(|word| word.strip_prefix(name)?.strip_prefix('='))
    }

    /// The caller's parameters for a module, as `init_module` takes them. `module` is spelled with underscores.
    pub(crate) fn module_parameters(&self, module: &str) -> String {
        let scoped = self.split_arguments().filter_map(|word| word.split_once('.'));
        let parameters: Vec<_> = scoped
            .filter(|(name, _)| name.trim_start_matches('"').replace('-', "_") == module)
            // The quotes may enclose the whole argument.
            .map(
                |(name, rest)| {
                    if name.starts_with('"') { format!("\"{rest}") } else { rest.into() }
                },
            )
            .collect();
        parameters.join(" ")
    }

    /// Whether `modprobe.blacklist=` keeps udev from loading this module.
    pub(crate) fn blacklists(&self, module: &str) -> bool {
        let lists =
            self.split_arguments().filter_map(|word| word.strip_prefix("modprobe.blacklist="));
        lists.flat_map(|list| list.split(',')).any(|name| name.replace('-', "_") == module)
    }

    /// The caller's arguments for programs that a lean boot does not run.
    pub(crate) fn unused_arguments(&self) -> Vec<&str> {
        const PREFIXES: [&str; 7] =
            ["systemd.", "udev.", "fsck.", "luks.", "cloud-init=", "ds=", "net.ifnames=1"];
        let is_unused = |word: &&str| PREFIXES.iter().any(|prefix| word.starts_with(prefix));
        self.split_arguments().filter(|_| self.lean).filter(is_unused).collect()
    }

    /// The arguments. A space between double quotes does not separate them.
    fn split_arguments(&self) -> impl Iterator<Item = &str> {
        let mut is_quoted = false;
        self.args.split(move |c| {
            is_quoted ^= c == '"';
            c == ' ' && !is_quoted
        })
    }

    pub(crate) fn root_type(&self) -> &str {
        self.argument("rootfstype").unwrap_or("ext4")
    }

    pub(super) fn check(&self) -> Result<()> {
        if self.lean
            && (self.argument("init").is_some() || self.args.split(' ').any(|word| word == "--"))
        {
            return Err(Error::refused(
                "a lean boot uses its own init",
                "remove `init=` and `--` from the kernel arguments",
            ));
        }
        if let Some(name) =
            omitted_arguments(&self.args).find(|it| !OPTIONAL_ARGUMENTS.contains(it))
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

pub(crate) fn is_package(path: &Path) -> bool {
    path.extension().is_some_and(|it| it == "deb")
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
