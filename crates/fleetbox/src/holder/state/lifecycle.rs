//! Boots a member, watches its VM while it runs, and cleans up when the VM ends.
//!
//! `boot` registers the member, prepares its ports and starts the VMM. `supervise` then spawns one task per VMM, which
//! handles resets and records the end. Code that stops a member only kills the VMM, and leaves the rest to that task.
//!
//! A member keeps running while a caller *holds* it through an open connection, or if it is *detached*. It is *away*
//! during an *outage*: a temporary power cut, after which it boots again.

use std::sync::Arc;

use super::resets::{ResetButton, ResetWatch};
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
    /// Boots or restores a member. Does nothing if it is already running.
    pub(in crate::holder) async fn boot(self: &Arc<Self>, plan: BootPlan) -> Result<()> {
        let vm = plan.vm.clone();
        // Check the phase and enter `Booting` under one lock, so that concurrent requests cannot start two VMMs.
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
            // Forwarded ports survive an outage. After any other end, `record_end` has already closed them.
            if let Some(previous) = inner.members.get_mut(&vm) {
                member.forwards = std::mem::take(&mut previous.forwards);
            }
            let ports = member.ports.clone();
            let previous = inner.members.insert(vm.clone(), member);
            (ports, previous.is_some_and(|member| member.away))
        };
        // A restored VM already has its kernel in memory.
        let plan =
            if plan.restore.is_some() { plan } else { self.with_kernel_from_disk(plan).await };
        let booted = async {
            // The old console is removed below. Keep its text, so that a power cycle cannot hide a kernel crash from
            // the health check.
            log_limits::archive(&plan.console, &self.dir.member(&plan.vm).earlier_consoles())?;
            // Apply cuts and isolation before the VMM starts, so that not even the first frame escapes them.
            self.extend_faults().await?;
            remove_previous_logs(&plan)?;
            let memory = hold_reservation(&plan)?;
            self.add_ports(&ports).await?;
            let machine = self.start_vmm(&plan, &ports).await?;
            Ok::<_, Error>((machine, memory))
        };
        let booted = booted.await;
        match booted {
            Ok((machine, memory)) => {
                let restored = plan.restore.is_some();
                let event = if restored { TimelineEvent::Restore } else { TimelineEvent::Boot };
                self.note(Some(&vm), event);
                self.supervise(&plan, ports, machine.into(), memory);
                // If the last hold was released during the boot, there was no VM to kill yet. After an outage,
                // `end_outage` makes this check, because the member's end has cleared `detached`, which must be set
                // again first.
                if !was_away {
                    self.kill_if_unheld(&vm);
                }
                // Link and device faults need the running VM, so the first pass skipped them.
                self.extend_faults_or_stop(&vm).await
            }
            Err(error) => {
                // No supervising task exists for this boot, so undo its registration here.
                self.lock().members.remove(&vm);
                // Wake the tasks in `wait_while_booting`.
                self.keep_alive.send_modify(|_| ());
                self.remove_ports(&ports).await;
                self.reapply_faults_or_warn().await;
                Err(error.vm(vm.as_str()))
            }
        }
    }

    /// Waits until any boot in progress has succeeded or failed.
    pub(super) async fn wait_while_booting(&self, vm: &Name) {
        let is_booting =
            || matches!(self.lock().members.get(vm), Some(Member { phase: Phase::Booting, .. }));
        let mut keep_alive = self.keep_alive.subscribe();
        drop(keep_alive.wait_for(|_| !is_booting()).await);
    }

    /// Registers ports with the network, so that it accepts their frames. Their taps need not exist yet.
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
                "cannot allow foreign senders or a NIC without an address: the host kernel lacks nftables support for \
                 bridges, so members are identified by their addresses",
            )
            .hint("use a kernel with CONFIG_NF_TABLES_BRIDGE, or start the cluster with FLEETBOX_NETWORK=switch"));
        }
        for port in ports {
            self.network.change_port(PortChange::Add, *port).await.map_err(failed)?;
        }
        Ok(())
    }

    /// Undoes [`HolderState::add_ports`]. Port numbers are never reused, so this cannot affect a later boot.
    pub(super) async fn remove_ports(&self, ports: &[Port]) {
        for port in ports {
            if let Err(e) = self.network.change_port(PortChange::Remove, *port).await {
                log::debug!("forget the port {}: {e}", port.tap);
            }
        }
    }

    /// Removes the hot-plugged NICs from a member whose VM has ended, and returns their ports.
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
            // The VM maps the snapshot's memory file. This lock keeps the snapshot from being removed meanwhile.
            let snapshot_lock = lock::try_share(&restore.memory)?;
            if let Some(member) = self.lock().members.get_mut(&plan.vm) {
                member.snapshot = snapshot_lock;
            }
        }
        let numbers: Vec<u32> = ports.iter().map(|port| port.tap).collect();
        let control_nic = self.network.control_nic_for(plan).await?;
        if let Some(member) = self.lock().members.get_mut(&plan.vm) {
            member.agent_link = control_nic.as_ref().map(|nic| nic.link.clone());
        }
        let control_end = control_nic.map(|nic| nic.guest_end);
        let machine = backend::boot(plan, &self.network, &numbers, control_end).await?;
        // The token is empty if the backend has no real guest, and thus no helper program to receive an identity.
        if let Some(restore) = plan.restore.as_ref().filter(|it| !it.identity.token.is_empty()) {
            self.apply_identity_or_kill(&plan.vm, &*machine, &numbers, restore).await?;
        }
        Ok(machine)
    }

    /// Marks the member as running, and spawns the task that handles the VM's resets and its end. That task keeps the
    /// `memory` reservation for as long as the VM runs.
    pub(super) fn supervise(
        self: &Arc<Self>,
        plan: &BootPlan,
        ports: Vec<Port>,
        machine: Arc<dyn BackendVm>,
        memory: Option<Reservation>,
    ) {
        let vm = &plan.vm;
        let mut reset_watch = ResetWatch::new(plan.console.clone(), plan.restore.is_some());
        let mut ended = machine.ended();
        let mut resets = machine.resets();
        if let Some(member) = self.lock().members.get_mut(vm) {
            let files = vec![
                member.plan.console.clone(),
                member.plan.vmm_log.clone(),
                self.dir.holder_log(),
            ];
            task::spawn(log_limits::keep_bounded(files, ended.clone()));
            member.phase = Phase::Running(machine);
        }
        // Wake the tasks in `wait_while_booting`.
        self.keep_alive.send_modify(|_| ());
        self.update_dns_names(vm, true);
        log::info!("{vm} runs");
        let state = self.clone();
        let vm = vm.clone();
        task::spawn(async move {
            let why = loop {
                let end = async {
                    let why = ended.wait_for(Option::is_some).await;
                    why.map_or_else(|_| Some("its VMM was lost".to_owned()), |why| why.clone())
                };
                tokio::select! {
                    why = end => break why.unwrap_or_default(),
                    Ok(()) = resets.changed() => {
                        // The button's previous state tells whether this reset was requested.
                        let button = state.set_reset_button(&vm, ResetButton::Released);
                        if let Err(e) = reset_watch.note_reset(button) {
                            log::warn!("cannot tell why {vm} has reset: {e}");
                        }
                        // A VMM always restarts the same kernel, so it is replaced if the disk now selects another.
                        if let Some(plan) = state.new_plan_after_reset(&vm).await
                            && let Ok(machine) = state.machine(&vm)
                        {
                            // The new VMM gets its own task. The old VMM's exit is not the member's end.
                            return state.replace_vmm(plan, machine, memory).await;
                        }
                    }
                }
            };
            drop(memory);
            // Take these ports first. Once the end is recorded, a new boot may replace the member's entry.
            let attached = state.take_attached_ports(&vm);
            state.record_end(&vm, why);
            state.remove_ports(&ports).await;
            state.remove_ports(&attached).await;
            state.reapply_faults_or_warn().await;
            state.remove_if_done(&vm).await;
        });
    }

    /// Removes the files of an ephemeral or abandoned member that has ended. A member that is held or away is kept,
    /// because it may be started again.
    pub(super) async fn remove_if_done(&self, vm: &Name) {
        if self.keep_alive.borrow().is_over() {
            // The holder is exiting, and removes these members in its final sweep. Taking the lock now could recreate
            // the cluster directory after the sweep has removed it.
            return;
        }
        let removed = async {
            // A caller that is starting the member keeps this lock until it has a hold, so the check below cannot miss
            // that caller.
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
            log::warn!("cannot remove {vm}, which has ended: {}", e.report());
        }
    }

    /// Moves the member to `Ended`, and notifies the callers and tasks that are waiting for it.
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
            member.agent_link = None;
            was_detached = std::mem::take(&mut member.detached);
        }
        self.update_dns_names(vm, false);
        // There may be no receiver.
        drop(self.ends.send(MemberEnded { vm: vm.clone(), why }));
        // Even if the count is unchanged, this wakes the tasks in `next_vmm`.
        self.keep_alive.send_modify(|keep_alive| keep_alive.detached -= usize::from(was_detached));
    }

    /// Adds or removes the DNS records for the member's name and aliases: `NAME` on the main network, `NAME.NETWORK` on
    /// each extra network, and an IPv6 variant of each.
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

/// Takes a shared lock on the VM's memory reservation, which only counts while some process has one. The process that
/// starts the VM has one too, but the VM outlives it.
pub(super) fn hold_reservation(plan: &BootPlan) -> Result<Option<Reservation>> {
    plan.memory.as_deref().map(|path| memory::hold(path, plan.memory_mib, plan.cpus)).transpose()
}

/// Removes the previous boot's logs, which would be mistaken for output of the new boot.
fn remove_previous_logs(plan: &BootPlan) -> Result<()> {
    [&plan.console, &plan.vmm_log].iter().try_for_each(|path| optional::remove_file(path))
}
