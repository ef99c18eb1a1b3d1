//! Owns the kernel that a member boots: the one that its own disk asks for, also after a reboot from inside. A VMM
//! starts the same kernel at each reset, so a member whose disk asks for another one gets a new VMM. This file must
//! not know how a disk tells its kernel; `prepare` reads that.

use std::sync::Arc;

use super::{HolderState, Phase, faults};
use crate::base::error::Error;
use crate::base::work;
use crate::disk::kernel;
use crate::holder::backend::contract::BackendVm;
use crate::model::plan::{Boot, BootPlan};
use crate::model::spec::Name;
use crate::model::timeline::TimelineEvent;
use crate::store::memory::Reservation;

impl HolderState {
    /// The plan with the kernel that the VM's disk asks for. Nothing may write to the disk meanwhile.
    pub(super) async fn with_kernel_from_disk(&self, plan: BootPlan) -> BootPlan {
        let Some(boot) = changed_kernel(&plan).await else { return plan };
        if let Some(member) = self.lock().members.get_mut(&plan.vm) {
            member.plan.boot = boot.clone();
        }
        BootPlan { boot, ..plan }
    }

    /// Looks for another kernel after the member was reset. Returns the plan to boot with, if there is one.
    pub(super) async fn new_plan_after_reset(&self, vm: &Name) -> Option<BootPlan> {
        let found = async {
            let (machine, _guard) = self.lock_machine(vm).await?;
            let plan = self.read_running(vm, |member| member.plan.clone())?;
            if self.is_paused(vm) || !matches!(plan.boot, Boot::Kernel { .. }) {
                return Ok(None);
            }
            // The guest must not change its disk while the disk is read.
            machine.pause().await?;
            let boot = changed_kernel(&plan).await;
            if boot.is_none() {
                machine.resume().await?;
            }
            Ok(boot.map(|boot| BootPlan { boot, ..plan }))
        };
        found.await.unwrap_or_else(|e: Error| {
            log::warn!("{vm} keeps its kernel after a reset: {}", e.report());
            None
        })
    }

    /// Boots the member with another VMM and plan, as a part of its reboot. For callers it runs on meanwhile.
    pub(super) async fn replace_vmm(
        self: &Arc<Self>,
        plan: BootPlan,
        old: Arc<dyn BackendVm>,
        memory: Option<Reservation>,
    ) {
        log::info!("{} asked for another kernel, and gets a new monitor", plan.vm);
        let was_held = self.is_held(&plan.vm);
        let (old_ports, ports) = {
            let mut inner = self.lock();
            let new_ports = faults::ports(&plan, |network| inner.new_port(network));
            let (Some(member), Ok(ports)) = (inner.members.get_mut(&plan.vm), new_ports) else {
                return;
            };
            member.phase = Phase::Booting;
            member.plan = plan.clone();
            let old = member.all_ports();
            member.attached.clear();
            member.ports.clone_from(&ports);
            (old, ports)
        };
        let booted = async {
            old.kill().await?;
            drop(old);
            self.remove_ports(&old_ports).await;
            self.extend_faults().await?;
            self.add_ports(&ports).await?;
            self.start_vmm(&plan, &ports).await
        };
        match booted.await {
            Ok(machine) => {
                self.note(Some(&plan.vm), TimelineEvent::Boot);
                self.supervise(&plan.vm, ports, machine.into(), memory);
                // Nothing was there to be killed with the last hold.
                if was_held {
                    self.kill_if_unheld(&plan.vm);
                }
                if let Err(e) = self.extend_faults_or_stop(&plan.vm).await {
                    log::warn!("{} was stopped after its reboot: {}", plan.vm, e.report());
                }
            }
            Err(e) => {
                self.record_end(&plan.vm, format!("it could not boot again: {}", e.report()));
                self.remove_ports(&ports).await;
                self.reapply_faults_or_warn().await;
            }
        }
    }
}

/// The kernel that the VM's disk asks for, if the plan has another one. If the disk cannot tell, the plan stays.
async fn changed_kernel(plan: &BootPlan) -> Option<Boot> {
    let owned_plan = plan.clone();
    let found = work::run("find a kernel", move |_| kernel::of_machine(&owned_plan)).await;
    found.unwrap_or_else(|e| {
        log::warn!("{} boots the kernel that it had before: {}", plan.vm, e.report());
        None
    })
}
