//! Injects and heals faults, and applies the active ones to the network and to the members' devices.
//!
//! A fault is never applied or undone on its own. Whenever the faults, members or devices change, `apply_faults` gets
//! the desired state from `combined_faults` and passes it to the network and the backends, which handle the actual
//! frames and disk requests. The lock on [`Faults`] is held throughout, so updates cannot overtake each other.
//!
//! Undoing a single fault would not work, because faults can overlap and heal in any order, and members come and go.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::combined_faults::{
    ActiveFault, MemberPlacement, MemberPlacements, disk_impairment, errors_conflict,
    matching_nics, named_members, network_config, rules, slot_impairments, unplugged,
};
use super::lent_ports::LentPorts;
use super::{HolderState, Member, Phase};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::timeouts;
use crate::holder::backend::contract::BackendVm;
use crate::holder::net::{Network, NetworkFaults, Port};
use crate::model::address::{self, MAIN_NETWORK, UNADDRESSED};
use crate::model::fault::{FaultFilter, FaultInfo, FaultKind};
use crate::model::impairment::DiskImpairment;
use crate::model::plan::BootPlan;
use crate::model::policy::{CheckedEgress, MemberEgressRules};
use crate::model::spec::Name;

/// The active faults, and the state that has been applied for them.
pub(super) struct Faults {
    active: BTreeMap<u64, StartedFault>,
    next_id: u64,
    network: NetworkFaults,
    /// The state that was last set on the disk and the NICs of each VM.
    devices: Vec<AppliedDeviceFaults>,
}

/// The faults that were last applied to one VM's devices. After a failed update the device's state is unknown, so its
/// field is `None`, which makes the next pass try again.
struct AppliedDeviceFaults {
    machine: Arc<dyn BackendVm>,
    disk: Option<DiskImpairment>,
    slots: Option<BTreeMap<u8, DiskImpairment>>,
    unplugged: Option<BTreeSet<usize>>,
}

struct StartedFault {
    fault: FaultKind,
    /// The name and number of the network that the fault is limited to.
    network: Option<(Name, u8)>,
    /// Whether the fault outlives the connection that injected it.
    kept: bool,
    since: Instant,
}

impl StartedFault {
    fn info(&self, id: u64) -> FaultInfo {
        FaultInfo {
            id,
            what: self.fault.clone(),
            network: self.network.as_ref().map(|(name, _)| name.to_string()),
            kept: self.kept,
            age: self.since.elapsed(),
        }
    }
}

impl Faults {
    pub(super) fn new(network: Network) -> Self {
        Self {
            active: BTreeMap::new(),
            next_id: 1,
            network: NetworkFaults::new(network),
            devices: Vec::new(),
        }
    }
}

impl HolderState {
    /// Validates and injects a fault, optionally on one network only. Returns its id, and its random seed if it has
    /// one.
    pub(in crate::holder) async fn fault(
        &self,
        fault: FaultKind,
        network: Option<Name>,
    ) -> Result<(u64, Option<u64>)> {
        for vm in named_members(&fault) {
            self.machine(&Name::new(vm)?)?;
        }
        let numbered = |name: Name| self.network_number(&name).map(|number| (name, number));
        let network = network.map(numbered).transpose()?;
        if let Some((name, number)) = &network {
            for vm in named_members(&fault) {
                self.check_on_network(&Name::new(vm)?, name, *number)?;
            }
        }
        if let FaultKind::Unplug { vm, nic } = &fault {
            self.check_has_nic(&Name::new(vm)?, nic)?;
        }
        if let FaultKind::Egress { policy, .. } = &fault {
            CheckedEgress::try_from(policy)?;
        }
        let seed = match &fault {
            FaultKind::Link { seed, .. } => Some(*seed),
            _ => None,
        };
        let mut faults = self.faults.lock().await;
        if faults.active.values().any(|active| errors_conflict(&active.fault, &fault)) {
            let message = "a single failing request cannot be combined with other errors on the same disk, nor one bad sector with another";
            return Err(Error::new(ErrorKind::Conflict, message)
                .hint("heal the disk's earlier fault first"));
        }
        let id = faults.next_id;
        faults.next_id += 1;
        log::info!("fault {id}: {fault:?}");
        let started = StartedFault { fault, network, kept: false, since: Instant::now() };
        faults.active.insert(id, started);
        if let Err(e) = self.apply_faults(&mut faults).await {
            // The fault may be partly applied. Another pass without it rolls that back.
            faults.active.remove(&id);
            if let Err(e) = self.apply_faults(&mut faults).await {
                log::warn!("cannot undo what fault {id} did: {}", e.report());
            }
            return Err(e);
        }
        if let Some(active) = faults.active.get(&id) {
            self.note_fault(&active.info(id));
        }
        Ok((id, seed))
    }

    /// Lets a fault outlive the connection that injected it.
    pub(in crate::holder) async fn keep_fault(&self, id: u64) -> Result<()> {
        match self.faults.lock().await.active.get_mut(&id) {
            Some(active) => {
                active.kept = true;
                Ok(())
            }
            None => Err(Error::new(ErrorKind::NotFound, "the fault is already healed")),
        }
    }

    /// Heals the faults that `only` selects.
    pub(in crate::holder) async fn heal(&self, only: &FaultFilter) -> Result<()> {
        self.heal_matching(|id, active| only.has(id, &active.fault)).await
    }

    /// Heals a fault whose connection has closed, unless the fault is kept.
    pub(in crate::holder) async fn heal_unless_kept(&self, id: u64) {
        if let Err(e) = self.heal_matching(|other, active| other == id && !active.kept).await {
            log::warn!("cannot heal fault {id}: {}", e.report());
        }
    }

    async fn heal_matching(&self, should_heal: impl Fn(u64, &StartedFault) -> bool) -> Result<()> {
        let mut faults = self.faults.lock().await;
        let all = std::mem::take(&mut faults.active).into_iter();
        let (healed, remaining): (BTreeMap<_, _>, _) =
            all.partition(|(id, active)| should_heal(*id, active));
        faults.active = remaining;
        if healed.is_empty() {
            return Ok(());
        }
        log::info!("healed {} faults", healed.len());
        let applied = self.apply_faults(&mut faults).await;
        // Record the heals even after an error: these faults are no longer active, and the next pass retries what
        // failed.
        for (id, healed) in healed {
            self.note_heal(&healed.info(id));
        }
        applied
    }

    pub(in crate::holder) async fn active_faults(&self) -> Vec<FaultInfo> {
        let faults = self.faults.lock().await;
        faults.active.iter().map(|(id, active)| active.info(*id)).collect()
    }

    /// Applies the faults to a member or device that is being added. After an error it must not be used, because a test
    /// would pass without the fault that it asked for.
    pub(super) async fn extend_faults(&self) -> Result<()> {
        let mut faults = self.faults.lock().await;
        self.apply_faults(&mut faults).await.map_err(|e| e.within("cannot apply the active faults"))
    }

    /// Applies the faults to a running member, and cuts its power if that fails.
    pub(super) async fn extend_faults_or_stop(&self, vm: &Name) -> Result<()> {
        let applied = self.extend_faults().await;
        if applied.is_err() {
            self.stop(vm, Duration::ZERO).await?;
        }
        applied
    }

    /// Applies the faults again after a member or device is gone. The others keep their faults even if this fails.
    pub(super) async fn reapply_faults_or_warn(&self) {
        let mut faults = self.faults.lock().await;
        if let Err(e) = self.apply_faults(&mut faults).await {
            log::warn!("cannot apply the faults to the current members: {}", e.report());
        }
    }

    /// Brings the egress rules, the network and all devices in line with the active faults.
    pub(super) async fn apply_faults(&self, faults: &mut Faults) -> Result<()> {
        let placements = self.placements();
        let Faults { active, network: network_faults, devices, .. } = faults;
        let active = || {
            active.iter().map(|(id, StartedFault { fault, network, .. })| ActiveFault {
                id: *id,
                fault,
                network: network.as_ref().map(|(_, number)| *number),
            })
        };
        // Publish the egress rules before any step that can fail. They also list the host ports that a guest may reach,
        // and a port that is withdrawn must become unreachable even after an error.
        let rules = rules(active(), &placements);
        self.rules.send_if_modified(|current| {
            let differs = *current != rules;
            *current = rules;
            differs
        });
        let mut network = network_faults.apply(&network_config(active(), &placements)).await;
        // An exiting VM's tap disappears before its end is recorded. Retry with a fresh list of members until it no
        // longer includes that one.
        let mut backoff = timeouts::GONE_POLL;
        let began = Instant::now();
        while is_gone(&network) && began.elapsed() < timeouts::GONE {
            backoff.pause().await;
            network = network_faults.apply(&network_config(active(), &self.placements())).await;
        }
        // The devices are set even if the network failed.
        let devices =
            self.apply_device_faults(|| active().map(|active| active.fault), devices).await;
        network.map_err(|e| failed("apply the network faults", e)).and(devices)
    }

    /// Updates the disk impairments and unplugged NICs of each running VM, where they differ from `applied`. Continues
    /// after a failure, and returns the first error.
    async fn apply_device_faults<'a, I: Iterator<Item = &'a FaultKind>>(
        &self,
        faults: impl Fn() -> I,
        applied: &mut Vec<AppliedDeviceFaults>,
    ) -> Result<()> {
        let mut outcome = Ok(());
        let mut current = Vec::new();
        for (vm, machine) in self.running_machines() {
            // Match by VMM, not by name: a member that has booted again starts with unimpaired devices.
            let index = applied.iter().position(|known| Arc::ptr_eq(&known.machine, &machine));
            let mut state = match index {
                Some(index) => applied.swap_remove(index),
                None => AppliedDeviceFaults {
                    machine,
                    disk: Some(DiskImpairment::default()),
                    slots: Some(BTreeMap::new()),
                    unplugged: Some(BTreeSet::new()),
                },
            };
            // This is the root disk, which has no name and one controller. Extra disks follow, by slot.
            let disk = disk_impairment(faults(), vm.as_str(), None, 0);
            if state.disk != Some(disk) {
                let set = state.machine.set_disk(disk).await;
                state.disk = set.is_ok().then_some(disk);
                outcome = outcome.and(set.map_err(|e| e.vm(vm.as_str())));
            }
            // The VM may have ended during any of the awaits in this loop.
            let Ok(slots) =
                self.read_running(&vm, |member| slot_impairments(&faults, &member.plan))
            else {
                continue;
            };
            if state.slots.as_ref() != Some(&slots) {
                let set = state.machine.set_extra_disk_faults(&slots).await;
                state.slots = set.is_ok().then_some(slots);
                outcome = outcome.and(set.map_err(|e| e.vm(vm.as_str())));
            }
            // Backends can only unplug the NICs that the VM booted with, so hot-plugged ones are left out.
            let nics = |member: &Member| unplugged(faults(), &vm, &member.planned_nics());
            let Ok(nics) = self.read_running(&vm, nics) else { continue };
            if state.unplugged.as_ref() != Some(&nics) {
                let set = state.machine.set_unplugged(&nics).await;
                state.unplugged = set.is_ok().then_some(nics);
                outcome = outcome.and(set.map_err(|e| e.vm(vm.as_str())));
            }
            current.push(state);
        }
        // This also drops the entries of VMs that have ended.
        *applied = current;
        outcome
    }

    /// The number of the network with that name.
    pub(super) fn network_number(&self, name: &Name) -> Result<u8> {
        let mut known = BTreeMap::from([(MAIN_NETWORK.to_owned(), 0)]);
        for member in self.lock().members.values() {
            known.extend(member.extra_nics().map(|nic| (nic.network.clone(), nic.number)));
        }
        known.get(name.as_str()).copied().ok_or_else(|| {
            let known: Vec<&str> = known.keys().map(String::as_str).collect();
            Error::new(ErrorKind::NotFound, format!("no member is on a network named \"{name}\""))
                .hint(format!("use one of the cluster's networks: {}", known.join(", ")))
        })
    }

    /// Returns an error if the member is not on that network: a fault there would do nothing to it.
    fn check_on_network(&self, vm: &Name, network: &Name, number: u8) -> Result<()> {
        let is_on_network = |port: &Port| address::network_of(port.tap) == number;
        if self.read_running(vm, |member| member.all_ports().iter().any(is_on_network))? {
            return Ok(());
        }
        let message = format!("the VM has no NIC on the network {network}");
        Err(Error::new(ErrorKind::NotFound, message).vm(vm.as_str()).hint(
            "specify VMs that are on that network; `fleetbox net show --traffic` lists all NICs",
        ))
    }

    /// Returns an error if the member has no NIC that `nic` names.
    fn check_has_nic(&self, vm: &Name, nic: &str) -> Result<()> {
        self.read_running(vm, |member| {
            let nics = member.planned_nics();
            if matching_nics(&nics, nic).next().is_some() {
                return Ok(());
            }
            let known: Vec<String> =
                nics.iter().map(|(network, mac)| format!("{mac} on {network}")).collect();
            let message = format!("no NIC matches \"{}\"", nic.escape_debug());
            Err(Error::new(ErrorKind::NotFound, message)
                .vm(vm.as_str())
                .hint(format!("specify a network or a MAC address: {}", known.join(", "))))
        })?
    }

    pub(super) fn running_machines(&self) -> Vec<(Name, Arc<dyn BackendVm>)> {
        let inner = self.lock();
        let running = |(vm, member): (&Name, &Member)| match &member.phase {
            Phase::Running(machine) => Some((vm.clone(), machine.clone())),
            Phase::Booting | Phase::Ended(_) => None,
        };
        inner.members.iter().filter_map(running).collect()
    }

    /// The addresses, ports and egress rules of each member that is booting or running.
    fn placements(&self) -> MemberPlacements {
        let inner = self.lock();
        inner
            .members
            .iter()
            .filter_map(|(vm, member)| Some((vm.clone(), member.placement(inner.lent.get(vm))?)))
            .collect()
    }
}

impl Member {
    /// Returns `None` if the member has ended. `lent` lists the host ports that remote callers have added or withdrawn.
    fn placement(&self, lent: Option<&LentPorts>) -> Option<MemberPlacement> {
        let is_running = match self.phase {
            Phase::Running(_) => true,
            Phase::Booting => false,
            Phase::Ended(_) => return None,
        };
        // The caller has checked the policy.
        let egress = CheckedEgress::try_from(&self.plan.egress).unwrap_or(CheckedEgress::Deny);
        let reach =
            MemberEgressRules {
                egress,
                host_ports: self.plan.host_ports.clone(),
                lent_ports: self.plan.lent_ports.as_ref().map(|planned| {
                    lent.map_or_else(|| planned.clone(), |lent| lent.current(planned))
                }),
            };
        Some(MemberPlacement {
            address: self.plan.address,
            ports: self.all_ports(),
            reach,
            is_running,
        })
    }
}

/// Builds a port for each NIC in the plan, starting with the main NIC. `new_port` allocates a port number on a network.
pub(super) fn ports(plan: &BootPlan, mut new_port: impl FnMut(u8) -> u32) -> Result<Vec<Port>> {
    let first = (0, &plan.mac, Some(plan.address));
    let extra = plan.nics.iter().map(|nic| (nic.number, &nic.mac, nic.address));
    let nics = std::iter::once(first).chain(extra);
    nics.map(|nic| port(nic, plan.allow_foreign_senders, &mut new_port)).collect()
}

/// Builds the port for one NIC. If `is_open` is set or the NIC has no IP address, the guest may send from any address.
pub(super) fn port(
    (network, mac, address): (u8, &String, Option<Ipv4Addr>),
    is_open: bool,
    new_port: impl FnOnce(u8) -> u32,
) -> Result<Port> {
    let bad = || Error::new(ErrorKind::Internal, format!("\"{mac}\" is not a MAC address"));
    Ok(Port {
        tap: new_port(network),
        mac: address::mac(mac).ok_or_else(bad)?,
        address: address.unwrap_or(UNADDRESSED),
        open: is_open || address.is_none(),
    })
}

/// Whether the error is that an interface does not exist any more.
fn is_gone(outcome: &io::Result<()>) -> bool {
    outcome.as_ref().is_err_and(|e| matches!(e.raw_os_error(), Some(libc::ENODEV | libc::ENXIO)))
}

fn failed(what: &str, source: io::Error) -> Error {
    Error::new(ErrorKind::HostUnsupported, format!("cannot {what}"))
        .hint("see holder.log in the cluster's directory; `fleetbox doctor` shows what this host lacks")
        .source(source)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::holder::net::{Budgets, MemberAddresses};
    use crate::model::egress::Egress;
    use crate::model::machine::{Accel, Backend};
    use crate::store::paths::ClusterPaths;
    use crate::store::timeline::Appender;

    #[tokio::test]
    async fn a_members_own_policy_is_in_force_while_it_boots_and_after_a_fault() {
        let Ok((network, _listeners)) = Network::start(crate::model::machine::NetworkKind::Kernel)
        else {
            return crate::base::skip::skipped("only root makes a network namespace here");
        };
        let dir = tempfile::tempdir().unwrap();
        let paths = ClusterPaths::at(dir.path().to_owned());
        let timeline = Appender::open(&paths).unwrap();
        let names = MemberAddresses::default();
        let budget = Budgets::of(256).incoming;
        let state = HolderState::new(paths, String::new(), network, names, budget, timeline);
        let plan = BootPlan { egress: Egress::Deny, ..BootPlan::sample(Backend::Qemu, Accel::Tcg) };
        let vm = plan.vm.clone();
        let address = plan.address;
        let rules = state.rules.subscribe();
        let policy = || rules.borrow().of(address).map(|reach| reach.egress.clone());
        assert_eq!(policy(), None);
        state.lock().members.insert(vm, Member::booting(plan, |_| 1).unwrap());
        state.reapply_faults_or_warn().await;
        assert_eq!(policy(), Some(CheckedEgress::Deny));
        let open = FaultKind::Egress { vm: None, policy: Egress::Allow };
        let (fault, _) = state.fault(open, None).await.unwrap();
        assert_eq!(policy(), Some(CheckedEgress::Allow));
        state.heal_unless_kept(fault).await;
        assert_eq!(policy(), Some(CheckedEgress::Deny));
    }
}
