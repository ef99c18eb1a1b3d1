//! Owns the list of a member's NICs, and the NICs that it gets and loses while it runs. It must not decide what a
//! member boots with.

use std::sync::Arc;

use super::{HolderState, Member, Phase, faults};
use crate::base::error::{Error, ErrorKind, Result};
use crate::holder::backend::contract::BackendVm;
use crate::holder::net::Port;
use crate::model::address::MAIN_NETWORK;
use crate::model::nic::{self, Nic, PlacedNic};
use crate::model::spec::Name;

/// A NIC that was attached to a running VM. It is gone with the VM.
#[derive(Debug, Clone)]
pub(super) struct AttachedNic {
    pub nic: PlacedNic,
    pub port: Port,
}

impl Member {
    /// Its NICs besides the first one, attached ones included.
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

    /// The same without attached NICs.
    pub(super) fn planned_nics(&self) -> Vec<(&str, &str)> {
        self.nics().take(self.ports.len()).collect()
    }
}

impl HolderState {
    /// Puts a NIC without an address into a free slot of the running member. The records of the members decide
    /// which networks there are, so a NIC makes none.
    pub(in crate::holder) async fn attach_nic(&self, vm: &Name, nic: &Nic) -> Result<PlacedNic> {
        nic::check(std::slice::from_ref(nic))?;
        let number = self.network_number(&Name::new(nic.network())?)?;
        let (machine, _guard) = self.lock_machine(vm).await?;
        let AttachedNic { nic, port } = self.register_nic(vm, &machine, (nic, number))?;
        let plugged = async {
            self.add_ports(&[port]).await?;
            let port_fd = self.network.port(port.tap).await?;
            // A member that is cut off is cut off before the NIC's first frame.
            self.extend_faults().await?;
            machine.attach_nic(&nic.mac, port_fd).await
        };
        let plugged = plugged.await;
        let is_this_nic = |nic: &AttachedNic| nic.port.tap == port.tap;
        // After the VM's end every request succeeds, and the NIC is forgotten.
        let is_registered = self.read_running(vm, |member| member.attached.iter().any(is_this_nic));
        if plugged.is_ok() && matches!(is_registered, Ok(true)) {
            log::info!("{vm} got the network card {} on {}", nic.mac, nic.network);
            return Ok(nic);
        }
        self.unregister_nic(vm, port).await;
        plugged.and_then(|()| Err(Error::not_running(vm.as_str()))).map_err(|e| e.vm(vm.as_str()))
    }

    /// Takes an attached NIC out of the running member.
    pub(in crate::holder) async fn detach_nic(&self, vm: &Name, mac: &str) -> Result<()> {
        let (machine, guard) = self.lock_machine(vm).await?;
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
        // The guest may take long, and whoever stops or pauses the VM must not wait for it.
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

    /// Notes a NIC that this machine is about to get, with a MAC address and a port of its own.
    fn register_nic(
        &self,
        vm: &Name,
        machine: &Arc<dyn BackendVm>,
        (nic, number): (&Nic, u8),
    ) -> Result<AttachedNic> {
        let mut inner = self.lock();
        let is_taken = |mac: &str| {
            let mut others = inner.members.values().flat_map(Member::nics);
            others.any(|(_, other)| other == mac)
        };
        let member = inner.members.get(vm).filter(|member| match &member.phase {
            Phase::Running(current) => Arc::ptr_eq(current, machine),
            Phase::Booting | Phase::Ended(_) => false,
        });
        let address = member.ok_or_else(|| Error::not_running(vm.as_str()))?.plan.address;
        let nic = nic.clone().without_address();
        // A NIC without a MAC address of its own gets that of the first place where no other NIC is.
        let mut candidates = (1..=u8::MAX).map(|place| nic::place(address, place, &nic, number));
        let placed = candidates.find(|nic| !is_taken(&nic.mac)).ok_or_else(|| {
            Error::new(ErrorKind::Conflict, "another NIC already uses this MAC address")
                .vm(vm.as_str())
                .hint("give each NIC a unique MAC address")
        })?;
        let port =
            faults::port((number, &placed.mac, None), true, |network| inner.new_port(network))?;
        let nic = AttachedNic { nic: placed, port };
        if let Some(member) = inner.members.get_mut(vm) {
            member.attached.push(nic.clone());
        }
        Ok(nic)
    }
}
