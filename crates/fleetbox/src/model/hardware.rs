//! Owns the settings of a VM's firmware, processors and further devices. It must not know how a VMM gets them.

use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::spec::{Arch, VmSpec};
use crate::base::error::{Error, Result};
use crate::base::words::{Worded, words};

/// The first second of the year 10000, which no clock shows.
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
        Self::of_word(text).ok_or_else(|| {
            Error::refused(format!("unknown firmware {text:?}"), "use uefi, secure-boot or bios")
        })
    }
}

/// How a VM differs from the usual one.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Hardware {
    pub firmware: Option<Firmware>,
    pub tpm: bool,
    /// The strings of the SMBIOS table of type 11.
    pub smbios_strings: Vec<String>,
    /// The time of the real-time clock at each start, in seconds since 1970.
    pub rtc_base_s: Option<u64>,
    pub cpu_model: Option<String>,
    /// The numbers of sockets, of cores in each, and of threads in each core.
    pub topology: Option<[u32; 3]>,
    pub numa_nodes: Option<u32>,
    pub hugepages: bool,
    /// Whether the VMM has a stub for gdb.
    pub gdb: bool,
    pub qemu_args: Vec<String>,
    pub cloud_hypervisor_args: Vec<String>,
}

impl Hardware {
    /// Whether it needs a backend with [`Capability::Hardware`](crate::Capability). Every backend has UEFI.
    pub(crate) fn is_special(&self) -> bool {
        let firmware = self.firmware.filter(|firmware| *firmware != Firmware::Uefi);
        Self { firmware, gdb: false, cloud_hypervisor_args: Vec::new(), ..self.clone() }
            != Self::default()
    }
}

/// Refuses hardware that does not fit the rest of the VM.
pub(super) fn check(spec: &VmSpec) -> Result<()> {
    let hardware = &spec.hardware;
    let nodes = hardware.numa_nodes.unwrap_or(1);
    let product = |parts: [u32; 3]| parts.into_iter().fold(1, u32::saturating_mul);
    let is_odd = |text: &String| text.is_empty() || text.contains('\0');
    let (cpus, memory_mib) = (spec.cpus, spec.memory_mib);
    if let Some(other) = hardware.topology.map(product).filter(|other| *other != cpus) {
        let message = format!("the VM has {cpus} CPUs, but its CPU topology adds up to {other}");
        return Err(Error::refused(message, "set only the topology, and omit the CPU count"));
    }
    if !cpus.is_multiple_of(nodes) || !memory_mib.is_multiple_of(nodes) {
        let message = format!(
            "{cpus} CPUs and {memory_mib} MiB cannot be split evenly among {nodes} NUMA nodes"
        );
        return Err(Error::refused(message, "use a number of nodes that divides both"));
    }
    let (problem, hint) = if hardware.firmware == Some(Firmware::Bios) && spec.arch != Arch::X86_64
    {
        ("only x86 guests have a BIOS", "use uefi")
    } else if hardware.firmware.is_some() && !super::spec::is_default(&spec.kernel) {
        (
            "when firmware is set, the image's boot loader chooses the kernel and its arguments",
            "use either the firmware option or the kernel options",
        )
    } else if hardware.smbios_strings.iter().chain(&hardware.cpu_model).any(is_odd) {
        (
            "an SMBIOS string or the CPU model is empty or contains a NUL byte",
            "use non-empty text without NUL bytes",
        )
    } else if hardware.rtc_base_s.is_some_and(|seconds| seconds >= RTC_SECONDS_END) {
        ("the real-time clock cannot be set to that time", "use a year from 1970 to 9999")
    } else {
        return Ok(());
    };
    Err(Error::refused(problem, hint))
}
