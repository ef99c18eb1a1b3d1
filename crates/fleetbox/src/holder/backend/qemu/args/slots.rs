//! Owns the description of extra disks for QEMU. Its command line and its QMP commands take the same JSON, so a VM
//! with an attached disk equals one that was started with it. It must not do any I/O.

use std::os::fd::RawFd;
use std::path::Path;

use serde_json::{Value, json};

use super::{Args, path_text};
use crate::model::disk::{Bus, DiskPlan, PlacedDisk};
use crate::model::plan::BootPlan;

/// The descriptor of the server of a durable disk in the first slot.
const FIRST_NBD_FD: RawFd = 40;
/// The first PCI device whose eight functions are slots, and the first chassis after those for NICs.
const FIRST_PCI_DEVICE: u8 = 0x1d;
const FIRST_CHASSIS: u8 = 16;
/// The rotation rates of SBC-3: 1 means that the medium does not spin.
const NON_ROTATING: u32 = 1;
const SPINNING_RPM: u32 = 7200;

/// Adds the slots and the disks in them.
pub(super) fn add_all(args: &mut Args, plan: &BootPlan, is_description: bool) {
    for slot in 0..plan.disk_slots {
        let (device, function, chassis) =
            (FIRST_PCI_DEVICE + slot / 8, slot % 8, FIRST_CHASSIS + slot);
        // There are not enough I/O ports for all slots, and these devices need none.
        let port = format!(
            "id=bay{slot},chassis={chassis},addr={device:x}.{function},multifunction=on,io-reserve=0"
        );
        args.add("-device", format!("pcie-root-port,{port}"));
    }
    for disk in &plan.disks {
        let server = nbd_fd(&disk.placed).to_string();
        let mut node = node(disk, plan.ephemeral, &server, &path_text);
        if is_description && disk.placed.disk.durable {
            // Stored snapshots have the hash of this form.
            (node["driver"], node["backing"]) = (json!("qcow2"), Value::Null);
        }
        args.add("-blockdev", node.to_string());
        for device in devices(&disk.placed) {
            args.add("-device", device.to_string());
        }
    }
}

fn first_slot(placed: &PlacedDisk) -> u8 {
    placed.slots.first().copied().unwrap_or_default()
}

pub(crate) fn nbd_fd(placed: &PlacedDisk) -> RawFd {
    FIRST_NBD_FD + RawFd::from(first_slot(placed))
}

/// The name of the disk's topmost block node.
pub(crate) fn node_name(placed: &PlacedDisk) -> String {
    format!("further{}", first_slot(placed))
}

/// The id of the PCI device in that slot.
pub(crate) fn controller_id(slot: u8) -> String {
    format!("controller{slot}")
}

/// The id of the device that has the drive.
pub(crate) fn drive_id(bus: Bus, slot: u8) -> String {
    if bus == Bus::Scsi { format!("unit{slot}") } else { controller_id(slot) }
}

/// The disk's block node with all below it. `server` is QEMU's name for the connection of a durable disk, and `name` gives
/// its name for a file. No backing file is taken from a header, which a VMM may have changed.
pub(crate) fn node(
    plan: &DiskPlan,
    ephemeral: bool,
    server: &str,
    name: &dyn Fn(&Path) -> String,
) -> Value {
    let disk = &plan.placed.disk;
    let file = |path: &Path| json!({ "driver": "file", "filename": name(path) });
    let top = if disk.durable {
        json!({ "driver": "nbd", "server": { "type": "fd", "str": server } })
    } else {
        file(&plan.file)
    };
    let mut node = json!({
        "driver": "raw", "node-name": node_name(&plan.placed), "file": top, "read-only": disk.read_only,
        "discard": "unmap", "cache": { "no-flush": ephemeral && !disk.durable && !disk.shared },
    });
    if !disk.shared && !disk.durable {
        let base =
            json!(plan.base.as_ref().map(|base| json!({ "driver": "raw", "file": file(base) })));
        let layers = plan.layers.iter();
        node["driver"] = json!("qcow2");
        node["backing"] = layers.fold(
            base,
            |below, layer| json!({ "driver": "qcow2", "file": file(layer), "backing": below }),
        );
    }
    node
}

/// The disk's devices, each controller before what is connected to it.
pub(crate) fn devices(placed: &PlacedDisk) -> Vec<Value> {
    let disk = &placed.disk;
    let mut devices = Vec::new();
    for &slot in &placed.slots {
        let (bay, controller) = (format!("bay{slot}"), controller_id(slot));
        let mut drive = match disk.bus {
            Bus::Virtio => {
                json!({ "driver": "virtio-blk-pci", "bus": bay, "discard": disk.discard })
            }
            Bus::Nvme => json!({ "driver": "nvme", "bus": bay }),
            Bus::Scsi => {
                devices.push(json!({ "driver": "virtio-scsi-pci", "id": controller, "bus": bay }));
                json!({
                    "driver": "scsi-hd", "bus": format!("{controller}.0"), "wwn": disk.world_wide_name(),
                    "rotation_rate": if disk.rotational { SPINNING_RPM } else { NON_ROTATING },
                    "discard_granularity": if disk.discard { 4096 } else { 0 },
                })
            }
        };
        drive["id"] = json!(drive_id(disk.bus, slot));
        drive["drive"] = json!(node_name(placed));
        drive["serial"] = json!(disk.serial);
        drive["logical_block_size"] = json!(disk.logical_block_bytes);
        drive["physical_block_size"] = json!(disk.physical_block_bytes);
        drive["share-rw"] = json!(disk.shared || placed.slots.len() > 1);
        devices.push(drive);
    }
    devices
}
