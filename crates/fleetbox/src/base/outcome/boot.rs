//! Defines [`BootReport`], which lists the stages that a guest's boot reached and, if it failed, the likely cause. Each
//! cause comes with a hint for the user.
//!
//! This is only the data. `engine/diagnose/` fills it in by reading the guest's console.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::base::progress::Stage;
use crate::base::untrusted::console::harmless;
use crate::base::words::words;

/// The stages of a guest's boot and, if the boot failed, the likely cause.
///
/// Use [`Vm::boot_report`](crate::Vm::boot_report) for a running VM, or
/// [`Error::boot_report`](crate::Error::boot_report) for a VM that failed to boot. `Display` prints a table.
///
/// ```no_run
/// # async fn example(vm: fleetbox::Vm) -> fleetbox::Result<()> {
/// for unit in vm.boot_report().await?.units {
///     println!("{} took {:?}", unit.name, unit.took);
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct BootReport {
    /// The stages that the guest reached, in order. Stages that left no trace on the console are omitted.
    pub stages: Vec<BootStage>,
    /// The systemd units that took longest to start, slowest first. Empty if the guest did not report them.
    pub units: Vec<BootUnit>,
    /// The likely cause of a failed boot, if one was found.
    pub cause: Option<BootCause>,
    /// The console line that shows the cause. It is safe to print to a terminal.
    pub evidence: Option<String>,
    /// Whether the VM was restored from a snapshot. If so, the report describes the original boot, before the snapshot
    /// was taken.
    pub restored: bool,
}

/// A stage that a booting guest reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct BootStage {
    /// The stage.
    pub stage: Stage,
    /// The time from guest kernel start to this stage, measured by the guest clock. `None` if neither the console nor
    /// systemd reported a time, as is the case for the firmware stage.
    pub guest_clock: Option<Duration>,
    /// The time from power-on until the host read the stage's first console line. Only set for a failed start.
    pub since_power_on: Option<Duration>,
}

/// The startup time of a systemd unit in the guest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct BootUnit {
    /// The unit's name, such as `ssh.service`. It is safe to print to a terminal.
    pub name: String,
    /// How long the unit took to start.
    pub took: Duration,
}

impl BootReport {
    /// The report of a failed boot. `console_line` is the line that shows the cause.
    pub(crate) fn failed(
        stages: Vec<BootStage>,
        cause: Option<BootCause>,
        console_line: Option<&str>,
    ) -> Self {
        // The guest is untrusted, so `harmless` escapes the control characters that a terminal would act on.
        let evidence = console_line.map(|line| harmless(line.as_bytes()));
        Self { stages, units: Vec::new(), cause, evidence, restored: false }
    }
}

impl fmt::Display for BootReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.restored {
            writeln!(f, "restored from a snapshot; this report describes the original boot:")?;
        }
        let seconds = |time: Option<Duration>| match time {
            Some(time) => format!("{:.2} s", time.as_secs_f64()),
            None => "-".to_owned(),
        };
        writeln!(f, "{:<18} {:>11} {:>11}", "stage", "guest", "host")?;
        for stage in &self.stages {
            let guest = seconds(stage.guest_clock);
            let host = seconds(stage.since_power_on);
            writeln!(f, "{:<18} {guest:>11} {host:>11}", stage.stage.as_str())?;
        }
        for unit in &self.units {
            writeln!(f, "  {:>8.2} s  {}", unit.took.as_secs_f64(), unit.name)?;
        }
        if let Some(cause) = self.cause {
            writeln!(f, "likely cause: {cause}")?;
        }
        if let Some(evidence) = &self.evidence {
            writeln!(f, "evidence: {evidence}")?;
        }
        Ok(())
    }
}

// In `words!`, each variant is followed by its stable name, and then by the text that `Display` prints. The macro also
// generates the body of `as_str`.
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
        /// cloud-init is missing or disabled in the image, so the user account and its login were never set up.
        NoCloudInit = "no-cloud-init" => "cloud-init did not run in the guest",
        /// The guest has no address on the cluster network, or does not respond at that address.
        NoAddress = "no-address" => "the guest has no address in its network",
        /// sshd refuses the login, because the user, its key or its shell is missing.
        LoginRefused = "login-refused" => "sshd in the guest refuses the login",
        /// The guest has an address, but sshd does not respond.
        SshDown = "ssh-down" => "sshd in the guest does not respond",
        /// The guest wrote nothing to its console.
        Silent = "silent" => "the guest wrote nothing to its console",
        /// fleetbox's own init failed, either in a lean boot (one without systemd) or in an initramfs that fleetbox
        /// generated.
        Init = "init" => "fleetbox's init gave up",
        /// A fork (a VM restored from a snapshot) could not write its own addresses, name or host key to its disk.
        Identity = "identity" => "the fork could not write its identity to its disk",
    }

    /// The name of the cause in `kebab-case`. It does not change between versions.
    ///
    /// ```
    /// assert_eq!(fleetbox::BootCause::NoRootDevice.as_str(), "no-root-device");
    /// ```
    pub fn as_str;
}

/// The hint for a fork that cannot apply its own addresses, name or host key, whether on a restore or on a later boot.
///
/// "Such changes" are those that break what the hint lists: making the directories read-only, filling the disk, or
/// changing the guest's address.
pub(crate) const IDENTITY_HINT: &str = "a fork needs a writable /etc and /var/lib/fleetbox, some free space, \
    and its saved address on its NIC; make such changes in the fork, after the snapshot";

impl BootCause {
    /// Suggests a fix for this cause. `console` is the phrase with which the hint refers to the VM's console log.
    pub(crate) fn hint(self, console: &str) -> String {
        match self {
            Self::NoRootDevice => "check `root=` in the image's boot loader configuration, check its fstab, and \
                make sure that its initrd contains the virtio_blk module; a kernel without an initrd needs \
                CONFIG_VIRTIO_PCI, CONFIG_VIRTIO_BLK and CONFIG_EXT4_FS built in or supplied as modules".to_owned(),
            Self::SecureBoot => "the image needs shim, plus a boot loader and kernel signed by its \
                distribution".to_owned(),
            Self::Panic => format!("read the lines before the panic in {console}; more memory or another image may help"),
            Self::OutOfMemory => "give the VM more memory with memory_mib or `--memory`".to_owned(),
            Self::EmergencyShell => format!("look for \"Failed\" and \"Dependency failed\" in {console}; the usual reason is a bad line in the image's fstab"),
            Self::CloudInit => format!("check cloud-init's output in {console}; the image needs cloud-init with the \
                NoCloud data source, and the kernel needs CONFIG_VFAT_FS"),
            Self::NoCloudInit => "the image needs cloud-init with Python 3, started by systemd".to_owned(),
            Self::LoginRefused => format!("the image needs /bin/bash, and cloud-init must create the user; check \
                its output in {console}"),
            Self::NoAddress => format!("read {console}; the image needs the module virtio_net, and a network that cloud-init can configure (netplan, systemd-networkd or ifupdown)"),
            Self::SshDown => format!("look for sshd in {console}; the image needs openssh-server, and its service must be enabled"),
            Self::Init => format!("the init's message says what is missing; look for the kernel's error just before \
                it in {console}"),
            Self::Identity => IDENTITY_HINT.to_owned(),
            // vz is the backend for Apple's Virtualization.framework.
            Self::Silent => "the kernel writes to this console only with console=ttyS0 (ttyAMA0 on aarch64, hvc0 with vz) on its command line; to see where an early boot stops, add earlyprintk=serial (earlycon on aarch64)".to_owned(),
        }
    }
}
