//! Owns QEMU's arguments for what a caller changes of the usual VM: processors, memory, firmware, TPM, live mounts
//! and the debugger. It must not do any I/O.

use std::time::{Duration, UNIX_EPOCH};

use super::{Args, GDB_FD, MEMORY_ID, escape_commas};
use crate::holder::backend::server::{MOUNTS_FD, TPM_FD};
use crate::model::agent;
use crate::model::hardware::Firmware;
use crate::model::plan::{Boot, BootPlan};
use crate::model::spec::Arch;

/// The PCI device whose functions are the live mounts.
const MOUNTS_DEVICE: u8 = 0x1c;

/// A credential that makes `NetworkManager` ignore the control NIC (systemd.system-credentials(7)).
///
/// In a first boot with firmware, cloud-init only starts the agent once the network is up. Until then that daemon would
/// wait a minute for a DHCP lease on that NIC.
fn unmanaged_control_nic() -> String {
    let file = "/run/NetworkManager/conf.d/fleetbox.conf";
    let text = format!(r"[device-fleetbox]\nmatch-device=mac:{}\nmanaged=0\n", agent::MAC);
    format!("io.systemd.credential:tmpfiles.extra=f {file} - - - - {text}")
}

pub(super) fn smp_option(plan: &BootPlan) -> String {
    // The processors of one socket share a cache, so they must be in one node.
    let of_nodes = plan.hardware.numa_nodes.map(|nodes| [nodes, plan.cpus / nodes.max(1), 1]);
    match plan.hardware.topology.or(of_nodes) {
        Some([sockets, cores, threads]) => {
            format!("{},sockets={sockets},cores={cores},threads={threads}", plan.cpus)
        }
        None => plan.cpus.to_string(),
    }
}

/// Whether the VM has memory of a kind that is never saved.
pub(super) fn has_special_memory(plan: &BootPlan) -> bool {
    plan.hardware.numa_nodes.is_some() || plan.hardware.hugepages || !plan.mounts.is_empty()
}

pub(super) fn add_memory(args: &mut Args, plan: &BootPlan) {
    let kind = if plan.hardware.hugepages {
        "memory-backend-memfd,share=on,hugetlb=on"
    } else if plan.mounts.is_empty() {
        "memory-backend-ram"
    } else {
        // virtiofsd maps the guest's memory.
        "memory-backend-memfd,share=on"
    };
    args.add("-m", format!("{}M", plan.memory_mib));
    let Some(nodes) = plan.hardware.numa_nodes else {
        return args.add("-object", format!("{kind},id={MEMORY_ID},size={}M", plan.memory_mib));
    };
    for node in 0..nodes {
        let (cpus, mib) = (plan.cpus / nodes, plan.memory_mib / nodes);
        args.add("-object", format!("{kind},id=node{node},size={mib}M"));
        let (first, last) = (node * cpus, ((node + 1) * cpus).saturating_sub(1));
        args.add("-numa", format!("node,memdev=node{node},cpus={first}-{last}"));
    }
}

/// Adds all other arguments. The caller's own come last.
pub(super) fn add_rest(args: &mut Args, plan: &BootPlan) {
    let (hardware, is_x86) = (&plan.hardware, plan.arch == Arch::X86_64);
    // The kernel tells this device where it is in memory, which readers of a dump need.
    args.add("-device", "vmcoreinfo");
    if hardware.firmware == Some(Firmware::SecureBoot) && is_x86 {
        // Only the firmware's system management mode may change the keys.
        args.add("-machine", "smm=on");
        args.add("-global", "driver=cfi.pflash01,property=secure,value=on");
    }
    if plan.tpm.is_some() {
        args.add("-chardev", format!("socket,id=swtpm,fd={TPM_FD}"));
        args.add("-tpmdev", "emulator,id=tpm0,chardev=swtpm");
        args.add(
            "-device",
            if is_x86 { "tpm-tis,tpmdev=tpm0" } else { "tpm-tis-device,tpmdev=tpm0" },
        );
    }
    for text in &hardware.smbios_strings {
        args.add("-smbios", format!("type=11,value={}", escape_commas(text)));
    }
    // This comes after the caller's strings, because systemd keeps the first credential of each name.
    if plan.control_nic && matches!(plan.boot, Boot::Firmware(_) | Boot::Bios) {
        args.add("-smbios", format!("type=11,value={}", unmanaged_control_nic()));
    }
    if let Some(seconds) = hardware.rtc_base_s {
        let time = humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(seconds));
        args.add("-rtc", format!("base={}", time.to_string().trim_end_matches('Z')));
    }
    for ((place, mount), fd) in plan.mounts.iter().enumerate().zip(MOUNTS_FD..) {
        let (tag, address) = (mount.tag(place), format!("{MOUNTS_DEVICE:x}.{place}"));
        args.add("-chardev", format!("socket,id={tag},fd={fd}"));
        args.add(
            "-device",
            format!("vhost-user-fs-pci,chardev={tag},tag={tag},addr={address},multifunction=on"),
        );
    }
    if hardware.gdb {
        args.add("-chardev", format!("socket,id=gdb0,fd={GDB_FD},server=on,wait=off,nodelay=on"));
        args.add("-gdb", "chardev:gdb0");
    }
    args.0.extend_from_slice(&hardware.qemu_args);
}
