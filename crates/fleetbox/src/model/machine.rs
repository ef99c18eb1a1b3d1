//! Lists the ways in which a host can run a VM: the backends and their capabilities, the kinds of network, and the
//! accelerators.
//!
//! [`Backend::capabilities`] is the table that other code consults to find out what a backend supports. The engine
//! chooses among these options (`engine/choose/`).

use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::base::error::{Error, ErrorKind, Result};
use crate::base::words::{Worded, words};

words! {
    /// The virtual machine monitor (VMM) that runs a VM.
    ///
    /// ```
    /// use fleetbox::Backend;
    /// assert_eq!("qemu".parse::<Backend>().unwrap(), Backend::Qemu);
    /// assert!("vmware".parse::<Backend>().is_err());
    /// ```
    #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    #[non_exhaustive]
    pub enum Backend {
        /// cloud-hypervisor, on Linux with KVM.
        #[serde(rename = "cloud-hypervisor")]
        CloudHypervisor = "cloud-hypervisor",
        /// QEMU, using KVM where available and software emulation otherwise.
        Qemu = "qemu",
        /// Apple's Virtualization.framework, on macOS 14 and later. There is nothing to install.
        Vz = "vz",
        /// A process that serves SSH in place of a real VM, for testing coordination logic. It requires the
        /// `unstable-fake` feature and is never selected automatically.
        Fake = "fake",
    }

    /// Returns the name used in `FLEETBOX_BACKEND` and `--backend`.
    pub fn as_str;
}

words! {
    /// How a cluster's network is implemented. Both kinds provide the same guarantees.
    ///
    /// ```
    /// use fleetbox::NetworkKind;
    /// assert_eq!("switch".parse::<NetworkKind>().unwrap(), NetworkKind::Switch);
    /// ```
    #[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    #[non_exhaustive]
    pub enum NetworkKind {
        /// Kernel networking: a network namespace with a bridge and one tap device per VM. This is the faster kind. It
        /// requires `/dev/net/tun`, and either user namespaces or root.
        #[default]
        Kernel = "kernel",
        /// A userspace switch in the cluster's holder process, with one socket per VM. It requires no privileges, but
        /// does not work with cloud-hypervisor.
        Switch = "switch",
    }

    /// Returns the name used in `FLEETBOX_NETWORK`.
    pub fn as_str;
}

impl FromStr for NetworkKind {
    type Err = Error;
    fn from_str(text: &str) -> Result<Self> {
        Self::of_word(text).ok_or_else(|| {
            let message = format!("unknown network \"{}\"", text.escape_debug());
            Error::new(ErrorKind::InvalidSetting, message).hint("use kernel or switch")
        })
    }
}

/// The optional features that a [`Backend`] supports.
///
/// A call that needs an unsupported feature fails with [`ErrorKind::Unsupported`] before doing any work.
///
/// ```
/// use fleetbox::Backend;
/// assert!(Backend::Qemu.capabilities().balloon);
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub struct Capabilities {
    /// [`Vm::pause`](crate::Vm::pause) and [`Vm::resume`](crate::Vm::resume).
    pub pause: bool,
    /// [`Vm::set_balloon_mib`](crate::Vm::set_balloon_mib).
    pub balloon: bool,
    /// [`Vm::clock_jump`](crate::Vm::clock_jump): each guest has its own clock.
    pub clock: bool,
    /// [`Vm::fill_disk`](crate::Vm::fill_disk): each guest has its own disk.
    pub disk_fill: bool,
    /// [`Vm::disk`](crate::Vm::disk): a disk can be slow or fail.
    pub disk_faults: bool,
    /// [`Vm::unplug`](crate::Vm::unplug): guests notice that a network cable is pulled.
    pub unplug: bool,
    /// [`Vm::attach_nic`](crate::Vm::attach_nic) and [`Vm::detach_nic`](crate::Vm::detach_nic).
    pub hot_plug: bool,
    /// Cutting the power to a [durable](crate::VmBuilder::durable) VM loses all unflushed writes. Without this
    /// capability, a power cut loses only the data that the guest had not yet sent to its disk.
    pub disk_loss: bool,
    /// [`Vm::snapshot`](crate::Vm::snapshot) and the features built on it: forks and [warm](crate::VmBuilder::warm)
    /// starts.
    pub snapshot: bool,
    /// [`VmBuilder::disk`](crate::VmBuilder::disk), [`Vm::attach_disk`](crate::Vm::attach_disk) and
    /// [`Vm::grow_disk_gib`](crate::Vm::grow_disk_gib).
    pub disks: bool,
    /// Secure Boot, a BIOS, a [TPM](crate::VmBuilder::tpm), SMBIOS strings, the real-time clock, the model and topology of
    /// the CPUs, NUMA nodes and huge pages.
    pub hardware: bool,
    /// [`VmBuilder::gdb`](crate::VmBuilder::gdb) and [`Vm::dump_memory`](crate::Vm::dump_memory).
    pub debug: bool,
    /// [`Console::write`](crate::Console::write). Reading the console works on every backend.
    pub console: bool,
    /// [`VmBuilder::mount`](crate::VmBuilder::mount).
    pub mounts: bool,
    /// Whether VMs boot a real operating system from an image, and so need their memory. Only fake VMs do not.
    pub(crate) guest: bool,
    /// Whether a guest's writes may be missing from the disk's file until the guest flushes them.
    pub(crate) holds_back_writes: bool,
    pub(crate) firmware: FirmwareKind,
    /// Whether VMs have a virtio console instead of a serial port.
    pub(crate) virtio_console: bool,
    /// Whether the VMM can connect an additional NIC, through which the host reaches the guest directly.
    pub(crate) host_nic: bool,
}

words! {
    /// A backend feature that a VM can require with [`VmBuilder::needs`](crate::VmBuilder::needs). `Display` prints a
    /// short description.
    ///
    /// ```
    /// use fleetbox::{Backend, Capability};
    /// assert_eq!("disk_loss".parse::<Capability>().unwrap(), Capability::DiskLoss);
    /// assert!(Backend::Qemu.capabilities().has(Capability::DiskLoss));
    /// ```
    #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    #[non_exhaustive]
    pub enum Capability {
        /// [`Capabilities::disk_faults`].
        DiskFaults = "disk_faults" => "slow and failing disks",
        /// [`Capabilities::disk_loss`].
        DiskLoss = "disk_loss" => "disks that lose unflushed writes at a power cut",
        /// [`Capabilities::hot_plug`].
        HotPlug = "hot_plug" => "hot-pluggable NICs",
        /// [`Capabilities::snapshot`].
        Snapshot = "snapshot" => "snapshots",
        /// [`Capabilities::disks`].
        Disks = "disks" => "extra disks",
        /// [`Capabilities::hardware`].
        Hardware = "hardware" => "firmware, CPU and TPM settings",
        /// [`Capabilities::debug`].
        Debug = "debug" => "kernel debugging",
        /// [`Capabilities::console`].
        Console = "console" => "console input",
        /// [`Capabilities::mounts`].
        Mounts = "mounts" => "live mounts",
    }

    /// Returns the name of the corresponding field in [`Capabilities`].
    pub fn as_str;
}

impl FromStr for Capability {
    type Err = Error;
    fn from_str(text: &str) -> Result<Self> {
        Self::of_word(text).ok_or_else(|| {
            let message = format!("unknown capability \"{}\"", text.escape_debug());
            Error::new(ErrorKind::InvalidSetting, message)
                .hint("use disk_faults, disk_loss, hot_plug, snapshot, disks, hardware, debug, console or mounts")
        })
    }
}

impl Capabilities {
    /// Returns whether the capability is supported.
    #[must_use]
    pub const fn has(&self, capability: Capability) -> bool {
        match capability {
            Capability::DiskFaults => self.disk_faults,
            Capability::DiskLoss => self.disk_loss,
            Capability::HotPlug => self.hot_plug,
            Capability::Snapshot => self.snapshot,
            Capability::Disks => self.disks,
            Capability::Hardware => self.hardware,
            Capability::Debug => self.debug,
            Capability::Console => self.console,
            Capability::Mounts => self.mounts,
        }
    }
}

/// Where a backend's firmware comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FirmwareKind {
    /// Files that are built for cloud-hypervisor, and are found by their well-known names.
    CloudHypervisor,
    /// Files that are listed in the firmware descriptors of QEMU's packages.
    Described,
    /// The firmware is part of the VMM.
    BuiltIn,
}

impl Backend {
    /// Returns the features that this backend supports. The result is a constant; no VM is queried.
    #[must_use]
    pub const fn capabilities(self) -> Capabilities {
        // The first entry lists every field. The others list only how they differ from it.
        match self {
            Backend::CloudHypervisor => Capabilities {
                pause: true,
                balloon: true,
                clock: true,
                disk_fill: true,
                disk_faults: false,
                unplug: false,
                hot_plug: false,
                disk_loss: false,
                snapshot: true,
                disks: false,
                hardware: false,
                debug: false,
                console: false,
                mounts: false,
                guest: true,
                holds_back_writes: true,
                firmware: FirmwareKind::CloudHypervisor,
                virtio_console: false,
                host_nic: false,
            },
            Backend::Qemu => Capabilities {
                disk_faults: true,
                unplug: true,
                hot_plug: true,
                disk_loss: true,
                disks: true,
                hardware: true,
                debug: true,
                console: true,
                mounts: true,
                holds_back_writes: false,
                firmware: FirmwareKind::Described,
                ..Backend::CloudHypervisor.capabilities()
            },
            Backend::Vz => Capabilities {
                disk_faults: true,
                holds_back_writes: false,
                firmware: FirmwareKind::BuiltIn,
                virtio_console: true,
                host_nic: true,
                ..Backend::CloudHypervisor.capabilities()
            },
            Backend::Fake => Capabilities {
                balloon: false,
                clock: false,
                disk_fill: false,
                disk_faults: true,
                guest: false,
                holds_back_writes: false,
                ..Backend::CloudHypervisor.capabilities()
            },
        }
    }
}

impl FromStr for Backend {
    type Err = Error;
    fn from_str(text: &str) -> Result<Self> {
        Self::of_word(text).ok_or_else(|| {
            let message = format!("unknown backend \"{}\"", text.escape_debug());
            Error::new(ErrorKind::InvalidSetting, message).hint("use cloud-hypervisor, qemu or vz")
        })
    }
}

/// The accelerator, which executes the guest's instructions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Accel {
    /// Hardware virtualization on Linux.
    Kvm,
    /// Hardware virtualization on macOS (Hypervisor.framework).
    Hvf,
    /// QEMU's software emulation.
    Tcg,
}
