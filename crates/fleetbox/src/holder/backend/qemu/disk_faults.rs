//! Owns making QEMU's disk slow or failing while the guest runs: limits on the device, and a node above the disk's own
//! that fails requests. It must not decide how a disk is impaired.

use serde_json::json;

use super::QemuVm;
use crate::base::error::Result;
use crate::model::disk::Bus;
use crate::model::impairment::DiskImpairment;

/// The QOM path of devices with an id.
const DEVICE_PATH: &str = "/machine/peripheral/";

const EIO: i32 = 5;

/// The filters between the device and its disk now.
pub(super) struct DiskFaultFilters {
    /// The id of the device, and the node that it uses while it has no fault.
    device: String,
    node: String,
    bus: Bus,
    /// The node that fails requests, if there is one.
    blkdebug_node: Option<String>,
    /// The errors of that node. A new node would restart its count of requests.
    errors: DiskImpairment,
    /// The number of nodes made so far, so that no name is used twice.
    node_count: u32,
}

impl DiskFaultFilters {
    pub(super) fn new(device: String, node: String, bus: Bus) -> Self {
        Self {
            device,
            node,
            bus,
            blkdebug_node: None,
            errors: DiskImpairment::default(),
            node_count: 0,
        }
    }

    /// The node that is left over when the device is gone, if there is one.
    pub(super) fn into_blkdebug_node(self) -> Option<String> {
        self.blkdebug_node
    }

    /// Makes the disk behave exactly as `disk` says.
    pub(super) async fn set(&mut self, machine: &QemuVm, disk: DiskImpairment) -> Result<()> {
        // The inner half of a virtio device has the drive (QEMU's qom-tree); 0 means no limit.
        let half = if self.bus == Bus::Virtio { "/virtio-backend" } else { "" };
        let limits = json!({
            "id": format!("{DEVICE_PATH}{}{half}", self.device),
            "iops": disk.iops.unwrap_or(0), "iops_rd": 0, "iops_wr": 0,
            "bps": disk.kib_per_s.map_or(0, |kib| kib << 10), "bps_rd": 0, "bps_wr": 0,
        });
        machine.execute("block_set_io_throttle", limits).await?;
        let errors = DiskImpairment { iops: None, kib_per_s: None, flush_delay: None, ..disk };
        if errors != self.errors {
            self.set_errors(machine, &errors).await?;
            self.errors = errors;
        }
        Ok(())
    }

    async fn set_errors(&mut self, machine: &QemuVm, disk: &DiskImpairment) -> Result<()> {
        if !disk.has_errors() {
            if let Some(failing) = self.blkdebug_node.take() {
                // The device must never be moved to the node it already uses: QEMU 7.2 crashes then.
                move_device(machine, &self.device, &self.node).await?;
                delete_node(machine, &failing).await?;
            }
            return Ok(());
        }
        self.node_count += 1;
        let node = format!("{}-failing{}", self.device, self.node_count);
        machine.execute("blockdev-add", error_node(&node, &self.node, disk)).await?;
        if let Err(e) = move_device(machine, &self.device, &node).await {
            delete_node(machine, &node).await?;
            return Err(e);
        }
        match self.blkdebug_node.replace(node) {
            Some(before) => delete_node(machine, &before).await,
            None => Ok(()),
        }
    }
}

/// Moves the device to a node.
async fn move_device(machine: &QemuVm, device: &str, node: &str) -> Result<()> {
    let path = format!("{DEVICE_PATH}{device}");
    machine.execute("qom-set", json!({ "path": path, "property": "drive", "value": node })).await
}

async fn delete_node(machine: &QemuVm, node: &str) -> Result<()> {
    machine.execute("blockdev-del", json!({ "node-name": node })).await
}

/// A node of QEMU's blkdebug (docs/devel/blkdebug.rst), where the event `none` matches every request.
fn error_node(node: &str, below: &str, disk: &DiskImpairment) -> serde_json::Value {
    if let Some(nth) = disk.fail_write {
        return single_error_node(node, below, "write_aio", "write", nth);
    } else if let Some(nth) = disk.fail_flush {
        return single_error_node(node, below, "flush_to_disk", "flush", nth);
    }
    let kinds: [(bool, &[&str]); 2] =
        [(disk.read_errors, &["read"]), (disk.write_errors, &["write", "write-zeroes", "discard"])];
    let rules: Vec<_> = kinds
        .iter()
        .filter(|(fails, _)| *fails)
        .flat_map(|(_, kinds)| *kinds)
        .map(|kind| json!({ "event": "none", "iotype": kind, "errno": EIO }))
        .chain(disk.bad_sector.map(
            |sector| json!({ "event": "none", "iotype": "read", "errno": EIO, "sector": sector }),
        ))
        .collect();
    json!({ "driver": "blkdebug", "node-name": node, "image": below, "inject-error": rules })
}

/// blkdebug has no counter, but it has a state that starts at 1 and that events advance. Only a format driver above it sends
/// those events, so a `raw` node goes on top.
fn single_error_node(
    node: &str,
    below: &str,
    event: &str,
    kind: &str,
    nth: u64,
) -> serde_json::Value {
    let advance = |state: u64| json!({ "event": event, "state": state, "new_state": state + 1 });
    let counter = json!({
        "driver": "blkdebug",
        "image": below,
        "set-state": (1..=nth).map(advance).collect::<Vec<_>>(),
        "inject-error": [{ "event": event, "state": nth, "iotype": kind, "errno": EIO, "once": true }],
    });
    json!({ "driver": "raw", "node-name": node, "file": counter })
}
