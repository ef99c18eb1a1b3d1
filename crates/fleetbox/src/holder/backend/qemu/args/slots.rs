//! Describes extra disks to QEMU, along with the *slots* that they occupy. A slot is a PCI Express root port, into
//! which one disk controller can be hot-plugged.
//!
//! The descriptions are JSON, which both the command line and QMP accept. A VM with a hot-plugged disk is therefore
//! identical to one that started with it. A snapshot stores a hash of the command line to tell which VMs it fits, so
//! the JSON must not change. Nothing here does I/O.

use std::os::fd::RawFd;
use std::path::Path;

use serde_json::{Value, json};

use super::{Args, path_text};
use crate::model::disk::{Bus, DiskPlan, PlacedDisk};
use crate::model::plan::BootPlan;

/// The descriptor of the NBD connection for a durable disk in slot 0. The other slots follow. A *durable* disk loses
/// unflushed writes in a power cut, for which fleetbox serves it to QEMU over NBD.
const FIRST_NBD_FD: RawFd = 40;
/// Each slot is one function of a PCI device, starting at this device.
const FIRST_PCI_DEVICE: u8 = 0x1d;
const FUNCTIONS_PER_DEVICE: u8 = 8;
/// Each root port has a chassis number. The lower ones belong to the NIC slots.
const FIRST_CHASSIS: u8 = 16;
/// The rotation rates that a SCSI disk reports. In SBC-3, the value 1 means that the medium does not spin.
const NON_ROTATING: u32 = 1;
const SPINNING_RPM: u32 = 7200;
const DISCARD_GRANULARITY_BYTES: u32 = 4096;

/// Adds all slots, and the disks that are attached at the start. `is_description` selects the form that snapshots hash.
pub(super) fn add_all(args: &mut Args, plan: &BootPlan, is_description: bool) {
    for slot in 0..plan.disk_slots {
        let device = FIRST_PCI_DEVICE + slot / FUNCTIONS_PER_DEVICE;
        let function = slot % FUNCTIONS_PER_DEVICE;
        let chassis = FIRST_CHASSIS + slot;
        // `io-reserve=0` reserves no I/O ports. There are not enough for all slots, and these controllers need none.
        let port = format!(
            "id=bay{slot},chassis={chassis},addr={device:x}.{function},multifunction=on,io-reserve=0"
        );
        args.add("-device", format!("pcie-root-port,{port}"));
    }

    for disk in &plan.disks {
        let nbd_fd_name = nbd_fd(&disk.placed).to_string();
        let mut node = node(disk, plan.ephemeral, &nbd_fd_name, &path_text);
        if is_description && disk.placed.disk.durable {
            // QEMU gets a durable disk as a raw one, but existing snapshots store the hash of this qcow2 form.
            node["driver"] = json!("qcow2");
            node["backing"] = Value::Null;
        }
        args.add("-blockdev", node.to_string());
        for device in devices(&disk.placed) {
            args.add("-device", device.to_string());
        }
    }
}

/// A multipath disk, which the guest reaches through several controllers, occupies several slots. The first one
/// identifies the disk.
fn first_slot(placed: &PlacedDisk) -> u8 {
    placed.slots.first().copied().unwrap_or_default()
}

/// The descriptor number under which QEMU inherits the NBD connection of a durable disk.
pub(crate) fn nbd_fd(placed: &PlacedDisk) -> RawFd {
    FIRST_NBD_FD + RawFd::from(first_slot(placed))
}

/// The name of the disk's topmost block node.
pub(crate) fn node_name(placed: &PlacedDisk) -> String {
    format!("further{}", first_slot(placed))
}

/// The ID of the PCI device in this slot.
pub(crate) fn controller_id(slot: u8) -> String {
    format!("controller{slot}")
}

/// The ID of the device that the block node is attached to. Only with SCSI is that separate from the controller.
pub(crate) fn drive_id(bus: Bus, slot: u8) -> String {
    if bus == Bus::Scsi { format!("unit{slot}") } else { controller_id(slot) }
}

/// Describes the disk's topmost block node, with all the nodes below it nested inside.
///
/// `nbd_fd_name` is QEMU's name for the connection of a durable disk. `file_name` converts a host path to the name
/// under which QEMU can open that file. `ephemeral` means that the disk is deleted with its VM, so that flushes can be
/// skipped.
pub(crate) fn node(
    plan: &DiskPlan,
    ephemeral: bool,
    nbd_fd_name: &str,
    file_name: &dyn Fn(&Path) -> String,
) -> Value {
    let disk = &plan.placed.disk;
    let file_node = |path: &Path| json!({ "driver": "file", "filename": file_name(path) });
    let storage = if disk.durable {
        json!({ "driver": "nbd", "server": { "type": "fd", "str": nbd_fd_name } })
    } else {
        file_node(&plan.file)
    };

    // A disk that several VMs share is a raw file, because each QEMU would cache and change qcow2's tables without the
    // others noticing. A durable disk is served as a raw one, and must receive every flush. Any other disk is a qcow2
    // overlay.
    let is_overlay = !disk.shared && !disk.durable;
    let mut node = json!({
        "driver": "raw", "node-name": node_name(&plan.placed), "file": storage, "read-only": disk.read_only,
        "discard": "unmap", "cache": { "no-flush": ephemeral && is_overlay },
    });
    if is_overlay {
        // The whole chain is spelled out, from the bottom up, and a null ends it. Otherwise QEMU would follow the
        // backing file name in a qcow2 header, which a VMM may have changed.
        let mut backing = match &plan.base {
            Some(base) => json!({ "driver": "raw", "file": file_node(base) }),
            None => Value::Null,
        };
        for layer in &plan.layers {
            backing = json!({ "driver": "qcow2", "file": file_node(layer), "backing": backing });
        }
        node["driver"] = json!("qcow2");
        node["backing"] = backing;
    }
    node
}

/// Describes the disk's guest devices in the order in which to add them: a SCSI controller comes before its drive.
pub(crate) fn devices(placed: &PlacedDisk) -> Vec<Value> {
    let disk = &placed.disk;
    let mut devices = Vec::new();
    for &slot in &placed.slots {
        let port = format!("bay{slot}");
        let mut drive = match disk.bus {
            Bus::Virtio => {
                json!({ "driver": "virtio-blk-pci", "bus": port, "discard": disk.discard })
            }
            Bus::Nvme => json!({ "driver": "nvme", "bus": port }),
            Bus::Scsi => {
                let controller = controller_id(slot);
                devices.push(json!({ "driver": "virtio-scsi-pci", "id": controller, "bus": port }));
                json!({
                    "driver": "scsi-hd", "bus": format!("{controller}.0"), "wwn": disk.world_wide_name(),
                    "rotation_rate": if disk.rotational { SPINNING_RPM } else { NON_ROTATING },
                    "discard_granularity": if disk.discard { DISCARD_GRANULARITY_BYTES } else { 0 },
                })
            }
        };

        drive["id"] = json!(drive_id(disk.bus, slot));
        drive["drive"] = json!(node_name(placed));
        drive["serial"] = json!(disk.serial);
        drive["logical_block_size"] = json!(disk.logical_block_bytes);
        drive["physical_block_size"] = json!(disk.physical_block_bytes);
        // Another VM, or another path to the same disk, may write to it too.
        drive["share-rw"] = json!(disk.shared || placed.slots.len() > 1);
        devices.push(drive);
    }
    devices
}
