//! Attaches NICs to a running QEMU VM and detaches them. `unplug_device` also serves for extra disks.
//!
//! A device can only be hot-plugged into a *slot*, an empty PCI Express root port that was on QEMU's command line. Each
//! NIC consists of two QEMU objects: the device that the guest sees, and a *netdev* that carries its frames to a
//! descriptor from the caller.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, OwnedFd};

use serde_json::json;
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::RecvError;

use super::qmp::QmpEvent;
use super::{QemuVm, args};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::timeouts;
use crate::model::machine::NetworkKind;

/// The MAC address of the NIC in each occupied slot.
#[derive(Debug, Default)]
pub(super) struct NicSlots(BTreeMap<u8, String>);

impl NicSlots {
    /// Plugs a NIC into the first free slot. `port` is the guest's end of its network port.
    pub(super) async fn attach(&mut self, vm: &QemuVm, mac: &str, port: OwnedFd) -> Result<()> {
        let slot_count = vm.plan.nic_slots;
        let Some(slot) = (0..slot_count).find(|slot| !self.0.contains_key(slot)) else {
            return Err(no_free_slot(slot_count));
        };
        // Buses, netdevs and descriptors have separate namespaces in QEMU, so the slot's ID can name all three.
        let id = args::slot_id(slot);

        let fd_name = json!({ "fdname": id });
        let passed = vm.qmp.pass("getfd", &fd_name, port.as_fd()).await;
        vm.vmm.request_result("QEMU", "getfd", passed)?;

        let netdev = match vm.plan.network {
            NetworkKind::Kernel => json!({ "type": "tap", "id": id, "fd": id, "vhost": false }),
            NetworkKind::Switch => {
                json!({ "type": "dgram", "id": id, "local": { "type": "fd", "str": id } })
            }
        };
        vm.execute("netdev_add", netdev).await?;

        // The empty `romfile` omits the option ROM, since nothing boots from the network.
        let device = json!({
            "driver": "virtio-net-pci", "id": nic_device_id(slot), "bus": id, "netdev": id, "mac": mac, "romfile": "",
        });
        if let Err(e) = vm.execute("device_add", device).await {
            // The slot stays free, and the next NIC in it will need this netdev ID.
            vm.execute("netdev_del", json!({ "id": id })).await?;
            return Err(e);
        }
        self.0.insert(slot, mac.to_owned());
        Ok(())
    }

    /// Removes the NIC with this MAC address, if there is one.
    pub(super) async fn detach(&mut self, vm: &QemuVm, mac: &str) -> Result<()> {
        let Some((&slot, _)) = self.0.iter().find(|(_, attached)| *attached == mac) else {
            return Ok(());
        };
        unplug_device(vm, &nic_device_id(slot), "NIC").await?;
        self.0.remove(&slot);
        vm.execute("netdev_del", json!({ "id": args::slot_id(slot) })).await
    }
}

fn no_free_slot(slot_count: u8) -> Error {
    let message = if slot_count == 0 {
        "the VM has no slot for attaching a NIC".to_owned()
    } else {
        format!("no NIC slot is free (the VM has {slot_count} in total)")
    };
    Error::new(ErrorKind::Conflict, message)
        .hint("create the VM with more slots, using the builder's `nic_slots` or `up --nic-slots`")
}

/// Removes a device from its slot, and waits until the guest has released it. `noun` names the device in errors.
pub(super) async fn unplug_device(vm: &QemuVm, device: &str, noun: &str) -> Result<()> {
    // `device_del` only asks the guest to release the device, and an event reports when it has. Subscribe first, so
    // that the event cannot be missed.
    let mut events = vm.qmp.events();
    let result = vm.qmp.execute_with("device_del", &json!({ "id": device })).await;
    if result.as_ref().is_err_and(|e| e.kind() == io::ErrorKind::NotFound) {
        // An earlier call timed out, and the guest has released the device since.
        return Ok(());
    }
    vm.vmm.request_result("QEMU", "device_del", result)?;

    let deleted = wait_until_deleted(&mut events, device);
    tokio::time::timeout(timeouts::DEVICE_RELEASE, deleted).await.map_err(|_| {
        Error::new(ErrorKind::TimedOut, format!("the guest did not release the {noun}")).hint(
            "a guest cannot release devices while it is booting; try again once it has booted",
        )
    })
}

/// Waits until the device is gone, or the VM has ended.
async fn wait_until_deleted(events: &mut Receiver<QmpEvent>, device: &str) {
    loop {
        match events.recv().await {
            Ok(event) if event.name == "DEVICE_DELETED" && event.data["device"] == device => return,
            Err(RecvError::Closed) => return,
            Ok(_) | Err(RecvError::Lagged(_)) => {}
        }
    }
}

/// QEMU's ID for the NIC in this slot.
fn nic_device_id(slot: u8) -> String {
    format!("card{slot}")
}
