//! Makes a disk of a running QEMU VM slow or failing, as a `DiskImpairment` specifies.
//!
//! QEMU's throttling limits the speed. For errors, this relies on QEMU's graph of *block nodes*: a guest's device is
//! attached to one node, which passes requests down to others. A node of the `blkdebug` driver fails the requests that
//! match its rules, so one is inserted between the device and the disk's own node.

use serde_json::{Value, json};

use super::QemuVm;
use crate::base::error::Result;
use crate::model::disk::Bus;
use crate::model::impairment::DiskImpairment;

/// Where QEMU's object tree (QOM) keeps the devices that have an ID.
const DEVICE_PATH: &str = "/machine/peripheral/";

const EIO: i32 = 5;

/// Tracks what is currently inserted between one device and its disk.
pub(super) struct DiskFaultFilters {
    /// The device's ID.
    device: String,
    /// The disk's own node, which the device uses while no errors are injected.
    node: String,
    bus: Bus,
    /// The inserted node that fails requests, if any.
    blkdebug_node: Option<String>,
    /// The errors that this node injects.
    errors: DiskImpairment,
    /// The number of nodes created so far, so that no name is used twice.
    node_count: u32,
}

impl DiskFaultFilters {
    pub(super) fn new(device: String, node: String, bus: Bus) -> Self {
        let errors = DiskImpairment::default();
        Self { device, node, bus, blkdebug_node: None, errors, node_count: 0 }
    }

    /// Returns the inserted node, if any. After removing the device, the caller must delete that node too.
    pub(super) fn into_blkdebug_node(self) -> Option<String> {
        self.blkdebug_node
    }

    /// Replaces the disk's previous impairment.
    pub(super) async fn set(&mut self, vm: &QemuVm, impairment: DiskImpairment) -> Result<()> {
        // A virtio PCI device wraps an inner device, which is the one that holds the drive (see `info qom-tree`).
        let inner_device = if self.bus == Bus::Virtio { "/virtio-backend" } else { "" };
        // Zero means no limit.
        let limits = json!({
            "id": format!("{DEVICE_PATH}{}{inner_device}", self.device),
            "iops": impairment.iops.unwrap_or(0), "iops_rd": 0, "iops_wr": 0,
            "bps": impairment.kib_per_s.map_or(0, |kib| kib << 10), "bps_rd": 0, "bps_wr": 0,
        });
        vm.execute("block_set_io_throttle", limits).await?;

        // Keep the node if only the limits have changed, because a new one would restart its count of requests.
        let errors =
            DiskImpairment { iops: None, kib_per_s: None, flush_delay: None, ..impairment };
        if errors != self.errors {
            self.set_errors(vm, &errors).await?;
            self.errors = errors;
        }
        Ok(())
    }

    /// Moves the device to a new node that injects these errors, or back to the disk's own node if there are none.
    async fn set_errors(&mut self, vm: &QemuVm, errors: &DiskImpairment) -> Result<()> {
        if !errors.has_errors() {
            // Only move the device if a node is inserted. QEMU 7.2 crashes if a device is moved to the node that it
            // already uses.
            if let Some(old_node) = self.blkdebug_node.take() {
                move_device(vm, &self.device, &self.node).await?;
                delete_node(vm, &old_node).await?;
            }
            return Ok(());
        }

        // A node's rules are fixed when it is created, so other errors need a new node. The old one is only deleted
        // after the device has moved, because QEMU refuses to delete a node that is in use.
        self.node_count += 1;
        let new_node = format!("{}-failing{}", self.device, self.node_count);
        vm.execute("blockdev-add", error_node(&new_node, &self.node, errors)).await?;
        if let Err(e) = move_device(vm, &self.device, &new_node).await {
            delete_node(vm, &new_node).await?;
            return Err(e);
        }
        if let Some(old_node) = self.blkdebug_node.replace(new_node) {
            delete_node(vm, &old_node).await?;
        }
        Ok(())
    }
}

/// Attaches the device to another block node.
async fn move_device(vm: &QemuVm, device: &str, node: &str) -> Result<()> {
    let path = format!("{DEVICE_PATH}{device}");
    vm.execute("qom-set", json!({ "path": path, "property": "drive", "value": node })).await
}

async fn delete_node(vm: &QemuVm, node: &str) -> Result<()> {
    vm.execute("blockdev-del", json!({ "node-name": node })).await
}

/// Describes a node called `name` that injects `errors`, and passes all other requests to the node `below` (QEMU's
/// `docs/devel/blkdebug.rst`).
fn error_node(name: &str, below: &str, errors: &DiskImpairment) -> Value {
    // fleetbox refuses to combine a single failing request with any other error, so these returns omit nothing.
    if let Some(nth) = errors.fail_write {
        return single_error_node(name, below, "write_aio", "write", nth);
    }
    if let Some(nth) = errors.fail_flush {
        return single_error_node(name, below, "flush_to_disk", "flush", nth);
    }

    // A rule with the event `none` applies to every request of its type.
    let fail_all = |io_type: &str| json!({ "event": "none", "iotype": io_type, "errno": EIO });
    let mut rules = Vec::new();
    if errors.read_errors {
        rules.push(fail_all("read"));
    }
    if errors.write_errors {
        rules.extend(["write", "write-zeroes", "discard"].map(fail_all));
    }
    if let Some(sector) = errors.bad_sector {
        rules.push(json!({ "event": "none", "iotype": "read", "errno": EIO, "sector": sector }));
    }
    json!({ "driver": "blkdebug", "node-name": name, "image": below, "inject-error": rules })
}

/// Describes a node that fails only the `nth` request of one type. `event` is blkdebug's event for such a request.
fn single_error_node(name: &str, below: &str, event: &str, io_type: &str, nth: u64) -> Value {
    // blkdebug cannot count, but it has a state number that starts at 1 and that rules can change. With one rule for
    // each step, the state becomes a counter.
    let advance = |state: u64| json!({ "event": event, "state": state, "new_state": state + 1 });
    let blkdebug = json!({
        "driver": "blkdebug",
        "image": below,
        "set-state": (1..=nth).map(advance).collect::<Vec<_>>(),
        "inject-error": [{ "event": event, "state": nth, "iotype": io_type, "errno": EIO, "once": true }],
    });
    // The events are sent by a format driver above blkdebug, so a `raw` node goes on top.
    json!({ "driver": "raw", "node-name": name, "file": blkdebug })
}
