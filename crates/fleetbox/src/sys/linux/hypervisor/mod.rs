//! Checks whether KVM really works on this host, and describes the host's processor for snapshots.
//!
//! The existence of `/dev/kvm` proves nothing: on some hosts it opens, but guests never make progress. So [`probe`]
//! opens the device, checks the CPU flags, and finally runs the tiny guest in `guest.rs` under a timeout. The caller
//! decides what to do without KVM.

mod guest;

use std::path::Path;
use std::sync::{OnceLock, mpsc};
use std::time::Duration;
use std::{fmt, io};

use crate::base::digest::Sha256;
use crate::model::machine::Accel;

/// How long the probe guest may take. This is enough for a busy host, and a broken KVM never returns at all.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// The hardware accelerator of this operating system.
pub(crate) const ACCEL: Accel = Accel::Kvm;
/// The accelerator's name in messages.
pub(crate) const NAME: &str = "KVM";

/// Why KVM cannot be used.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum NoHypervisor {
    Absent,
    NotPermitted,
    /// The device exists, but no guest makes progress on it.
    Broken(String),
}

impl fmt::Display for NoHypervisor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            NoHypervisor::Absent => f.write_str("this host has no /dev/kvm"),
            NoHypervisor::NotPermitted => {
                f.write_str("this user does not have permission to open /dev/kvm")
            }
            NoHypervisor::Broken(reason) => write!(f, "/dev/kvm exists but {reason}"),
        }
    }
}

impl NoHypervisor {
    pub(crate) fn hint(&self) -> &'static str {
        match self {
            NoHypervisor::Absent => {
                "enable virtualization in the firmware, or nested virtualization in the outer hypervisor"
            }
            NoHypervisor::NotPermitted => {
                "add the user to the kvm group, or run `sudo chmod 666 /dev/kvm`"
            }
            NoHypervisor::Broken(_) => "ask your hosting provider to enable nested virtualization",
        }
    }
}

/// Checks whether KVM works for guests of the host's architecture. The probe runs once per process.
pub(crate) fn probe() -> Result<(), NoHypervisor> {
    static PROBE_RESULT: OnceLock<Result<(), NoHypervisor>> = OnceLock::new();
    PROBE_RESULT.get_or_init(probe_now).clone()
}

fn probe_now() -> Result<(), NoHypervisor> {
    open(Path::new("/dev/kvm"))?;
    let cpuinfo = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    check_cpu_flags(&cpuinfo)?;

    // A broken KVM may never return from `KVM_RUN`, so run the guest on a thread that can be abandoned. It then stays
    // until the process exits.
    let (sender, receiver) = mpsc::channel();
    let spawned = std::thread::Builder::new()
        .name("fleetbox-kvm-probe".into())
        .spawn(move || sender.send(guest::retry_if_interrupted(guest::run)));
    if let Err(e) = spawned {
        return Err(NoHypervisor::Broken(format!("the probe could not start: {e}")));
    }
    match receiver.recv_timeout(PROBE_TIMEOUT) {
        Ok(Ok(())) => Ok(()),
        Ok(Err(e)) => Err(NoHypervisor::Broken(format!("a guest cannot run: {e}"))),
        Err(_) => Err(NoHypervisor::Broken("a guest instruction makes no progress".into())),
    }
}

fn open(device: &Path) -> Result<(), NoHypervisor> {
    match std::fs::OpenOptions::new().read(true).write(true).open(device) {
        Ok(_) => Ok(()),
        Err(e) if e.kind() == io::ErrorKind::PermissionDenied => Err(NoHypervisor::NotPermitted),
        // The file may exist without the kernel module (ENODEV, ENXIO).
        Err(_) => Err(NoHypervisor::Absent),
    }
}

/// Describes in one line what a KVM guest can see of the host: the processor model, a digest of its features and
/// microcode, and the kernel version. Snapshots store this text, to detect a restore on a different host.
pub(crate) fn processor() -> String {
    let cpuinfo = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let line = |name: &str| cpuinfo.lines().find(|line| line.starts_with(name)).unwrap_or_default();
    let kernel = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    // x86 lists its features under "flags", and Arm under "Features".
    let features = format!("{}{}{}", line("flags"), line("Features"), line("microcode"));
    let digest = crate::base::text::hex(&Sha256::digest(features)[..4]);
    format!("{} ({digest}) on Linux {}", cpuinfo_field(&cpuinfo, "model name"), kernel.trim())
}

/// Describes the host's processor just precisely enough to identify the speed of its time stamp counter. An emulated
/// x86 guest uses that counter and measures its speed at boot, so its snapshots store this text.
pub(crate) fn counter() -> String {
    let cpuinfo = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    // Cloud providers give many different processors the same model name, so add BogoMIPS. On x86 that is twice the
    // counter's speed in MHz. It is measured at boot, and rounded to hundreds here.
    let bogomips = cpuinfo_field(&cpuinfo, "bogomips").parse().unwrap_or(0.0);
    format!("{} ({:.0}00 BogoMIPS)", cpuinfo_field(&cpuinfo, "model name"), bogomips / 100.0)
}

fn cpuinfo_field<'a>(cpuinfo: &'a str, name: &str) -> &'a str {
    let line = cpuinfo.lines().find(|line| line.starts_with(name));
    line.and_then(|line| line.split(": ").nth(1)).unwrap_or("unknown")
}

/// On x86-64, checks that the processor has hardware virtualization (Intel's `vmx` or AMD's `svm`). The probe guest is
/// not enough: a paravirtual KVM may run a few instructions, but not a kernel.
fn check_cpu_flags(cpuinfo: &str) -> Result<(), NoHypervisor> {
    if !cfg!(target_arch = "x86_64") {
        return Ok(());
    }
    let flags = cpuinfo.lines().find(|line| line.starts_with("flags")).unwrap_or_default();
    if flags.split_whitespace().any(|flag| flag == "vmx" || flag == "svm") {
        Ok(())
    } else {
        Err(NoHypervisor::Broken("the CPU reports neither vmx nor svm".into()))
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn absent_and_forbidden_devices_are_told_apart() {
        let dir = tempfile::tempdir().unwrap();
        let device = dir.path().join("kvm");
        assert_eq!(open(&device), Err(NoHypervisor::Absent));
        std::fs::write(&device, "").unwrap();
        let with = |mode| {
            std::fs::set_permissions(&device, std::fs::Permissions::from_mode(mode)).unwrap();
            open(&device)
        };
        assert_eq!((with(0o666), with(0o660), with(0o600)), (Ok(()), Ok(()), Ok(())));
        if !rustix::process::geteuid().is_root() {
            assert_eq!(with(0o000), Err(NoHypervisor::NotPermitted));
        }
    }

    #[cfg(target_arch = "x86_64")]
    #[test]
    fn a_processor_without_the_extension_makes_kvm_useless() {
        let flags = |flags: &str| check_cpu_flags(&format!("processor: 0\nflags : fpu {flags}\n"));
        assert_eq!(flags("vmx"), Ok(()));
        assert_eq!(flags("svm lahf_lm"), Ok(()));
        assert!(matches!(flags("svm_lock"), Err(NoHypervisor::Broken(_))));
        assert!(matches!(check_cpu_flags(""), Err(NoHypervisor::Broken(_))));
    }

    #[test]
    fn each_reason_names_its_fix() {
        for (reason, fix) in [
            (NoHypervisor::Absent, "enable virtualization"),
            (NoHypervisor::NotPermitted, "add the user to the kvm group"),
            (NoHypervisor::Broken("it stands still".into()), "ask your hosting provider"),
        ] {
            assert!(reason.hint().starts_with(fix), "{reason}: {}", reason.hint());
        }
        assert!(
            NoHypervisor::Broken("it stands still".into()).to_string().contains("it stands still")
        );
    }
}
