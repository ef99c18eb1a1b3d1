//! Owns QEMU's command line: a plan in, arguments out. It must not do any I/O.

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

/// The descriptors of QEMU's tap and of its QMP connection.
pub(super) const TAP_FD: RawFd = 10;
pub(super) const QMP_FD: RawFd = 11;

/// The descriptor of the connection to the server of a durable VM's disk.
pub(super) const DISK_FD: RawFd = 12;
/// The descriptor of the first extra NIC; the others follow.
pub(super) const NICS_FD: RawFd = 13;
/// The descriptor of the listener for gdb.
pub(super) const GDB_FD: RawFd = 29;
/// The ids of the disk's device, and of the block node that it uses while it has no fault.
pub(super) const DISK_DEVICE: &str = "vda";
pub(super) const DISK_NODE: &str = "disk0";
/// The id of the guest's memory.
pub(super) const MEMORY_ID: &str = "ram0";

/// The size of the cache for translated code, in MiB. Without a limit QEMU takes a gigabyte; a booted Debian needs
/// less than this.
const TRANSLATION_CACHE_MIB: u32 = 512;
/// The same for a guest that has guests of its own, whose code is translated, too.
const TRANSLATION_CACHE_NESTED_MIB: u32 = 1024;

/// Turns off the flags with which a processor says that it copies and fills memory fastest as bytes (`rep movsb`;
/// CPUID's leaf 7, "Enhanced REP MOVSB/STOSB"). Guests' kernels and libraries rely on them, but QEMU emulates byte by
/// byte. Without the flags they use eight bytes at a time: a boot of Debian 12 takes an eighth less processor time.
const NO_FAST_STRING_COPY: &str = ",erms=off,fsrm=off";

/// Lima turns the same two features off: on an Intel Mac, QEMU can abort on 1 GiB pages (lima-vm/lima#1485), and macOS only
/// enables AVX-512 after a trap. Such a Mac cannot save VMs, so no snapshot's hash depends on this.
const INTEL_MAC_CPU: &str = "host,pdpe1gb=off,avx512vl=off";

/// The backing of the guest's memory.
#[derive(Debug, Clone, Copy)]
pub(super) enum MemoryBacking<'a> {
    /// Anonymous memory of the VMM.
    Anonymous,
    /// A file that always has the content of the guest's memory. A guest is received over QMP and stays paused.
    Received(&'a Path),
    /// The content of a file, mapped privately, so that what the guest writes is its own. A guest is received over QMP.
    Restored(&'a Path),
}

pub(super) fn arguments(plan: &BootPlan, memory: MemoryBacking<'_>) -> Vec<String> {
    build(plan, memory, false)
}

/// The arguments as far as the guest can tell them. Snapshots store their hash, so this text must never change.
pub(super) fn description(plan: &BootPlan) -> Vec<String> {
    build(plan, MemoryBacking::Anonymous, true)
}

fn build(plan: &BootPlan, memory: MemoryBacking<'_>, is_description: bool) -> Vec<String> {
    let mut args = Args(Vec::new());
    // QEMU 11.0 deprecates this option, so only the description still has it.
    let thread_names = if is_description { ",debug-threads=on" } else { "" };
    args.add("-name", format!("guest={}{thread_names}", plan.vm));
    args.flag("-nodefaults");
    args.flag("-no-user-config");
    args.0.extend(QEMU_CONFINEMENT.map(str::to_owned));
    args.add("-display", "none");
    add_machine(&mut args, plan);
    args.add("-smp", hardware::smp_option(plan));
    add_memory(&mut args, plan, memory);
    add_boot(&mut args, &plan.boot);
    add_root_and_seed_disks(&mut args, plan);
    add_nic(&mut args, plan.network, (0, TAP_FD), &plan.mac);
    if plan.control_nic {
        add_control_nic(&mut args, plan);
    }
    args.add("-object", "rng-random,id=rng0,filename=/dev/urandom");
    args.add("-device", "virtio-rng-pci,rng=rng0");
    args.add("-device", "virtio-balloon-pci");
    if plan.arch == Arch::X86_64 {
        // A guest with the driver of this device renews its randomness when it is restored as another VM.
        args.add("-device", "vmgenid,guid=auto");
    }
    // Fixtures come last, so that they do not move the other devices.
    add_fixtures(&mut args, plan);
    for (place, further) in (0..).zip(&plan.nics) {
        add_nic(&mut args, plan.network, (place + 1, NICS_FD + place), &further.mac);
    }
    for slot in 0..plan.nic_slots {
        // Nothing can be attached to the root bus of these VMs while they run.
        args.add("-device", format!("pcie-root-port,id={},chassis={}", slot_id(slot), slot + 1));
    }
    // The console's file is QEMU's standard output. Only newer versions have input for a chardev `file`.
    let is_heard = plan.console != Path::new(NO_CONSOLE);
    args.add(
        "-chardev",
        if is_heard { "stdio,id=console0,signal=off" } else { "null,id=console0" },
    );
    args.add("-serial", "chardev:console0");
    args.add("-chardev", format!("socket,id=qmp0,fd={QMP_FD}"));
    if is_description {
        args.add("-mon", "chardev=qmp0,mode=control");
    } else {
        // QEMU 11.1 deprecates `-mon`; every version takes this form.
        args.add("-qmp", "chardev:qmp0");
    }
    slots::add_all(&mut args, plan, is_description);
    hardware::add_rest(&mut args, plan);
    args.0
}

/// The id of the network behind the NIC with that number.
pub(super) fn nic_id(number: usize) -> String {
    format!("net{number}")
}

/// The id of a slot for a NIC that is attached later.
pub(super) fn slot_id(slot: u8) -> String {
    format!("slot{slot}")
}

/// A NIC with its number, behind that descriptor.
fn add_nic(args: &mut Args, network: NetworkKind, (number, fd): (i32, RawFd), mac: &str) {
    add_netdev(args, network, &format!("net{number}"), fd);
    // No option ROM: nothing boots from the network.
    args.add("-device", format!("virtio-net-pci,netdev=net{number},mac={mac},romfile="));
}

/// The guest agent's NIC, whose descriptor follows those of the other NICs. Its fixed PCI address is above the ones that
/// QEMU assigns, so no other device moves, and the guest's kernel numbers this NIC last.
fn add_control_nic(args: &mut Args, plan: &BootPlan) {
    let fd = (NICS_FD..).nth(plan.nics.len()).expect("the range has no end");
    add_netdev(args, plan.network, "control0", fd);
    let mac = agent::MAC;
    // Live mounts have the address 1c, and disk slots 1d and 1e.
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
    let machine = match plan.arch {
        // An emulated guest that its own loader boots does not get `tsc=reliable`. The HPET's counter wraps after 43 s, the
        // only other one after 4.7 s.
        Arch::X86_64
            if plan.accel == Accel::Tcg && matches!(plan.boot, Boot::Firmware(_) | Boot::Bios) =>
        {
            "q35"
        }
        Arch::X86_64 => "q35,hpet=off",
        Arch::Aarch64 => "virt",
    };
    match plan.hardware.numa_nodes {
        Some(_) => args.add("-machine", machine),
        None => args.add("-machine", format!("{machine},memory-backend={MEMORY_ID}")),
    }
    let model = plan.hardware.cpu_model.as_deref();
    match plan.accel {
        Accel::Kvm => {
            args.add("-accel", "kvm");
            args.add("-cpu", model.unwrap_or("host"));
        }
        Accel::Hvf => {
            let emulates_irqchip =
                plan.workaround == Some(QemuWorkaround::EmulatedInterruptController);
            args.add("-accel", if emulates_irqchip { "hvf,kernel-irqchip=off" } else { "hvf" });
            let host = if plan.arch == Arch::X86_64 { INTEL_MAC_CPU } else { "host" };
            args.add("-cpu", model.unwrap_or(host));
        }
        Accel::Tcg => {
            let cache_mib =
                if plan.nested_virt { TRANSLATION_CACHE_NESTED_MIB } else { TRANSLATION_CACHE_MIB };
            let threads = match plan.turns {
                Turns::SideBySide => "multi",
                Turns::InTurn => "single",
            };
            args.add("-accel", format!("tcg,thread={threads},tb-size={cache_mib}"));
            let cpu = match plan.arch {
                // This is an Armv8.2 CPU, and E0PD came with Armv8.5. `max` has no property to turn it off.
                Arch::Aarch64 if plan.workaround == Some(QemuWorkaround::CpuWithoutE0pd) => {
                    "neoverse-n1"
                }
                // The architected pointer authentication is very slow to emulate (QEMU's
                // docs/system/arm/cpu-features.rst).
                Arch::Aarch64 => "max,pauth-impdef=on",
                Arch::X86_64 if plan.nested_virt => "max,svm=on,npt=on",
                // `max` has svm, too. Without svm, mounts and udev fail in a Debian 12 guest (QEMU 7.2: in two boots of
                // two without it, in none of four with it).
                Arch::X86_64 => "max",
            };
            let slow = if plan.arch == Arch::X86_64 { NO_FAST_STRING_COPY } else { "" };
            args.add("-cpu", model.unwrap_or(&format!("{cpu}{slow}")));
        }
    }
}

/// How much memory a VM has. An emulated VM has two pages more than asked for: QEMU before 9.0 loses what a
/// guest writes while its memory is copied, if the memory is a multiple of 64 pages. When QEMU collects the dirty marks
/// page by page, it makes the emulated processors' TLBs notice writes again; when it collects them for 64 pages at
/// once, it forgets to (`cpu_physical_memory_sync_dirty_bitmap`; fixed by "physmem: Fix migration dirty bitmap
/// coherency with TCG memory access"). QEMU refuses a memory file that does not end at a page of the host, which has 16 KiB on
/// Apple silicon.
pub(super) fn memory_kib(plan: &BootPlan) -> u64 {
    let asked = u64::from(plan.memory_mib) << 10;
    match plan.accel {
        Accel::Tcg if !hardware::has_special_memory(plan) => {
            asked + (rustix::param::page_size() as u64 >> 10).max(8)
        }
        _ => asked,
    }
}

/// The memory's id is the same for all three backings, because QEMU finds saved memory by the id.
fn add_memory(args: &mut Args, plan: &BootPlan, memory: MemoryBacking<'_>) {
    if hardware::has_special_memory(plan) {
        return hardware::add_memory(args, plan);
    }
    let file = |file: &Path, share: &str| {
        let file = escape_commas(&path_text(file));
        format!("memory-backend-file,mem-path={file},share={share}")
    };
    let (kind, incoming) = match memory {
        MemoryBacking::Anonymous => ("memory-backend-ram".to_owned(), false),
        MemoryBacking::Received(memory) => (file(memory, "on"), true),
        MemoryBacking::Restored(memory) => (file(memory, "off"), true),
    };
    let size_kib = memory_kib(plan);
    args.add("-m", format!("{size_kib}K"));
    args.add("-object", format!("{kind},id={MEMORY_ID},size={size_kib}K"));
    if incoming {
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
            let flash = |unit: u8, file: &Path, more: &str| {
                format!(
                    "if=pflash,unit={unit},format={format},file={}{more}",
                    escape_commas(&path_text(file))
                )
            };
            args.add("-drive", flash(0, code, ",readonly=on"));
            if let Some(variables) = variables {
                args.add("-drive", flash(1, variables, ""));
            }
        }
        Boot::Bios | Boot::Nothing => {}
    }
}

fn add_root_and_seed_disks(args: &mut Args, plan: &BootPlan) {
    if plan.durable {
        let server = format!("driver=nbd,server.type=fd,server.str={DISK_FD}");
        args.add("-blockdev", format!("{server},node-name=file0,discard=unmap"));
        args.add("-blockdev", format!("driver=raw,node-name={DISK_NODE},file=file0,discard=unmap"));
    } else {
        // This ignores flushes, including those that keep qcow2's own tables consistent, so it is only for disks that
        // nobody reads after a crash.
        let cache = if plan.ephemeral { ",cache.no-flush=on" } else { "" };
        let file = format!("driver=file,filename={}{cache}", escape_commas(&path_text(&plan.disk)));
        args.add("-blockdev", format!("{file},node-name=file0,discard=unmap"));
        let backing = add_layers(args, plan);
        let disk =
            format!("driver=qcow2,node-name={DISK_NODE},file=file0,discard=unmap{cache}{backing}");
        args.add("-blockdev", disk);
    }
    // A firmware boots from no other device. Index 0 is the kernel that QEMU itself loads.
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

/// Adds a block node for a file that nobody writes to.
fn add_read_only_file(args: &mut Args, node: &str, file: &Path) {
    let file = escape_commas(&path_text(file));
    args.add("-blockdev", format!("driver=file,node-name={node},filename={file},read-only=on"));
}

/// Names the layers below the disk one by one, because the names in the files are relative to the directory they were
/// made in. Returns the option that puts the disk on it.
fn add_layers(args: &mut Args, plan: &BootPlan) -> String {
    // The name in the disk's own header is not trusted: a VMM that wrote the disk may have changed it.
    if plan.image.as_os_str().is_empty() {
        return String::new();
    }
    let layer = |args: &mut Args, node: &str, kind: &str, file: &Path, backing: &str| {
        add_read_only_file(args, &format!("{node}-file"), file);
        let layer =
            format!("driver={kind},node-name={node},file={node}-file,read-only=on{backing}");
        args.add("-blockdev", layer);
    };
    layer(args, "image0", "raw", &plan.image, "");
    let mut below = "image0".to_owned();
    for (number, file) in plan.layers.iter().enumerate().rev() {
        let node = format!("layer{number}");
        layer(args, &node, "qcow2", file, &format!(",backing={below}"));
        below = node;
    }
    format!(",backing={below}")
}

fn path_text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

/// Inside an option list a comma is doubled (qemu(1), "Options").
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
mod tests {
    use super::*;
    use crate::model::machine::Backend;

    fn plan() -> BootPlan {
        BootPlan::sample(Backend::Qemu, Accel::Tcg)
    }

    fn line(plan: &BootPlan) -> String {
        arguments(plan, MemoryBacking::Anonymous).join(" ")
    }

    #[test]
    fn emulation_bounds_its_cache_and_kvm_takes_the_hosts_processor() {
        assert!(
            line(&plan())
                .contains("-accel tcg,thread=multi,tb-size=512 -cpu max,erms=off,fsrm=off -smp 2")
        );
        let in_turn = BootPlan { turns: Turns::InTurn, ..plan() };
        assert!(line(&in_turn).contains("-accel tcg,thread=single,tb-size=512 -cpu max,"));
        let kvm = BootPlan { accel: Accel::Kvm, ..plan() };
        assert!(line(&kvm).contains("-accel kvm -cpu host"));
    }

    #[test]
    fn guests_with_guests_get_the_extension_and_a_larger_cache() {
        let nested = BootPlan { nested_virt: true, ..plan() };
        assert!(line(&nested).contains("tb-size=1024 -cpu max,svm=on,npt=on,erms=off,fsrm=off"));
        let kvm = BootPlan { accel: Accel::Kvm, ..nested };
        assert!(line(&kvm).contains("-accel kvm -cpu host -smp"));
    }

    #[test]
    fn arm_guests_get_the_virt_machine() {
        let arm = BootPlan { arch: Arch::Aarch64, ..plan() };
        assert!(line(&arm).contains(
            "-machine virt,memory-backend=ram0 -accel tcg,thread=multi,tb-size=512 -cpu max,pauth-impdef=on"
        ));
    }

    #[test]
    fn a_workaround_changes_both_the_arguments_and_the_description() {
        for (accel, workaround, words) in [
            (
                Accel::Hvf,
                QemuWorkaround::EmulatedInterruptController,
                "hvf,kernel-irqchip=off -cpu host",
            ),
            (Accel::Tcg, QemuWorkaround::CpuWithoutE0pd, "-cpu neoverse-n1 "),
        ] {
            let usual = BootPlan { accel, arch: Arch::Aarch64, ..plan() };
            let changed = BootPlan { workaround: Some(workaround), ..usual.clone() };
            assert!(line(&changed).contains(words) && !line(&usual).contains(words));
            assert_ne!(description(&changed), description(&usual));
        }
    }

    #[test]
    fn only_throw_away_disks_ignore_flushes() {
        assert!(!line(&plan()).contains("no-flush"));
        let ephemeral = line(&BootPlan { ephemeral: true, ..plan() });
        assert_eq!(ephemeral.matches("cache.no-flush=on").count(), 2, "{ephemeral}");
    }

    #[test]
    fn a_durable_disk_is_served() {
        let line = line(&BootPlan { durable: true, ..plan() });
        assert!(line.contains("driver=nbd,server.type=fd,server.str=12,node-name=file0"), "{line}");
        assert!(!line.contains("disk.qcow2"));
    }

    #[test]
    fn an_emulated_machine_has_memory_that_is_saved_page_by_page() {
        const TOGETHER_KIB: u64 = 64 * 4;
        let kib = |accel| memory_kib(&BootPlan { accel, ..plan() });
        assert_eq!(kib(Accel::Kvm), 1 << 20);
        assert!(!kib(Accel::Tcg).is_multiple_of(TOGETHER_KIB));
        assert!((kib(Accel::Tcg) << 10).is_multiple_of(rustix::param::page_size() as u64));
        assert!(line(&plan()).contains(&format!("-m {}K -object", kib(Accel::Tcg))));
    }

    #[test]
    fn a_machine_that_comes_in_has_its_memory_in_a_file() {
        let file = Path::new("/m,m");
        let restored = arguments(&plan(), MemoryBacking::Restored(file)).join(" ");
        let size = format!("id=ram0,size={}K", memory_kib(&plan()));
        assert!(restored.contains(&format!(
            "-object memory-backend-file,mem-path=/m,,m,share=off,{size} -S -incoming defer"
        )));
        let received = arguments(&plan(), MemoryBacking::Received(file)).join(" ");
        assert!(received.contains("mem-path=/m,,m,share=on"), "{received}");
        assert!(line(&plan()).contains(&format!("-object memory-backend-ram,{size} -kernel")));
    }

    #[test]
    fn layers_are_told_from_the_image_up() {
        let layers = vec!["/top.qcow2".into(), "/low.qcow2".into()];
        let line = line(&BootPlan { layers, ..plan() });
        assert!(
            line.contains("driver=raw,node-name=image0,file=image0-file,read-only=on"),
            "{line}"
        );
        assert!(line.contains("node-name=layer1,file=layer1-file,read-only=on,backing=image0"));
        assert!(line.contains("node-name=layer0,file=layer0-file,read-only=on,backing=layer1"));
        assert!(line.contains("node-name=disk0,file=file0,discard=unmap,backing=layer0"));
    }

    #[test]
    fn fixtures_are_drives_that_cannot_be_written_to() {
        let line = line(&plan().with_fixture());
        assert!(line.contains(
            "-device vmgenid,guid=auto -blockdev driver=file,node-name=fixture0,filename=/f,,f/fixture-0.img,read-only=on \
             -device virtio-blk-pci,drive=fixture0,serial=fleetbox-0 -chardev"
        ), "{line}");
    }

    #[test]
    fn commas_in_paths_stay_in_the_path() {
        assert!(line(&plan()).contains("driver=file,filename=/a,,b/disk.qcow2,node-name=file0"));
    }

    #[test]
    fn the_initrd_is_optional() {
        assert!(line(&plan()).contains("-kernel /k -initrd /i -append root=/dev/vda1"));
        let boot = Boot::Kernel { kernel: "/k".into(), initrd: None, cmdline: String::new() };
        assert!(!line(&BootPlan { boot, ..plan() }).contains("-initrd"));
    }

    #[test]
    fn a_firmware_is_read_only_and_its_variables_are_the_machines() {
        let boot = Boot::Firmware(FirmwareFiles {
            code: "/CODE.fd".into(),
            variables: Some("/own.fd".into()),
            format: "raw".into(),
        });
        let line = line(&BootPlan { boot, ..plan() });
        assert!(line.contains(
            "-drive if=pflash,unit=0,format=raw,file=/CODE.fd,readonly=on -drive if=pflash,unit=1,format=raw,file=/own.fd"
        ));
        assert!(!line.contains("-kernel") && !line.contains("-append"), "{line}");
    }
}
