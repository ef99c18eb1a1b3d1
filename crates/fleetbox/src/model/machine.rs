//! Owns the types that describe a machine: its backend, that backend's capabilities, and the boot plan that is sent
//! to the holder. It must not start anything.

use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::disk::DiskPlan;
use super::egress::Egress;
use super::hardware::Hardware;
use super::mount::LiveMount;
use super::nic::PlacedNic;
use super::saved::Restore;
use super::spec::{Arch, Name, is_default};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::words::{Worded, words};

#[cfg(feature = "unstable-fuzz")]
use crate::model::saved::Identity;

words! {
    /// The program that runs machines.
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
        /// QEMU, on KVM where that works and by software emulation elsewhere.
        Qemu = "qemu",
        /// Apple's Virtualization.framework, on macOS 14 and later. It needs nothing installed.
        Vz = "vz",
        /// A process that answers SSH instead of a machine, for tests of coordination. It needs the feature
        /// `unstable-fake` and is never chosen automatically.
        Fake = "fake",
    }

    /// The word used in `FLEETBOX_BACKEND` and `--backend`.
    pub fn as_str;
}

words! {
    /// What carries the frames of a cluster's machines. All promises of a network hold on both.
    ///
    /// ```
    /// use fleetbox::NetworkKind;
    /// assert_eq!("switch".parse::<NetworkKind>().unwrap(), NetworkKind::Switch);
    /// ```
    #[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    #[non_exhaustive]
    pub enum NetworkKind {
        /// The kernel: a network namespace with a bridge, and a tap for each machine. It is the fastest, and needs
        /// `/dev/net/tun` and user namespaces or root.
        #[default]
        Kernel = "kernel",
        /// A switch in the process that holds the cluster, and a socket for each machine. It needs no privilege, and
        /// does not run with cloud-hypervisor.
        Switch = "switch",
    }

    /// The word used in `FLEETBOX_NETWORK`.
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

/// The abilities of a [`Backend`] beyond those that every backend has.
///
/// A call that needs something the backend lacks fails with [`ErrorKind::Unsupported`] before any work.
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
    /// [`Vm::clock_jump`](crate::Vm::clock_jump): guests have a clock of their own.
    pub clock: bool,
    /// [`Vm::fill_disk`](crate::Vm::fill_disk): guests have a disk of their own.
    pub disk_fill: bool,
    /// [`Vm::disk`](crate::Vm::disk): a disk can be slow or fail.
    pub disk_faults: bool,
    /// [`Vm::unplug`](crate::Vm::unplug): guests notice that a network cable is pulled.
    pub unplug: bool,
    /// [`Vm::attach_nic`](crate::Vm::attach_nic) and [`Vm::detach_nic`](crate::Vm::detach_nic).
    pub hot_plug: bool,
    /// A power cut of a [durable](crate::VmBuilder::durable) VM loses all writes that the guest did not flush.
    /// Without this capability only what the guest had not yet written to its disk is lost.
    pub disk_loss: bool,
    /// [`Vm::snapshot`](crate::Vm::snapshot), and what is made from snapshots: forks and
    /// [warm](crate::VmBuilder::warm) starts.
    pub snapshot: bool,
    /// [`VmBuilder::disk`](crate::VmBuilder::disk), [`Vm::attach_disk`](crate::Vm::attach_disk) and
    /// [`Vm::grow_disk_gib`](crate::Vm::grow_disk_gib).
    pub disks: bool,
    /// Secure Boot, a BIOS, a [TPM](crate::VmBuilder::tpm), SMBIOS strings, the real-time clock, the model and topology of
    /// the CPUs, NUMA nodes and huge pages.
    pub hardware: bool,
    /// [`VmBuilder::gdb`](crate::VmBuilder::gdb) and [`Vm::dump_memory`](crate::Vm::dump_memory).
    pub debug: bool,
    /// [`Console::write`](crate::Console::write). Every backend's console can be read.
    pub console: bool,
    /// [`VmBuilder::mount`](crate::VmBuilder::mount).
    pub mounts: bool,
    /// Its machines boot an image into an operating system of their own, in memory that they need.
    pub(crate) guest: bool,
    /// The disk's file may lack what the guest wrote until the guest flushes it.
    pub(crate) holds_back_writes: bool,
    pub(crate) firmware: FirmwareKind,
    /// Its machines have a virtio console in place of a serial port.
    pub(crate) virtio_console: bool,
    /// The host reaches a guest directly by a further network card, which the monitor connects.
    pub(crate) host_card: bool,
}

words! {
    /// A capability that a machine's backend must have. [`VmBuilder::needs`](crate::VmBuilder::needs) asks for it.
    /// `Display` shows it in words.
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
        HotPlug = "hot_plug" => "network cards that are attached while a machine runs",
        /// [`Capabilities::snapshot`].
        Snapshot = "snapshot" => "snapshots",
        /// [`Capabilities::disks`].
        Disks = "disks" => "further disks",
        /// [`Capabilities::hardware`].
        Hardware = "hardware" => "settings for firmware, processors and TPM",
        /// [`Capabilities::debug`].
        Debug = "debug" => "ways to debug a kernel",
        /// [`Capabilities::console`].
        Console = "console" => "input to the console",
        /// [`Capabilities::mounts`].
        Mounts = "mounts" => "live mounts",
    }

    /// The name of its field in [`Capabilities`].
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
    /// Whether this capability is among them.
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

/// The place of the firmwares that a backend can run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FirmwareKind {
    /// They are files with known names, made for cloud-hypervisor.
    CloudHypervisor,
    /// QEMU's packages describe them.
    Described,
    /// The monitor has its own.
    BuiltIn,
}

impl Backend {
    /// The abilities of this backend. The answer is constant and asks no machine.
    #[must_use]
    pub const fn capabilities(self) -> Capabilities {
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
                host_card: false,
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
                host_card: true,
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

/// How the guest's instructions are run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Accel {
    /// The host's processor, on Linux.
    Kvm,
    /// The host's processor, on macOS (Hypervisor.framework).
    Hvf,
    /// QEMU's software emulation.
    Tcg,
}

/// How the processors of an emulated machine share those of the host.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Turns {
    /// Each processor runs in a thread of its own.
    #[default]
    SideBySide,
    /// All processors take turns in one thread.
    InTurn,
}

/// The first program that a machine's processor runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Boot {
    /// A kernel that the monitor loads.
    Kernel { kernel: PathBuf, initrd: Option<PathBuf>, cmdline: String },
    /// A UEFI firmware that finds the boot loader on the disk.
    Firmware(FirmwareFiles),
    /// The monitor's own BIOS, which starts the boot loader on the disk.
    Bios,
    /// Nothing: there is no processor.
    Nothing,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FirmwareFiles {
    /// Empty if the firmware is a part of the monitor.
    pub code: PathBuf,
    /// The machine's own file, which the firmware writes to, or the template for it; `None` if the monitor keeps no
    /// variables.
    pub variables: Option<PathBuf>,
    /// The format of both files.
    pub format: String,
}

/// Everything a backend needs to boot one machine; made by `launch`, sent to the holder.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub(crate) struct BootPlan {
    pub vm: Name,
    pub backend: Backend,
    pub program: PathBuf,
    pub accel: Accel,
    pub arch: Arch,
    pub cpus: u32,
    pub memory_mib: u32,
    pub boot: Boot,
    /// A qcow2 overlay on `image`.
    pub disk: PathBuf,
    pub image: PathBuf,
    pub seed: PathBuf,
    pub mac: String,
    pub address: Ipv4Addr,
    /// The MTU of the card with these addresses, if it is not the usual one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mtu: Option<u32>,
    /// The MAC address of its [card for the host](Capabilities::host_card), if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_mac: Option<String>,
    /// The network cards on further networks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nics: Vec<PlacedNic>,
    /// How many network cards can be attached later.
    #[serde(default, skip_serializing_if = "is_default")]
    pub nic_slots: u8,
    pub console: PathBuf,
    pub vmm_log: PathBuf,
    /// The disk is removed with the holder, so its writes need not survive a crash.
    pub ephemeral: bool,
    /// KVM must work in the guest.
    pub nested_virt: bool,
    /// A power cut loses what the guest did not flush, and nothing else.
    pub durable: bool,
    /// The disk's size as the guest sees it; 0 if the sender of the plan did not give it.
    pub disk_bytes: u64,
    /// The disk's backing files: each is an overlay on the next, the last on `image`. Empty if the disk is an
    /// overlay on `image` itself.
    pub layers: Vec<PathBuf>,
    /// Further names under which the other members can resolve it.
    pub aliases: Vec<Name>,
    /// A directory for files that the monitor writes on request. It is made when the monitor starts.
    pub scratch: PathBuf,
    /// The directory outside of which the backend changes no file's owner or mode.
    pub state_root: PathBuf,
    /// The snapshot from which the machine is restored instead of booting.
    pub restore: Option<Box<Restore>>,
    /// The file of its memory reservation, if any: the holder keeps a share of it while the machine runs.
    pub memory: Option<PathBuf>,
    /// Further drives, read-only for the guest.
    pub fixtures: Vec<Drive>,
    /// How the processors run if they are emulated.
    pub turns: Turns,
    /// The ports of the host's loopback that the guest reaches.
    pub host_ports: Vec<u16>,
    /// Whether the guest may send with a MAC or IPv4 address that is not its own.
    pub allow_foreign_senders: bool,
    /// The destinations outside the cluster that the guest reaches, unless a fault of the network sets others.
    pub egress: Egress,
    /// The kind of the network that carries its frames.
    #[serde(default)]
    pub network: NetworkKind,
    /// Whether the caller gave the kernel or its initrd, so that what the disk asks for does not count.
    #[serde(default, skip_serializing_if = "is_default")]
    pub keeps_kernel: bool,
    /// The end of the command line of any kernel that it boots.
    #[serde(default, skip_serializing_if = "is_default")]
    pub kernel_args: String,
    /// The further disks that are attached.
    #[serde(default, skip_serializing_if = "is_default")]
    pub disks: Vec<DiskPlan>,
    /// The number of slots for further disks, whether they are free or not.
    #[serde(default, skip_serializing_if = "is_default")]
    pub disk_slots: u8,
    #[serde(default, skip_serializing_if = "is_default")]
    pub hardware: Box<Hardware>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub tpm: Option<TpmPlan>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub mounts: Vec<LiveMount>,
    /// The program that serves the mounts, if there are any.
    #[serde(default, skip_serializing_if = "is_default")]
    pub virtiofsd: PathBuf,
}

/// The program that is a machine's TPM, and the directory for its state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TpmPlan {
    pub swtpm: PathBuf,
    pub state: PathBuf,
}

/// A drive that a guest can only read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Drive {
    /// A raw file.
    pub image: PathBuf,
    /// The serial number by which the guest finds the drive.
    pub serial: String,
}

#[cfg(any(test, feature = "unstable-fuzz"))]
impl BootPlan {
    /// A plan that restores from a snapshot, for fuzz inputs that are not plans themselves.
    #[cfg(feature = "unstable-fuzz")]
    pub(crate) fn fuzzed() -> Self {
        let (memory, device) = ("/m/memory".into(), "/m/device".into());
        let restore = Restore { memory, device, identity: Identity::sample(), mounts: Vec::new() };
        let plan = Self::sample(Backend::CloudHypervisor, Accel::Kvm);
        Self { restore: Some(Box::new(restore)), ..plan }
    }

    /// A plan for tests to start from. None of the files it names exist.
    pub(crate) fn sample(backend: Backend, accel: Accel) -> Self {
        Self {
            vm: Name::new("web").unwrap(),
            backend,
            program: "/monitor".into(),
            accel,
            arch: Arch::X86_64,
            cpus: 2,
            memory_mib: 1024,
            boot: Boot::Kernel {
                kernel: "/k".into(),
                initrd: Some("/i".into()),
                cmdline: "root=/dev/vda1 console=ttyS0".into(),
            },
            disk: "/a,b/disk.qcow2".into(),
            image: "/cache/debian.raw".into(),
            seed: "/seed.img".into(),
            mac: "52:54:00:00:00:01".into(),
            address: Ipv4Addr::new(10, 213, 77, 10),
            mtu: None,
            host_mac: None,
            nics: Vec::new(),
            nic_slots: 0,
            console: "/console.log".into(),
            vmm_log: "/vmm.log".into(),
            ephemeral: false,
            nested_virt: false,
            durable: false,
            disk_bytes: 20 << 30,
            layers: Vec::new(),
            aliases: Vec::new(),
            scratch: "/scratch".into(),
            state_root: "/".into(),
            restore: None,
            memory: None,
            fixtures: Vec::new(),
            turns: Turns::default(),
            host_ports: Vec::new(),
            allow_foreign_senders: false,
            egress: Egress::default(),
            network: NetworkKind::default(),
            keeps_kernel: false,
            kernel_args: String::new(),
            disks: Vec::new(),
            disk_slots: 0,
            hardware: Box::default(),
            tpm: None,
            mounts: Vec::new(),
            virtiofsd: PathBuf::new(),
        }
    }

    /// The same plan with a drive for a fixture.
    #[cfg(test)]
    pub(crate) fn with_fixture(self) -> Self {
        let drive = Drive { image: "/f,f/fixture-0.img".into(), serial: "fleetbox-0".into() };
        Self { fixtures: vec![drive], ..self }
    }
}
