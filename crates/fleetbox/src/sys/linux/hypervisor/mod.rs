//! Owns finding out whether KVM really works on this host: a guest instruction must run, because the device file alone
//! proves nothing. It must not decide what to do without KVM.

mod guest;

use std::path::Path;
use std::sync::{OnceLock, mpsc};
use std::time::Duration;
use std::{fmt, io};

use crate::base::digest::Sha256;
use crate::model::machine::Accel;

/// How long a probe of KVM may take: long enough for a busy host. A dead KVM never returns at all.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// How guests use the host's processor here.
pub(crate) const ACCEL: Accel = Accel::Kvm;
/// The provider of hardware virtualization.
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
            NoHypervisor::Broken(why) => write!(f, "/dev/kvm exists but {why}"),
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

/// Whether KVM works for guests of this host's architecture. It is tried once in each process.
pub(crate) fn probe() -> Result<(), NoHypervisor> {
    static PROBE_RESULT: OnceLock<Result<(), NoHypervisor>> = OnceLock::new();
    PROBE_RESULT.get_or_init(probe_now).clone()
}

fn probe_now() -> Result<(), NoHypervisor> {
    open(Path::new("/dev/kvm"))?;
    let cpuinfo = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    check_cpu_flags(&cpuinfo)?;
    // A dead KVM may never return from KVM_RUN: then the thread stays until the process exits.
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

/// The host's processor with its features, and the host's kernel, as guests see them, in a line.
pub(crate) fn processor() -> String {
    let cpuinfo = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let line = |name: &str| cpuinfo.lines().find(|line| line.starts_with(name)).unwrap_or_default();
    let kernel = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let what = format!("{}{}{}", line("flags"), line("Features"), line("microcode"));
    let digest = crate::base::text::hex(&Sha256::digest(what)[..4]);
    format!("{} ({digest}) on Linux {}", cpuinfo_field(&cpuinfo, "model name"), kernel.trim())
}

/// The host's processor, as far as the speed of its counter depends on it.
pub(crate) fn counter() -> String {
    let cpuinfo = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    // Clouds give many processors one name. On x86 this number is twice the counter's speed in MHz, as measured at boot.
    let bogomips = cpuinfo_field(&cpuinfo, "bogomips").parse().unwrap_or(0.0);
    format!("{} ({:.0}00 BogoMIPS)", cpuinfo_field(&cpuinfo, "model name"), bogomips / 100.0)
}

fn cpuinfo_field<'a>(cpuinfo: &'a str, name: &str) -> &'a str {
    let line = cpuinfo.lines().find(|line| line.starts_with(name));
    line.and_then(|line| line.split(": ").nth(1)).unwrap_or("unknown")
}

/// On x86-64 the processor itself must have the feature (flags of /proc/cpuinfo): a paravirtual KVM may run a few
/// instructions but no kernel.
fn check_cpu_flags(cpuinfo: &str) -> Result<(), NoHypervisor> {
    if !cfg!(target_arch = "x86_64") {
        return Ok(());
    }
    let flags = cpuinfo.lines().find(|l| l.starts_with("flags")).unwrap_or_default();
    if flags.split_whitespace().any(|f| f == "vmx" || f == "svm") {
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
