//! Owns [`BootReport`], the stages of a boot and the likely cause of its failure. It must not find them out: `diagnose`
//! does.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::base::progress::Stage;
use crate::base::words::words;

/// The stages of one boot of a guest, and why it failed, if it did.
///
/// [`Vm::boot_report`](crate::Vm::boot_report) returns it for a machine that runs, and
/// [`Error::boot_report`](crate::Error::boot_report) for a machine that did not boot. `Display` prints a table.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct BootReport {
    /// The stages that the guest reached, the earliest first. A stage that left no trace on the console is missing.
    pub stages: Vec<BootStage>,
    /// The systemd units that took longest to start, the slowest first. Empty if the guest did not tell them.
    pub units: Vec<BootUnit>,
    /// The likely cause of a failed boot, if one was found.
    pub cause: Option<BootCause>,
    /// The console line that shows the cause. It is safe to print to a terminal.
    pub evidence: Option<String>,
    /// Whether this start restored the machine from a snapshot. The report then describes the boot before the
    /// snapshot was made.
    pub restored: bool,
}

/// A stage that a booting guest reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct BootStage {
    /// The stage.
    pub stage: Stage,
    /// The time from the start of the guest's kernel to this stage, by the guest's clock. `None` if neither the
    /// console nor systemd gave a time, as for the firmware.
    pub guest_clock: Option<Duration>,
    /// The time from the start of the machine until the host read the stage's first console line. Only the report of
    /// a failed start has it.
    pub since_power_on: Option<Duration>,
}

/// The start of a systemd unit in the guest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct BootUnit {
    /// The unit's name, such as `ssh.service`. It is safe to print to a terminal.
    pub name: String,
    /// The duration of its start.
    pub took: Duration,
}

impl BootReport {
    /// The report of a boot that failed.
    pub(crate) fn failed(
        stages: Vec<BootStage>,
        cause: Option<BootCause>,
        line: Option<&str>,
    ) -> Self {
        let evidence = line.map(|line| crate::base::untrusted::console::harmless(line.as_bytes()));
        Self { stages, units: Vec::new(), cause, evidence, restored: false }
    }
}

impl fmt::Display for BootReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.restored {
            writeln!(f, "restored from a snapshot; the boot before the snapshot:")?;
        }
        let seconds = |time: Option<Duration>| {
            time.map_or_else(|| "-".to_owned(), |time| format!("{:.2} s", time.as_secs_f64()))
        };
        writeln!(f, "{:<18} {:>11} {:>11}", "stage", "guest", "host")?;
        for stage in &self.stages {
            let (guest, host) = (seconds(stage.guest_clock), seconds(stage.since_power_on));
            writeln!(f, "{:<18} {guest:>11} {host:>11}", stage.stage.as_str())?;
        }
        for unit in &self.units {
            writeln!(f, "  {:>8.2} s  {}", unit.took.as_secs_f64(), unit.name)?;
        }
        if let Some(cause) = self.cause {
            writeln!(f, "likely cause: {cause}")?;
        }
        if let Some(evidence) = &self.evidence {
            writeln!(f, "shown by: {evidence}")?;
        }
        Ok(())
    }
}

words! {
    /// The likely cause of a failed boot, as far as the host can tell. `Display` prints it as a short sentence.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
    #[non_exhaustive]
    pub enum BootCause {
        /// The kernel or its initrd did not find the root file system.
        NoRootDevice = "no-root-device" => "the root file system was not found",
        /// Secure Boot refused the boot loader or the kernel.
        SecureBoot = "secure-boot" => "Secure Boot refused the boot loader or the kernel",
        /// The kernel panicked.
        Panic = "panic" => "the kernel panicked",
        /// The guest ran out of memory.
        OutOfMemory = "out-of-memory" => "the guest ran out of memory",
        /// The guest stopped in an emergency or rescue shell.
        EmergencyShell = "emergency-shell" => "the guest stopped in an emergency shell",
        /// cloud-init failed, so the user, the SSH keys or the network may be missing.
        CloudInit = "cloud-init" => "cloud-init failed",
        /// cloud-init did not run: the image lacks it, or has disabled it. Nothing made the user, or let it log in.
        NoCloudInit = "no-cloud-init" => "cloud-init did not run in the guest",
        /// The guest has no address in its cluster's network, or does not answer there.
        NoAddress = "no-address" => "the guest has no address in its network",
        /// sshd refuses the login, because the user, its key or its shell is missing.
        LoginRefused = "login-refused" => "sshd in the guest refuses the login",
        /// The guest has an address, but its sshd does not answer.
        SshDown = "ssh-down" => "sshd in the guest does not answer",
        /// The guest wrote nothing to its console.
        Silent = "silent" => "the guest wrote nothing to its console",
        /// The init of a lean boot, or of the initramfs that fleetbox has made, gave up.
        Init = "init" => "fleetbox's init gave up",
    }

    /// The name of the cause in `kebab-case`. It does not change between versions.
    ///
    /// ```
    /// assert_eq!(fleetbox::BootCause::NoRootDevice.as_str(), "no-root-device");
    /// ```
    pub fn as_str;
}

impl BootCause {
    /// The hint for the user of the VM `vm`.
    pub(crate) fn hint(self, console: &str) -> String {
        match self {
            Self::NoRootDevice => "check `root=` in the image's boot loader configuration, its fstab, and that its initrd has the module virtio_blk; a kernel without an initrd needs CONFIG_VIRTIO_PCI, CONFIG_VIRTIO_BLK and CONFIG_EXT4_FS built in, or its modules".to_owned(),
            Self::SecureBoot => "the image needs shim, and a boot loader and a kernel that its distribution has signed".to_owned(),
            Self::Panic => format!("read the lines before the panic in {console}; more memory or another image may help"),
            Self::OutOfMemory => "give the VM more memory with memory_mib or `--memory`".to_owned(),
            Self::EmergencyShell => format!("look for \"Failed\" and \"Dependency failed\" in {console}; the usual reason is a bad line in the image's fstab"),
            Self::CloudInit => format!("read cloud-init's lines in {console}; the image needs cloud-init with the NoCloud data source, and the kernel CONFIG_VFAT_FS"),
            Self::NoCloudInit => "the image needs cloud-init with Python 3, started by systemd".to_owned(),
            Self::LoginRefused => format!("the image needs /bin/bash, and a cloud-init that makes the user: read its lines in {console}"),
            Self::NoAddress => format!("read {console}; the image needs the module virtio_net, and a network that cloud-init can configure (netplan, systemd-networkd or ifupdown)"),
            Self::SshDown => format!("look for sshd in {console}; the image needs openssh-server, and its service must be enabled"),
            Self::Init => format!("its line says what is missing; the kernel's own reason is before it in {console}"),
            Self::Silent => "the kernel writes to this console only with console=ttyS0 (ttyAMA0 on aarch64, hvc0 with vz) on its command line; to see where an early boot stops, add earlyprintk=serial (earlycon on aarch64)".to_owned(),
        }
    }
}
