//! Owns the slots of a QEMU machine for NICs that are attached while it runs. It must not know what is behind
//! a NIC.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, OwnedFd};

use serde_json::json;
use tokio::sync::broadcast::error::RecvError;

use super::{QemuVm, args};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::timeouts;
use crate::model::machine::NetworkKind;

/// The MAC address of the NIC in each slot that is taken.
#[derive(Debug, Default)]
pub(super) struct NicSlots(BTreeMap<u8, String>);

impl NicSlots {
    pub(super) async fn attach(
        &mut self,
        machine: &QemuVm,
        mac: &str,
        port: OwnedFd,
    ) -> Result<()> {
        let free = (0..machine.plan.nic_slots).find(|slot| !self.0.contains_key(slot));
        let slot = free.ok_or_else(|| {
            let message = match machine.plan.nic_slots {
                0 => "the VM has no slot for attaching a NIC".to_owned(),
                slots => format!("no NIC slot is free (the VM has {slots} in total)"),
            };
            Error::new(ErrorKind::Conflict, message)
                .hint("create the VM with more slots, using the builder's `nic_slots` or `up --nic-slots`")
        })?;
        let (bus, device) = (args::slot_id(slot), nic_device_id(slot));
        // The network behind the NIC has the id of the slot's bus, which is another kind of id.
        let named = json!({ "fdname": bus });
        let passed = machine.qmp.pass("getfd", &named, port.as_fd()).await;
        machine.vmm.request_result("QEMU", "getfd", passed)?;
        let network = match machine.plan.network {
            NetworkKind::Kernel => json!({ "type": "tap", "id": bus, "fd": bus, "vhost": false }),
            NetworkKind::Switch => {
                json!({ "type": "dgram", "id": bus, "local": { "type": "fd", "str": bus } })
            }
        };
        machine.execute("netdev_add", network).await?;
        let nic = json!({
            "driver": "virtio-net-pci", "id": device, "bus": bus, "netdev": bus, "mac": mac, "romfile": "",
        });
        if let Err(e) = machine.execute("device_add", nic).await {
            machine.execute("netdev_del", json!({ "id": bus })).await?;
            return Err(e);
        }
        self.0.insert(slot, mac.to_owned());
        Ok(())
    }

    pub(super) async fn detach(&mut self, machine: &QemuVm, mac: &str) -> Result<()> {
        let Some((slot, _)) = self.0.iter().find(|(_, known)| *known == mac) else { return Ok(()) };
        let (slot, device) = (*slot, nic_device_id(*slot));
        unplug_device(machine, &device, "NIC").await?;
        self.0.remove(&slot);
        machine.execute("netdev_del", json!({ "id": args::slot_id(slot) })).await
    }
}

/// Takes a device out of its slot, and waits until the guest has let it go.
pub(super) async fn unplug_device(machine: &QemuVm, device: &str, what: &str) -> Result<()> {
    let mut events = machine.qmp.events();
    let asked = machine.qmp.execute_with("device_del", &json!({ "id": device })).await;
    // The guest let it go after an earlier call had given up.
    let is_gone = asked.as_ref().is_err_and(|e| e.kind() == io::ErrorKind::NotFound);
    if !is_gone {
        machine.vmm.request_result("QEMU", "device_del", asked)?;
        let deleted = async {
            loop {
                match events.recv().await {
                    Ok(event) if event.name != "DEVICE_DELETED" => {}
                    Ok(event) if event.data["device"] != device => {}
                    Err(RecvError::Lagged(_)) => {}
                    // The VM has ended, or the device is gone.
                    Ok(_) | Err(RecvError::Closed) => return,
                }
            }
        };
        tokio::time::timeout(timeouts::DEVICE_LET_GO, deleted).await.map_err(|_| {
            Error::new(ErrorKind::TimedOut, format!("the guest did not release the {what}")).hint(
                "a guest cannot release devices while it is booting; try again once it has booted",
            )
        })?;
    }
    Ok(())
}

/// The id of the NIC in that slot.
fn nic_device_id(slot: u8) -> String {
    format!("card{slot}")
}
