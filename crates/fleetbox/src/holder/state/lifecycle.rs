//! Boots a member, watches its VM while it runs, and cleans up when the VM ends.
//!
//! `boot` registers the member, prepares its ports and starts the VMM. `supervise` then spawns one task per VMM, which
//! handles resets and records the end. Code that stops a member only kills the VMM, and leaves the rest to that task.

use std::sync::Arc;

use super::{HolderState, Member, Phase, log_limits};
use crate::base::erased::task;
use crate::base::error::{Error, ErrorKind, Result};
use crate::control::message::MemberEnded;
use crate::holder::backend::contract::BackendVm;
use crate::holder::net::{Port, PortChange};
use crate::holder::{backend, cleanup};
use crate::model::address;
use crate::model::plan::BootPlan;
use crate::model::spec::Name;
use crate::model::timeline::TimelineEvent;
use crate::store::memory::{self, Reservation};
use crate::store::{lock, optional};

impl HolderState {
    /// Boots a member, or does nothing if it runs already.
    pub(in crate::holder) async fn boot(self: &Arc<Self>, plan: BootPlan) -> Result<()> {
        let vm = plan.vm.clone();
        let (ports, was_away) = {
            let mut inner = self.lock();
            match inner.members.get(&vm).map(|m| &m.phase) {
                Some(Phase::Running(_)) => return Ok(()),
                Some(Phase::Booting) => {
                    return Err(Error::new(ErrorKind::Conflict, "the VM is already booting")
                        .vm(vm.as_str())
                        .hint("wait for the other start to finish"));
                }
                Some(Phase::Ended(_)) | None => {}
            }
            // A snapshot is restored only once: a later boot of this member boots its disk.
            let stored_plan = BootPlan { restore: None, ..plan.clone() };
            let mut member = Member::booting(stored_plan, |network| inner.new_port(network))?;
            if let Some(previous) = inner.members.get_mut(&vm) {
                member.forwards = std::mem::take(&mut previous.forwards);
            }
            let ports = member.ports.clone();
            let previous = inner.members.insert(vm.clone(), member);
            (ports, previous.is_some_and(|member| member.away))
        };
        // A restored VM does not boot.
        let plan =
            if plan.restore.is_some() { plan } else { self.with_kernel_from_disk(plan).await };
        let booted = async {
            log_limits::archive(&plan.console, &self.dir.member(&plan.vm).earlier_consoles())?;
            // A member that is to be cut off is cut off before its first frame.
            self.extend_faults().await?;
            remove_previous_logs(&plan)?;
            let memory = hold_reservation(&plan)?;
            self.add_ports(&ports).await?;
            Ok::<_, Error>((self.start_vmm(&plan, &ports).await?, memory))
        };
        let booted = booted.await;
        match booted {
            Ok((machine, memory)) => {
                let restored = plan.restore.is_some();
                let event = if restored { TimelineEvent::Restore } else { TimelineEvent::Boot };
                self.note(Some(&vm), event);
                self.supervise(&vm, ports, machine.into(), memory);
                // If the starter left during the boot, no VM existed to kill. After an outage, the task that ends it checks this.
                if !was_away {
                    self.kill_if_unheld(&vm);
                }
                self.extend_faults_or_stop(&vm).await
            }
            Err(error) => {
                self.lock().members.remove(&vm);
                self.life.send_modify(|_| ());
                self.remove_ports(&ports).await;
                self.reapply_faults_or_warn().await;
                Err(error.vm(vm.as_str()))
            }
        }
    }

    /// Waits until the member is not being booted any more.
    pub(super) async fn wait_while_booting(&self, vm: &Name) {
        let is_booting =
            || matches!(self.lock().members.get(vm), Some(Member { phase: Phase::Booting, .. }));
        let mut life = self.life.subscribe();
        drop(life.wait_for(|_| !is_booting()).await);
    }

    /// Lets the member's frames into its networks at the ports that it will have.
    pub(super) async fn add_ports(&self, ports: &[Port]) -> Result<()> {
        let failed = |e| {
            Error::new(
                ErrorKind::HostUnsupported,
                "cannot set up source address filtering in the host kernel",
            )
            .hint("run `fleetbox doctor` to see what this host lacks")
            .source(e)
        };
        if ports.iter().any(|port| port.open) && !self.network.filters() {
            return Err(Error::new(
                ErrorKind::HostUnsupported,
                "cannot allow foreign senders: the host kernel lacks nftables support for bridges, so members are \
                 identified by their addresses",
            )
            .hint("use a kernel with CONFIG_NF_TABLES_BRIDGE, or omit the option"));
        }
        for port in ports {
            self.network.change_port(PortChange::Add, *port).await.map_err(failed)?;
        }
        Ok(())
    }

    /// Removes what [`HolderState::add_ports`] added. A port's number is never used again.
    pub(super) async fn remove_ports(&self, ports: &[Port]) {
        for port in ports {
            if let Err(e) = self.network.change_port(PortChange::Remove, *port).await {
                log::debug!("forget the port {}: {e}", port.tap);
            }
        }
    }

    /// Forgets the attached NICs of a VM that has ended. Returns their ports.
    fn take_attached_ports(&self, vm: &Name) -> Vec<Port> {
        let mut inner = self.lock();
        let attached = inner.members.get_mut(vm).map(|member| std::mem::take(&mut member.attached));
        attached.into_iter().flatten().map(|nic| nic.port).collect()
    }

    /// Starts the VM. A restored VM has its new identity when this returns.
    pub(super) async fn start_vmm(
        self: &Arc<Self>,
        plan: &BootPlan,
        ports: &[Port],
    ) -> Result<Box<dyn BackendVm>> {
        if let Some(restore) = &plan.restore {
            let snapshot_lock = lock::try_share(&restore.memory)?;
            if let Some(member) = self.lock().members.get_mut(&plan.vm) {
                member.snapshot = snapshot_lock;
            }
        }
        let numbers: Vec<u32> = ports.iter().map(|port| port.tap).collect();
        let machine = backend::boot(plan, &self.network, &numbers).await?;
        if let Some(restore) = plan.restore.as_ref().filter(|it| !it.identity.token.is_empty()) {
            self.apply_identity_or_kill(&plan.vm, &*machine, &numbers, restore).await?;
        }
        Ok(machine)
    }

    pub(super) fn supervise(
        self: &Arc<Self>,
        vm: &Name,
        ports: Vec<Port>,
        machine: Arc<dyn BackendVm>,
        memory: Option<Reservation>,
    ) {
        let (mut ended, mut resets) = (machine.ended(), machine.resets());
        if let Some(member) = self.lock().members.get_mut(vm) {
            let files = vec![
                member.plan.console.clone(),
                member.plan.vmm_log.clone(),
                self.dir.holder_log(),
            ];
            task::spawn(log_limits::keep_bounded(files, ended.clone()));
            member.phase = Phase::Running(machine);
        }
        // This wakes those who wait for the end of the boot.
        self.life.send_modify(|_| ());
        self.update_dns_names(vm, true);
        log::info!("{vm} runs");
        let (state, vm) = (self.clone(), vm.clone());
        task::spawn(async move {
            let why = loop {
                let end = async {
                    let why = ended.wait_for(Option::is_some).await;
                    why.map_or_else(|_| Some("its monitor was lost".to_owned()), |why| why.clone())
                };
                tokio::select! {
                    why = end => break why.unwrap_or_default(),
                    Ok(()) = resets.changed() => {
                        if let Some(plan) = state.new_plan_after_reset(&vm).await
                            && let Ok(machine) = state.machine(&vm)
                        {
                            return state.replace_vmm(plan, machine, memory).await;
                        }
                    }
                }
            };
            drop(memory);
            // Once the end is recorded, the member may be booted again.
            let attached = state.take_attached_ports(&vm);
            state.record_end(&vm, why);
            state.remove_ports(&ports).await;
            state.remove_ports(&attached).await;
            state.reapply_faults_or_warn().await;
            state.remove_if_done(&vm).await;
        });
    }

    /// Removes the files of a member that has ended, unless it is to stay or somebody may start it again.
    pub(super) async fn remove_if_done(&self, vm: &Name) {
        if self.life.borrow().is_over() {
            // The holder removes such members when it ends. A lock would make the directory again that it removes then.
            return;
        }
        let removed = async {
            // The caller that starts the member keeps this lock until it holds the member.
            let _cluster = lock::lock(&self.dir.lock(), || ()).await?;
            let is_needed = {
                let inner = self.lock();
                let has_ended = |member: &Member| matches!(member.phase, Phase::Ended(_));
                let is_over = |member: &Member| has_ended(member) && !member.away;
                inner.holds.get(vm).is_some_and(|holds| *holds > 0)
                    || !inner.members.get(vm).is_some_and(is_over)
            };
            if is_needed { Ok(false) } else { cleanup::remove_if_done(&self.dir.member(vm)) }
        };
        if let Err(e) = removed.await {
            log::warn!("remove {vm}, which has ended: {}", e.report());
        }
    }

    pub(super) fn record_end(&self, vm: &Name, why: String) {
        log::info!("{vm} ended: {why}");
        self.note(Some(vm), TimelineEvent::End { why: why.clone() });
        let mut was_detached = false;
        if let Some(member) = self.lock().members.get_mut(vm) {
            // A member that is away comes back, as after a revert, and its clients keep their addresses.
            if !member.away {
                member.forwards.clear();
            }
            member.phase = Phase::Ended(why.clone());
            member.snapshot = None;
            was_detached = std::mem::take(&mut member.detached);
        }
        self.update_dns_names(vm, false);
        // There may be no receiver.
        drop(self.ends.send(MemberEnded { vm: vm.clone(), why }));
        // This also wakes the callers that wait until the end is recorded.
        self.life.send_modify(|life| life.detached -= usize::from(was_detached));
    }

    /// Adds or removes all names of a member: its name alone, and for a further network its name with that of the network.
    /// Each also has a form for the IPv6 address.
    fn update_dns_names(&self, vm: &Name, is_running: bool) {
        let mut addresses = Vec::new();
        if let Some(Member { plan, .. }) = self.lock().members.get(vm) {
            for name in std::iter::once(vm).chain(&plan.aliases) {
                addresses.push((name.to_string(), plan.address));
                let extra = plan.nics.iter().filter_map(|nic| {
                    nic.address.map(|address| (format!("{name}.{}", nic.network), address))
                });
                addresses.extend(extra);
            }
        }
        let Ok(mut names) = self.names.write() else { return };
        for (name, address) in addresses {
            let ipv6_name = format!("{name}.{}", address::IPV6);
            if is_running {
                names.insert(name, address.into());
                names.insert(ipv6_name, address::in_ipv6(address).into());
            } else {
                names.remove(&name);
                names.remove(&ipv6_name);
            }
        }
    }
}

/// The holder's own share of the VM's memory reservation: the share of the start ends earlier.
pub(super) fn hold_reservation(plan: &BootPlan) -> Result<Option<Reservation>> {
    plan.memory.as_deref().map(|path| memory::hold(path, plan.memory_mib, plan.cpus)).transpose()
}

/// Removes the logs of an earlier boot, which would be taken for the logs of this one.
fn remove_previous_logs(plan: &BootPlan) -> Result<()> {
    [&plan.console, &plan.vmm_log].iter().try_for_each(|path| optional::remove_file(path))
}
