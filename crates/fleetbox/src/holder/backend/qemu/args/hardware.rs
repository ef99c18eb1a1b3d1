//! Builds QEMU's arguments for optional hardware: CPU topology, NUMA, huge pages, Secure Boot, a TPM, SMBIOS strings,
//! the clock's start time, live mounts and the gdb stub.
//!
//! A snapshot stores a hash of the command line to tell which VMs it fits, so neither these arguments nor their order
//! may change. Nothing here does I/O.

use std::time::{Duration, UNIX_EPOCH};

use super::{Args, GDB_FD, MEMORY_ID, escape_commas};
use crate::holder::backend::server::{MOUNTS_FD, TPM_FD};
use crate::model::agent;
use crate::model::hardware::Firmware;
use crate::model::plan::{Boot, BootPlan};
use crate::model::spec::Arch;

/// Each *live mount*, a host directory that is shared with the running guest, is one function of the PCI device with
/// this number.
const MOUNTS_DEVICE: u8 = 0x1c;

/// The value of `-smp`: the number of CPUs, and their topology if the plan needs one.
pub(super) fn smp_option(plan: &BootPlan) -> String {
    let [sockets, cores, threads] = match (plan.hardware.topology, plan.hardware.numa_nodes) {
        (Some(topology), _) => topology,
        // The CPUs of one socket share a cache, so a socket must not span NUMA nodes. Each node gets its own.
        (None, Some(nodes)) => [nodes, plan.cpus / nodes.max(1), 1],
        (None, None) => return plan.cpus.to_string(),
    };
    format!("{},sockets={sockets},cores={cores},threads={threads}", plan.cpus)
}

/// Whether the VM needs a memory backend other than the default. Such memory is never saved to a snapshot.
pub(super) fn has_special_memory(plan: &BootPlan) -> bool {
    plan.hardware.numa_nodes.is_some() || plan.hardware.hugepages || !plan.mounts.is_empty()
}

/// Adds the memory of a VM for which [`has_special_memory`] is true.
pub(super) fn add_memory(args: &mut Args, plan: &BootPlan) {
    let backend = if plan.hardware.hugepages {
        "memory-backend-memfd,share=on,hugetlb=on"
    } else if plan.mounts.is_empty() {
        "memory-backend-ram"
    } else {
        // virtiofsd maps the guest's memory, so it must be shared.
        "memory-backend-memfd,share=on"
    };
    args.add("-m", format!("{}M", plan.memory_mib));
    let Some(node_count) = plan.hardware.numa_nodes else {
        args.add("-object", format!("{backend},id={MEMORY_ID},size={}M", plan.memory_mib));
        return;
    };

    // The NUMA nodes get equal shares of the memory and the CPUs.
    for node in 0..node_count {
        let node_mib = plan.memory_mib / node_count;
        args.add("-object", format!("{backend},id=node{node},size={node_mib}M"));

        let node_cpus = plan.cpus / node_count;
        let first_cpu = node * node_cpus;
        let last_cpu = (first_cpu + node_cpus).saturating_sub(1);
        args.add("-numa", format!("node,memdev=node{node},cpus={first_cpu}-{last_cpu}"));
    }
}

/// Adds the arguments that end the command line. The user's own QEMU arguments come last.
pub(super) fn add_rest(args: &mut Args, plan: &BootPlan) {
    let hardware = &plan.hardware;
    let is_x86 = plan.arch == Arch::X86_64;
    // The guest kernel reports its memory layout to this device, and tools that read a memory dump need that.
    args.add("-device", "vmcoreinfo");

    if hardware.firmware == Some(Firmware::SecureBoot) && is_x86 {
        // Only code in system management mode, which is the firmware, may write the flash that stores the keys.
        args.add("-machine", "smm=on");
        args.add("-global", "driver=cfi.pflash01,property=secure,value=on");
    }
    if plan.tpm.is_some() {
        args.add("-chardev", format!("socket,id=swtpm,fd={TPM_FD}"));
        args.add("-tpmdev", "emulator,id=tpm0,chardev=swtpm");
        let device = if is_x86 { "tpm-tis,tpmdev=tpm0" } else { "tpm-tis-device,tpmdev=tpm0" };
        args.add("-device", device);
    }

    for text in &hardware.smbios_strings {
        args.add("-smbios", format!("type=11,value={}", escape_commas(text)));
    }
    // This comes after the user's strings, because systemd keeps the first credential of each name, and the user's own
    // must win.
    if plan.control_nic && matches!(plan.boot, Boot::Firmware(_) | Boot::Bios) {
        args.add("-smbios", format!("type=11,value={}", unmanaged_control_nic()));
    }
    if let Some(seconds) = hardware.rtc_base_s {
        let time = humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(seconds));
        args.add("-rtc", format!("base={}", time.to_string().trim_end_matches('Z')));
    }

    for ((index, mount), fd) in plan.mounts.iter().enumerate().zip(MOUNTS_FD..) {
        let tag = mount.tag(index);
        let address = format!("{MOUNTS_DEVICE:x}.{index}");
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

/// An SMBIOS string that makes `NetworkManager` ignore the control NIC, a hidden one for fleetbox's agent in the guest.
/// It is a systemd credential that creates a configuration file (systemd.system-credentials(7)).
///
/// In a first boot through firmware, cloud-init only starts the guest agent once the network is up. Without this file,
/// `NetworkManager` would first wait a minute for a DHCP lease on the control NIC.
fn unmanaged_control_nic() -> String {
    let file = "/run/NetworkManager/conf.d/fleetbox.conf";
    let text = format!(r"[device-fleetbox]\nmatch-device=mac:{}\nmanaged=0\n", agent::MAC);
    format!("io.systemd.credential:tmpfiles.extra=f {file} - - - - {text}")
}
