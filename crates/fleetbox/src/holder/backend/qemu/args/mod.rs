//! Builds QEMU's command line from a boot plan. Nothing here does I/O.
//!
//! `arguments` is what QEMU is started with. `description` is almost the same text, and snapshots store its hash to
//! tell whether they fit a VM. **For any plan that a release supported, no byte of the description may change, nor the
//! order of its arguments.** When QEMU deprecates an option, only `arguments` switches to the new form.
//!
//! This file adds the devices that every VM has. `slots` then adds the extra disks, and `hardware` the optional
//! hardware. Sockets are not named by path: QEMU inherits them under the descriptor numbers that are defined here.

mod hardware;
pub(super) mod slots;

use std::os::fd::RawFd;
use std::path::Path;

use crate::holder::backend::NO_CONSOLE;
use crate::holder::backend::confine::QEMU_CONFINEMENT;
use crate::model::agent;
use crate::model::machine::{Accel, NetworkKind};
use crate::model::plan::{Boot, BootPlan, FirmwareFiles, QemuWorkaround, Turns};
use crate::model::spec::Arch;

/// The descriptor of the main NIC's port, which is a tap or a socket to fleetbox's userspace switch.
pub(super) const TAP_FD: RawFd = 10;
pub(super) const QMP_FD: RawFd = 11;
/// The descriptor of the NBD connection to a *durable* root disk, one that loses unflushed writes in a power cut.
pub(super) const DISK_FD: RawFd = 12;
/// The descriptor of the first extra NIC. The other extra NICs follow, and then the control NIC, a hidden one for
/// fleetbox's agent in the guest.
pub(super) const NICS_FD: RawFd = 13;
/// The descriptor of the listener for gdb.
pub(super) const GDB_FD: RawFd = 29;
/// The IDs of the root disk's device, and of the block node that it uses while no errors are injected.
pub(super) const DISK_DEVICE: &str = "vda";
pub(super) const DISK_NODE: &str = "disk0";
/// The ID of the guest's main memory.
pub(super) const MEMORY_ID: &str = "ram0";

/// The size of the emulator's cache for translated code. Without a limit, QEMU takes a gigabyte. A booted Debian needs
/// less than this.
const TRANSLATION_CACHE_MIB: u32 = 512;
/// The size for a guest that runs nested guests, whose code must be translated too.
const TRANSLATION_CACHE_NESTED_MIB: u32 = 1024;

/// Turns off the CPU flags that advertise `rep movsb` as the fastest way to copy and fill memory (CPUID leaf 7,
/// "Enhanced REP MOVSB/STOSB"). Guest kernels and libraries believe them, but QEMU emulates that instruction byte by
/// byte. Without the flags, guests copy eight bytes at a time, and a boot of Debian 12 takes an eighth less CPU time.
const NO_FAST_STRING_COPY: &str = ",erms=off,fsrm=off";

/// The host CPU without two features that cause trouble on an Intel Mac, as in Lima. QEMU can abort on 1 GiB pages
/// (lima-vm/lima#1485), and macOS only enables AVX-512 after a trap. Such a Mac cannot save VMs, so no snapshot's hash
/// depends on this text.
const INTEL_MAC_CPU: &str = "host,pdpe1gb=off,avx512vl=off";

/// Where the guest's memory is stored. With a file, QEMU starts paused and waits for an incoming migration.
#[derive(Debug, Clone, Copy)]
pub(super) enum MemoryBacking<'a> {
    /// Anonymous memory, for a VM that boots.
    Anonymous,
    /// A shared mapping of a new snapshot's memory file, for the QEMU that receives a VM in order to save it.
    Received(&'a Path),
    /// A private mapping of a snapshot's memory file, for a *fork*, a VM restored from that snapshot. The guest's
    /// writes never reach the file.
    Restored(&'a Path),
}

/// The arguments that QEMU is started with.
pub(super) fn arguments(plan: &BootPlan, memory: MemoryBacking<'_>) -> Vec<String> {
    build(plan, memory, false)
}

/// Describes the hardware that the guest can observe. Snapshots store the hash of this text, so it must never change.
pub(super) fn description(plan: &BootPlan) -> Vec<String> {
    build(plan, MemoryBacking::Anonymous, true)
}

fn build(plan: &BootPlan, memory: MemoryBacking<'_>, is_description: bool) -> Vec<String> {
    let mut args = Args(Vec::new());
    // QEMU 11.0 deprecates `debug-threads`, so it only remains in the description.
    let thread_names = if is_description { ",debug-threads=on" } else { "" };
    args.add("-name", format!("guest={}{thread_names}", plan.vm));
    args.flag("-nodefaults");
    args.flag("-no-user-config");
    args.0.extend(QEMU_CONFINEMENT.map(str::to_owned));
    args.add("-display", "none");

    add_machine(&mut args, plan);
    args.add("-accel", accel_option(plan));
    args.add("-cpu", cpu_option(plan));
    args.add("-smp", hardware::smp_option(plan));
    add_memory(&mut args, plan, memory);
    add_boot(&mut args, &plan.boot);

    // QEMU assigns PCI addresses in the order of the arguments. The devices that every VM has come first, so that
    // fixtures and extra NICs do not move them.
    add_root_and_seed_disks(&mut args, plan);
    add_nic(&mut args, plan.network, &nic_id(0), TAP_FD, &plan.mac);
    if plan.control_nic {
        add_control_nic(&mut args, plan);
    }
    args.add("-object", "rng-random,id=rng0,filename=/dev/urandom");
    args.add("-device", "virtio-rng-pci,rng=rng0");
    args.add("-device", "virtio-balloon-pci");
    if plan.arch == Arch::X86_64 {
        // A guest with a driver for this device reseeds its random number generator when it is restored as a fork.
        args.add("-device", "vmgenid,guid=auto");
    }

    add_fixtures(&mut args, plan);
    for (index, nic) in plan.nics.iter().enumerate() {
        add_nic(&mut args, plan.network, &nic_id(index + 1), extra_nic_fd(index), &nic.mac);
    }
    for slot in 0..plan.nic_slots {
        // The root bus does not support hot-plugging, so each NIC that may be attached later needs an empty port.
        args.add("-device", format!("pcie-root-port,id={},chassis={}", slot_id(slot), slot + 1));
    }

    // The console file is QEMU's standard output. A `file` chardev would only accept input in newer versions.
    let has_console = plan.console != Path::new(NO_CONSOLE);
    let console = if has_console { "stdio,id=console0,signal=off" } else { "null,id=console0" };
    args.add("-chardev", console);
    args.add("-serial", "chardev:console0");

    args.add("-chardev", format!("socket,id=qmp0,fd={QMP_FD}"));
    // QEMU 11.1 deprecates `-mon`, so it only remains in the description. Every version accepts `-qmp`.
    if is_description {
        args.add("-mon", "chardev=qmp0,mode=control");
    } else {
        args.add("-qmp", "chardev:qmp0");
    }

    slots::add_all(&mut args, plan, is_description);
    hardware::add_rest(&mut args, plan);
    args.0
}

/// The ID of a NIC's *netdev*, the QEMU object that carries its frames. The main NIC is number 0.
pub(super) fn nic_id(number: usize) -> String {
    format!("net{number}")
}

/// The ID of a port into which a NIC can be hot-plugged.
pub(super) fn slot_id(slot: u8) -> String {
    format!("slot{slot}")
}

/// The descriptor of the NIC at this index among the NICs after the main one.
fn extra_nic_fd(index: usize) -> RawFd {
    (NICS_FD..).nth(index).expect("the range has no end")
}

fn add_nic(args: &mut Args, network: NetworkKind, id: &str, fd: RawFd, mac: &str) {
    add_netdev(args, network, id, fd);
    // The empty `romfile` omits the option ROM, since nothing boots from the network.
    args.add("-device", format!("virtio-net-pci,netdev={id},mac={mac},romfile="));
}

/// Adds the guest agent's NIC, whose descriptor follows the descriptors of the extra NICs.
fn add_control_nic(args: &mut Args, plan: &BootPlan) {
    add_netdev(args, plan.network, "control0", extra_nic_fd(plan.nics.len()));
    // The fixed PCI address is above the ones that QEMU assigns, so no other device moves, and the guest's kernel
    // numbers this NIC last. Live mounts use the address 1c, and disk slots use 1d and 1e.
    let mac = agent::MAC;
    args.add("-device", format!("virtio-net-pci,netdev=control0,mac={mac},romfile=,addr=1b"));
}

fn add_netdev(args: &mut Args, network: NetworkKind, id: &str, fd: RawFd) {
    let netdev = match network {
        NetworkKind::Kernel => format!("tap,id={id},fd={fd},vhost=off"),
        NetworkKind::Switch => format!("dgram,id={id},local.type=fd,local.str={fd}"),
    };
    args.add("-netdev", netdev);
}

fn add_machine(args: &mut Args, plan: &BootPlan) {
    // An emulated guest that boots through its own boot loader does not get the kernel argument `tsc=reliable`. It
    // keeps time with a counter that wraps, and loses time if it stalls for that long. So it gets the HPET, whose
    // counter wraps after 43 s. The only other one wraps after 4.7 s.
    let uses_boot_loader = matches!(plan.boot, Boot::Firmware(_) | Boot::Bios);
    let needs_hpet = plan.accel == Accel::Tcg && uses_boot_loader;
    let machine_type = match plan.arch {
        Arch::X86_64 if needs_hpet => "q35",
        Arch::X86_64 => "q35,hpet=off",
        Arch::Aarch64 => "virt",
    };
    // With NUMA, each node names its own memory backend instead.
    match plan.hardware.numa_nodes {
        Some(_) => args.add("-machine", machine_type),
        None => args.add("-machine", format!("{machine_type},memory-backend={MEMORY_ID}")),
    }
}

/// The value of `-accel`: KVM on Linux, HVF on macOS, or QEMU's emulator, TCG.
fn accel_option(plan: &BootPlan) -> String {
    match plan.accel {
        Accel::Kvm => "kvm".to_owned(),
        // In some QEMU versions, pausing a VM can hang with the interrupt controller that macOS provides.
        Accel::Hvf if plan.workaround == Some(QemuWorkaround::EmulatedInterruptController) => {
            "hvf,kernel-irqchip=off".to_owned()
        }
        Accel::Hvf => "hvf".to_owned(),
        Accel::Tcg => {
            let cache_mib =
                if plan.nested_virt { TRANSLATION_CACHE_NESTED_MIB } else { TRANSLATION_CACHE_MIB };
            // The virtual CPUs share one thread if the host has too few cores, or if QEMU is too old to run them in
            // parallel safely.
            let threads = match plan.turns {
                Turns::SideBySide => "multi",
                Turns::InTurn => "single",
            };
            format!("tcg,thread={threads},tb-size={cache_mib}")
        }
    }
}

/// The value of `-cpu`. A model that the user has chosen is passed unchanged.
fn cpu_option(plan: &BootPlan) -> String {
    if let Some(model) = plan.hardware.cpu_model.as_deref() {
        return model.to_owned();
    }
    match plan.accel {
        Accel::Hvf if plan.arch == Arch::X86_64 => INTEL_MAC_CPU.to_owned(),
        Accel::Kvm | Accel::Hvf => "host".to_owned(),
        Accel::Tcg => emulated_cpu(plan),
    }
}

fn emulated_cpu(plan: &BootPlan) -> String {
    match plan.arch {
        // Some QEMU versions abort when a recent Linux runs on a CPU with the feature E0PD, and the model `max` has no
        // property that turns it off. This is an Armv8.2 CPU, and E0PD came with Armv8.5.
        Arch::Aarch64 if plan.workaround == Some(QemuWorkaround::CpuWithoutE0pd) => {
            "neoverse-n1".to_owned()
        }
        // The standard algorithm for pointer authentication is very slow to emulate (QEMU's
        // docs/system/arm/cpu-features.rst).
        Arch::Aarch64 => "max,pauth-impdef=on".to_owned(),
        Arch::X86_64 if plan.nested_virt => format!("max,svm=on,npt=on{NO_FAST_STRING_COPY}"),
        // `max` includes SVM, AMD's virtualization extension, although this guest did not ask for nested
        // virtualization. Turning it off makes mounts and udev fail in a Debian 12 guest: on QEMU 7.2, two of two boots
        // failed without it, and none of four with it.
        Arch::X86_64 => format!("max{NO_FAST_STRING_COPY}"),
    }
}

/// The actual size of the guest's memory. An emulated VM gets slightly more than it asked for, to avoid a QEMU bug.
///
/// QEMU before 9.0 loses some of an emulated guest's writes during a migration if the memory size is a multiple of 64
/// pages. It then collects the dirty bits for 64 pages at once, and forgets to make the emulated CPUs' TLBs notice the
/// next write (`cpu_physical_memory_sync_dirty_bitmap`; fixed by "physmem: Fix migration dirty bitmap coherency with
/// TCG memory access"). With any other size it collects them page by page, which works.
pub(super) fn memory_kib(plan: &BootPlan) -> u64 {
    const TWO_GUEST_PAGES_KIB: u64 = 8;

    let requested_kib = u64::from(plan.memory_mib) << 10;
    if plan.accel != Accel::Tcg || hardware::has_special_memory(plan) {
        return requested_kib;
    }
    // QEMU refuses a memory file that does not end at a host page, and those are 16 KiB on Apple silicon.
    let host_page_kib = rustix::param::page_size() as u64 >> 10;
    requested_kib + host_page_kib.max(TWO_GUEST_PAGES_KIB)
}

fn add_memory(args: &mut Args, plan: &BootPlan, memory: MemoryBacking<'_>) {
    if hardware::has_special_memory(plan) {
        return hardware::add_memory(args, plan);
    }
    let file_backend = |file: &Path, share: &str| {
        let file = escape_commas(&path_text(file));
        format!("memory-backend-file,mem-path={file},share={share}")
    };
    let backend = match memory {
        MemoryBacking::Anonymous => "memory-backend-ram".to_owned(),
        MemoryBacking::Received(file) => file_backend(file, "on"),
        MemoryBacking::Restored(file) => file_backend(file, "off"),
    };

    let size_kib = memory_kib(plan);
    args.add("-m", format!("{size_kib}K"));
    // A migration matches memory by its ID, so all three backings use the same one.
    args.add("-object", format!("{backend},id={MEMORY_ID},size={size_kib}K"));

    if !matches!(memory, MemoryBacking::Anonymous) {
        // Stay paused, and wait for the QMP command `migrate-incoming`.
        args.flag("-S");
        args.add("-incoming", "defer");
    }
}

fn add_boot(args: &mut Args, boot: &Boot) {
    match boot {
        Boot::Kernel { kernel, initrd, cmdline } => {
            args.add("-kernel", path_text(kernel));
            if let Some(initrd) = initrd {
                args.add("-initrd", path_text(initrd));
            }
            args.add("-append", cmdline.clone());
        }
        Boot::Firmware(FirmwareFiles { code, variables, format }) => {
            let flash = |unit: u8, file: &Path, options: &str| {
                let file = escape_commas(&path_text(file));
                format!("if=pflash,unit={unit},format={format},file={file}{options}")
            };
            args.add("-drive", flash(0, code, ",readonly=on"));
            if let Some(variables) = variables {
                args.add("-drive", flash(1, variables, ""));
            }
        }
        Boot::Bios | Boot::Nothing => {}
    }
}

/// Adds the root disk and the cloud-init seed. Each is a stack of *block nodes*, with a guest device on top.
fn add_root_and_seed_disks(args: &mut Args, plan: &BootPlan) {
    if plan.durable {
        // fleetbox handles the qcow2 files itself, and serves their content as a raw disk.
        let server = format!("driver=nbd,server.type=fd,server.str={DISK_FD}");
        args.add("-blockdev", format!("{server},node-name=file0,discard=unmap"));
        args.add("-blockdev", format!("driver=raw,node-name={DISK_NODE},file=file0,discard=unmap"));
    } else {
        // `no-flush` also ignores the flushes that keep qcow2's own tables consistent. It is therefore only used for
        // ephemeral disks, which are deleted with their VM, so that nobody reads them after a crash.
        let cache = if plan.ephemeral { ",cache.no-flush=on" } else { "" };
        let file = format!("driver=file,filename={}{cache}", escape_commas(&path_text(&plan.disk)));
        args.add("-blockdev", format!("{file},node-name=file0,discard=unmap"));
        let backing = add_layers(args, plan);
        let disk =
            format!("driver=qcow2,node-name={DISK_NODE},file=file0,discard=unmap{cache}{backing}");
        args.add("-blockdev", disk);
    }
    // `bootindex` keeps a firmware from booting any other device. Index 0 belongs to a kernel that QEMU loads itself.
    let device = format!("virtio-blk-pci,id={DISK_DEVICE},drive={DISK_NODE},bootindex=1");
    args.add("-device", device);
    add_read_only_file(args, "seed0", &plan.seed);
    args.add("-device", "virtio-blk-pci,drive=seed0");
}

fn add_fixtures(args: &mut Args, plan: &BootPlan) {
    for (number, drive) in plan.fixtures.iter().enumerate() {
        let node = format!("fixture{number}");
        add_read_only_file(args, &node, &drive.image);
        let device = format!("virtio-blk-pci,drive={node},serial={}", escape_commas(&drive.serial));
        args.add("-device", device);
    }
}

/// Adds a read-only block node for a file.
fn add_read_only_file(args: &mut Args, node: &str, file: &Path) {
    let file = escape_commas(&path_text(file));
    args.add("-blockdev", format!("driver=file,node-name={node},filename={file},read-only=on"));
}

/// Adds a block node for the image and for each layer above it. Returns the `backing` option that puts the root disk on
/// top of them.
///
/// QEMU could follow the backing file names in the qcow2 headers, but those are relative to the directory in which each
/// file was created. They are also untrusted, because a VMM that wrote a disk may have changed its header.
fn add_layers(args: &mut Args, plan: &BootPlan) -> String {
    if plan.image.as_os_str().is_empty() {
        return String::new();
    }
    add_layer(args, "image0", "raw", &plan.image, "");

    // The plan lists the top layer first, and each node must come after the one below it.
    let mut below = "image0".to_owned();
    for (number, file) in plan.layers.iter().enumerate().rev() {
        let node = format!("layer{number}");
        add_layer(args, &node, "qcow2", file, &format!(",backing={below}"));
        below = node;
    }
    format!(",backing={below}")
}

fn add_layer(args: &mut Args, node: &str, driver: &str, file: &Path, backing: &str) {
    add_read_only_file(args, &format!("{node}-file"), file);
    let layer = format!("driver={driver},node-name={node},file={node}-file,read-only=on{backing}");
    args.add("-blockdev", layer);
}

fn path_text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

/// Escapes a value for a comma-separated option list, by doubling its commas (qemu(1), "Options").
fn escape_commas(value: &str) -> String {
    value.replace(',', ",,")
}

struct Args(Vec<String>);

impl Args {
    fn flag(&mut self, flag: &str) {
        self.0.push(flag.to_owned());
    }

    fn add(&mut self, flag: &str, value: impl Into<String>) {
        self.flag(flag);
        self.0.push(value.into());
    }
}

#[cfg(test)]
mod tests;
