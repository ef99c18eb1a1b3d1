//! Lists the NICs of a member (a VM of the cluster), and hot-plugs NICs into a running member.
//!
//! Unlike a hot-plugged disk, such a NIC is not added to the boot plan, so it lasts only as long as the VMM.

use std::sync::Arc;

use super::{HolderState, Member, Phase, faults};
use crate::base::error::{Error, ErrorKind, Result};
use crate::holder::backend::contract::BackendVm;
use crate::holder::net::Port;
use crate::model::address::MAIN_NETWORK;
use crate::model::nic::{self, Nic, PlacedNic};
use crate::model::spec::Name;

/// A hot-plugged NIC and its port.
#[derive(Debug, Clone)]
pub(super) struct AttachedNic {
    pub nic: PlacedNic,
    pub port: Port,
}

impl Member {
    /// All NICs except the main one, including hot-plugged NICs.
    pub(super) fn extra_nics(&self) -> impl Iterator<Item = &PlacedNic> {
        self.plan.nics.iter().chain(self.attached.iter().map(|nic| &nic.nic))
    }

    /// The network and the MAC address of each of its NICs, in the order of its ports.
    pub(super) fn nics(&self) -> impl Iterator<Item = (&str, &str)> {
        let extra = self.extra_nics().map(|nic| (nic.network.as_str(), nic.mac.as_str()));
        std::iter::once((MAIN_NETWORK, self.plan.mac.as_str())).chain(extra)
    }

    /// The ports of all its NICs.
    pub(super) fn all_ports(&self) -> Vec<Port> {
        self.ports.iter().copied().chain(self.attached.iter().map(|nic| nic.port)).collect()
    }

    /// Like [`Member::nics`], but without hot-plugged NICs.
    pub(super) fn planned_nics(&self) -> Vec<(&str, &str)> {
        self.nics().take(self.ports.len()).collect()
    }
}

impl HolderState {
    /// Hot-plugs a NIC without an IP address into a free slot. Its network must already exist: networks get their
    /// numbers when a VM is created, and are stored in the VMs' records, which a hot-plug does not change.
    pub(in crate::holder) async fn attach_nic(&self, vm: &Name, nic: &Nic) -> Result<PlacedNic> {
        nic::check(std::slice::from_ref(nic))?;
        let number = self.network_number(&Name::new(nic.network())?)?;
        let (machine, _guard) = self.lock_machine(vm).await?;
        // Register the NIC first. That reserves its MAC address, and makes its port visible to `extend_faults`.
        let AttachedNic { nic, port } = self.register_nic(vm, &machine, nic, number)?;
        let plugged = async {
            self.add_ports(&[port]).await?;
            let port_fd = self.network.port(port.tap).await?;
            // Apply the faults before the guest sees the NIC, so that not even its first frame escapes them.
            self.extend_faults().await?;
            machine.attach_nic(&nic.mac, port_fd).await
        };
        let plugged = plugged.await;
        let is_this_nic = |nic: &AttachedNic| nic.port.tap == port.tap;
        // Backend calls succeed without effect once the VM has ended. The end also unregisters the NIC, so check that
        // it is still there.
        let is_registered = self.read_running(vm, |member| member.attached.iter().any(is_this_nic));
        if plugged.is_ok() && matches!(is_registered, Ok(true)) {
            log::info!("{vm} got the NIC {} on {}", nic.mac, nic.network);
            return Ok(nic);
        }
        self.unregister_nic(vm, port).await;
        plugged.and_then(|()| Err(Error::not_running(vm.as_str()))).map_err(|e| e.vm(vm.as_str()))
    }

    /// Removes a hot-plugged NIC from a running member.
    pub(in crate::holder) async fn detach_nic(&self, vm: &Name, mac: &str) -> Result<()> {
        let (machine, guard) = self.lock_machine(vm).await?;
        // The guest has to release the device, which it cannot do while paused.
        if self.is_paused(vm) {
            let message = "cannot detach a NIC from a paused guest";
            return Err(Error::new(ErrorKind::Conflict, message)
                .vm(vm.as_str())
                .hint("resume the VM first"));
        }
        let known = self.read_running(vm, |member| member.attached.clone())?;
        let nic = known.iter().find(|nic| nic.nic.mac.eq_ignore_ascii_case(mac));
        let AttachedNic { nic, port } = nic.ok_or_else(|| {
            let message = format!("no attached NIC matches \"{}\"", mac.escape_debug());
            Error::new(ErrorKind::NotFound, message)
                .vm(vm.as_str())
                .hint("specify the MAC address of a NIC that was attached while the VM was running")
        })?;
        // The guest may be slow to release the NIC, and that must not block a stop or a pause.
        drop(guard);
        machine.detach_nic(&nic.mac).await.map_err(|e| e.vm(vm.as_str()))?;
        self.unregister_nic(vm, *port).await;
        Ok(())
    }

    async fn unregister_nic(&self, vm: &Name, port: Port) {
        if let Some(member) = self.lock().members.get_mut(vm) {
            member.attached.retain(|nic| nic.port.tap != port.tap);
        }
        self.remove_ports(&[port]).await;
        self.reapply_faults_or_warn().await;
    }

    /// Allocates a unique MAC address and a port for a new NIC, and adds it to the member. `number` is the number of
    /// the NIC's network.
    fn register_nic(
        &self,
        vm: &Name,
        machine: &Arc<dyn BackendVm>,
        nic: &Nic,
        number: u8,
    ) -> Result<AttachedNic> {
        let mut inner = self.lock();
        let is_taken = |mac: &str| {
            let mut others = inner.members.values().flat_map(Member::nics);
            others.any(|(_, other)| other == mac)
        };
        // The member may have booted again while the caller was waiting for the operation lock.
        let member = inner.members.get(vm).filter(|member| match &member.phase {
            Phase::Running(current) => Arc::ptr_eq(current, machine),
            Phase::Booting | Phase::Ended(_) => false,
        });
        let address = member.ok_or_else(|| Error::not_running(vm.as_str()))?.plan.address;
        let nic = nic.clone().without_address();
        // Default MAC addresses derive from the NIC's position, so take the first position whose address is free. An
        // explicit MAC address is the same in every candidate, so a duplicate exhausts the search.
        let mut candidates = (1..=u8::MAX).map(|place| nic::place(address, place, &nic, number));
        let placed = candidates.find(|nic| !is_taken(&nic.mac)).ok_or_else(|| {
            Error::new(ErrorKind::Conflict, "another NIC already uses this MAC address")
                .vm(vm.as_str())
                .hint("give each NIC a unique MAC address")
        })?;
        // The NIC has no IP address, so its port is open: the guest may send from any address.
        let port =
            faults::port((number, &placed.mac, None), true, |network| inner.new_port(network))?;
        let nic = AttachedNic { nic: placed, port };
        if let Some(member) = inner.members.get_mut(vm) {
            member.attached.push(nic.clone());
        }
        Ok(nic)
    }
}
