//! Owns finding out whether guests can use this Mac's processor, by Hypervisor.framework. It must not decide what to do
//! without it.

use std::fmt;

use super::sysctl;
use crate::model::machine::Accel;

/// How guests use the host's processor here.
pub(crate) const ACCEL: Accel = Accel::Hvf;
/// The provider of hardware virtualization.
pub(crate) const NAME: &str = "Hypervisor.framework";

/// Why the framework cannot be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NoHypervisor {
    /// The processor or an outer hypervisor does not allow it.
    Absent,
    /// This process is an x86-64 program on Apple silicon.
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

/// Whether the kernel says that hypervisors work, and for programs such as this one.
pub(crate) fn probe() -> Result<(), NoHypervisor> {
    if sysctl::number(c"sysctl.proc_translated") == Some(1) {
        return Err(NoHypervisor::Translated);
    }
    match sysctl::number(c"kern.hv_support") {
        Some(1) => Ok(()),
        _ => Err(NoHypervisor::Absent),
    }
}

/// The host's processor and kernel, as guests see them, in a line.
pub(crate) fn processor() -> String {
    let kernel = sysctl::text(c"kern.osrelease").unwrap_or_default();
    format!("{} on Darwin {kernel}", counter())
}

/// The host's processor, as far as the speed of its counter depends on it.
pub(crate) fn counter() -> String {
    sysctl::text(c"machdep.cpu.brand_string").unwrap_or_else(|| "processor".to_owned())
}
