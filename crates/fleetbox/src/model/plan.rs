//! Defines the boot plan, which contains everything that a backend needs to start one VM.
//!
//! The engine, which manages a host's VMs, builds the plan from a VM's stored record (`engine/launch/plan.rs`). It
//! sends the plan to the holder, the process that runs a cluster's VMs. All choices are already made and all paths are
//! resolved, so a backend never looks anything up in the state directory.

use std::net::Ipv4Addr;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::disk::DiskPlan;
use super::egress::Egress;
use super::hardware::Hardware;
use super::machine::{Accel, Backend, NetworkKind};
use super::mount::LiveMount;
use super::nic::PlacedNic;
use super::saved::Restore;
use super::spec::{Arch, Name, is_default};

/// How the virtual CPUs of an emulated VM are mapped to host threads.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Turns {
    /// Each virtual CPU runs in its own thread.
    #[default]
    SideBySide,
    /// All virtual CPUs take turns in a single thread. This is chosen if the host has too few cores for them, since a
    /// CPU spins while it waits for a descheduled one, and for QEMU before 8.1, whose threads can crash Linux.
    InTurn,
}

/// A change to the VM's hardware that avoids a bug in some versions of QEMU.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum QemuWorkaround {
    /// On a Mac, QEMU emulates the interrupt controller, because pausing a VM can hang with the one that macOS
    /// provides.
    EmulatedInterruptController,
    /// QEMU emulates an older Arm CPU, because it aborts when a recent Linux guest runs on a CPU with the E0PD feature.
    CpuWithoutE0pd,
}

impl QemuWorkaround {
    pub(crate) const ALL: [Self; 2] = [Self::EmulatedInterruptController, Self::CpuWithoutE0pd];
}

/// The first program that a VM runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Boot {
    /// A kernel that the VMM loads.
    Kernel { kernel: PathBuf, initrd: Option<PathBuf>, cmdline: String },
    /// A UEFI firmware that finds the boot loader on the disk.
    Firmware(FirmwareFiles),
    /// The VMM's own BIOS, which starts the boot loader on the disk.
    Bios,
    /// The VM has no program to run.
    Nothing,
}

/// The files of a UEFI firmware.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FirmwareFiles {
    /// The firmware's code. The path is empty if the firmware is built into the VMM.
    pub code: PathBuf,
    /// The variable store: either the VM's own file, which the firmware writes to, or the template for that file.
    /// `None` if the VMM keeps no variables.
    pub variables: Option<PathBuf>,
    /// The format of both files.
    pub format: String,
}

/// Everything that a backend needs to boot or restore one VM.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub(crate) struct BootPlan {
    pub vm: Name,
    pub backend: Backend,
    /// The VMM's executable.
    pub program: PathBuf,
    pub accel: Accel,
    pub arch: Arch,
    pub cpus: u32,
    pub memory_mib: u32,
    pub boot: Boot,
    /// The root disk: a qcow2 overlay on `layers` and `image`.
    pub disk: PathBuf,
    pub image: PathBuf,
    /// The cloud-init seed drive.
    pub seed: PathBuf,
    pub mac: String,
    pub address: Ipv4Addr,
    /// The MTU of the main NIC, if it is not the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mtu: Option<u32>,
    /// The MAC address of the NIC through which the host reaches the guest directly, if there is one
    /// (`Capabilities::host_nic`).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_mac: Option<String>,
    /// The NICs on extra networks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nics: Vec<PlacedNic>,
    /// Whether the VM has the guest agent's NIC, which comes after all others.
    #[serde(default, skip_serializing_if = "is_default")]
    pub control_nic: bool,
    /// How many NICs can be attached later.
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
    /// The root disk's size as the guest sees it, or 0 if the sender of the plan did not specify it.
    pub disk_bytes: u64,
    /// The disk's backing files: each is an overlay on the next, the last on `image`. Empty if the disk is an
    /// overlay on `image` itself.
    pub layers: Vec<PathBuf>,
    /// Additional names by which the other members can resolve this VM.
    pub aliases: Vec<Name>,
    /// A directory for files that the VMM writes on request. It is created when the VMM starts.
    pub scratch: PathBuf,
    /// The state directory. The backend never changes the owner or mode of a file outside it.
    #[serde(rename = "state_root")]
    pub state_dir: PathBuf,
    /// The snapshot from which the VM is restored instead of booting.
    pub restore: Option<Box<Restore>>,
    /// The file of the VM's memory reservation, if it has one. The holder shares the reservation while the VM runs.
    pub memory: Option<PathBuf>,
    /// The read-only drives that contain the *fixtures*, which are copies of host directories.
    pub fixtures: Vec<Drive>,
    /// Only applies if the CPUs are emulated.
    pub turns: Turns,
    /// The host loopback ports that are exposed to the guest.
    pub host_ports: Vec<u16>,
    /// Set if the caller is on another host. Each pair maps one of the caller's ports to the port on this host that
    /// forwards to it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lent_ports: Option<Vec<(u16, u16)>>,
    /// Whether the guest may send with a MAC or IPv4 address that is not its own.
    pub allow_foreign_senders: bool,
    /// The policy for outbound traffic. An egress fault can override it.
    pub egress: Egress,
    /// The kind of the network that carries its frames.
    #[serde(default)]
    pub network: NetworkKind,
    /// Whether the VM keeps booting the same kernel, regardless of which kernel is installed on its disk.
    #[serde(default, skip_serializing_if = "is_default")]
    pub keeps_kernel: bool,
    /// The text that is appended to the command line of every kernel that the VM boots.
    #[serde(default, skip_serializing_if = "is_default")]
    pub kernel_args: String,
    /// The extra disks that are attached.
    #[serde(default, skip_serializing_if = "is_default")]
    pub disks: Vec<DiskPlan>,
    /// The number of slots for extra disks, whether they are free or not.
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
    #[serde(default, skip_serializing_if = "is_default")]
    pub workaround: Option<QemuWorkaround>,
}

/// The program that emulates a VM's TPM, and the directory for the TPM's state.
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
        let restore = Restore {
            stays_in_past: false,
            memory: "/m/memory".into(),
            device: "/m/device".into(),
            identity: super::saved::Identity::sample(),
            mounts: Vec::new(),
        };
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
            control_nic: false,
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
            state_dir: "/".into(),
            restore: None,
            memory: None,
            fixtures: Vec::new(),
            turns: Turns::default(),
            host_ports: Vec::new(),
            lent_ports: None,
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
            workaround: None,
        }
    }

    /// The same plan with a drive for a fixture.
    #[cfg(test)]
    pub(crate) fn with_fixture(self) -> Self {
        let drive = Drive { image: "/f,f/fixture-0.img".into(), serial: "fleetbox-0".into() };
        Self { fixtures: vec![drive], ..self }
    }
}
