//! Defines and validates a VM's optional hardware settings, such as its firmware, TPM, clock and CPU topology.
//!
//! Each backend translates these settings into the arguments of its VMM.

use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::spec::{Arch, VmSpec};
use crate::base::error::{Error, Result};
use crate::base::words::{Worded, words};

/// The start of the year 10000 in Unix time. The real-time clock must be set to an earlier time.
const RTC_SECONDS_END: u64 = 253_402_300_800;

words! {
    /// The firmware that starts the boot loader of an image. See [`VmBuilder::firmware`](crate::VmBuilder::firmware).
    ///
    /// ```
    /// assert_eq!("secure-boot".parse::<fleetbox::Firmware>().unwrap(), fleetbox::Firmware::SecureBoot);
    /// ```
    #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
    #[serde(rename_all = "kebab-case")]
    #[non_exhaustive]
    pub enum Firmware {
        /// UEFI without Secure Boot.
        Uefi = "uefi",
        /// UEFI with Secure Boot, and with the keys that the host's distribution has enrolled: usually Microsoft's.
        SecureBoot = "secure-boot",
        /// SeaBIOS, for x86 guests only.
        Bios = "bios",
    }

    /// Returns the name used by `--firmware`.
    pub fn as_str;
}

impl FromStr for Firmware {
    type Err = Error;
    fn from_str(text: &str) -> Result<Self> {
        // `words!` implements the trait `Worded`, whose `of_word` finds the variant with this name.
        Self::of_word(text).ok_or_else(|| {
            Error::refused(format!("unknown firmware {text:?}"), "use uefi, secure-boot or bios")
        })
    }
}

/// The ways in which a VM's hardware differs from the default.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Hardware {
    pub firmware: Option<Firmware>,
    pub tpm: bool,
    /// The OEM strings in the SMBIOS table (type 11).
    pub smbios_strings: Vec<String>,
    /// The time of the real-time clock at each start, in seconds since 1970.
    pub rtc_base_s: Option<u64>,
    pub cpu_model: Option<String>,
    /// The number of sockets, cores per socket, and threads per core.
    pub topology: Option<[u32; 3]>,
    pub numa_nodes: Option<u32>,
    pub hugepages: bool,
    /// Whether the VMM provides a gdb stub.
    pub gdb: bool,
    pub qemu_args: Vec<String>,
    pub cloud_hypervisor_args: Vec<String>,
}

impl Hardware {
    /// Whether these settings need a backend with [`Capability::Hardware`](crate::Capability).
    pub(crate) fn is_special(&self) -> bool {
        // Clear the settings that do not need `Capability::Hardware`, and see whether any remain. Every backend
        // supports UEFI, and gdb needs `Capability::Debug` instead. Only QEMU has `Capability::Hardware`, so
        // `qemu_args` may count, whereas `cloud_hypervisor_args` would rule out the very backend that they are for.
        let mut remaining = Self { gdb: false, cloud_hypervisor_args: Vec::new(), ..self.clone() };
        if remaining.firmware == Some(Firmware::Uefi) {
            remaining.firmware = None;
        }
        remaining != Self::default()
    }
}

/// Validates the hardware settings, and checks that they are consistent with the rest of the spec.
pub(super) fn check(spec: &VmSpec) -> Result<()> {
    let hardware = &spec.hardware;
    let cpus = spec.cpus;
    let memory_mib = spec.memory_mib;

    if let Some([sockets, cores, threads]) = hardware.topology {
        let total = sockets.saturating_mul(cores).saturating_mul(threads);
        if total != cpus {
            let message =
                format!("the VM has {cpus} CPUs, but its CPU topology adds up to {total}");
            return Err(Error::refused(message, "set only the topology, and omit the CPU count"));
        }
    }

    let nodes = hardware.numa_nodes.unwrap_or(1);
    if !cpus.is_multiple_of(nodes) || !memory_mib.is_multiple_of(nodes) {
        let message = format!(
            "{cpus} CPUs and {memory_mib} MiB cannot be split evenly among {nodes} NUMA nodes"
        );
        return Err(Error::refused(message, "use a number of nodes that divides both"));
    }

    if hardware.firmware == Some(Firmware::Bios) && spec.arch != Arch::X86_64 {
        return Err(Error::refused("only x86 guests have a BIOS", "use uefi"));
    }
    if hardware.firmware.is_some() && !super::spec::is_default(&spec.kernel) {
        return Err(Error::refused(
            "when firmware is set, the image's boot loader chooses the kernel and its arguments",
            "use either the firmware option or the kernel options",
        ));
    }

    let is_invalid = |text: &String| text.is_empty() || text.contains('\0');
    if hardware.smbios_strings.iter().chain(&hardware.cpu_model).any(is_invalid) {
        return Err(Error::refused(
            "an SMBIOS string or the CPU model is empty or contains a NUL byte",
            "use non-empty text without NUL bytes",
        ));
    }
    if hardware.rtc_base_s.is_some_and(|seconds| seconds >= RTC_SECONDS_END) {
        return Err(Error::refused(
            "the real-time clock cannot be set to that time",
            "use a year from 1970 to 9999",
        ));
    }
    Ok(())
}
