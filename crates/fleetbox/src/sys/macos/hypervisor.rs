//! Checks whether this Mac can run guests with Hypervisor.framework, and describes its processor for snapshots.
//! `sys/linux/hypervisor/` does the same for KVM.

use std::fmt;

use super::sysctl;
use crate::model::machine::Accel;

/// The hardware accelerator of this operating system.
pub(crate) const ACCEL: Accel = Accel::Hvf;
/// The accelerator's name in messages.
pub(crate) const NAME: &str = "Hypervisor.framework";

/// Why the framework cannot be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NoHypervisor {
    /// The processor or an outer hypervisor does not allow it.
    Absent,
    /// This is an x86-64 program that Rosetta runs on Apple silicon.
    Translated,
}

impl fmt::Display for NoHypervisor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Absent => "this Mac does not support hypervisors (`sysctl kern.hv_support` is 0)",
            Self::Translated => "this program was built for x86-64 and is running under Rosetta",
        })
    }
}

impl NoHypervisor {
    pub(crate) fn hint(self) -> &'static str {
        match self {
            Self::Absent => {
                "use a physical Mac: most virtual Macs, such as GitHub's runners, do not support hypervisors"
            }
            Self::Translated => "build it with a Rust toolchain for aarch64-apple-darwin",
        }
    }
}

/// Checks that this process runs natively, and that the kernel reports hypervisor support. No guest is started.
pub(crate) fn probe() -> Result<(), NoHypervisor> {
    if sysctl::number(c"sysctl.proc_translated") == Some(1) {
        return Err(NoHypervisor::Translated);
    }
    match sysctl::number(c"kern.hv_support") {
        Some(1) => Ok(()),
        _ => Err(NoHypervisor::Absent),
    }
}

/// Describes in one line what a guest can see of the host: the processor model and the kernel version. Snapshots store
/// this text, to detect a restore on a different host.
pub(crate) fn processor() -> String {
    let kernel = sysctl::text(c"kern.osrelease").unwrap_or_default();
    format!("{} on Darwin {kernel}", counter())
}

/// The processor's model name, which stands for the speed of its time stamp counter. Snapshots of emulated x86 guests
/// depend on that speed.
pub(crate) fn counter() -> String {
    sysctl::text(c"machdep.cpu.brand_string").unwrap_or_else(|| "processor".to_owned())
}
