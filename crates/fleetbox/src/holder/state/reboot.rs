//! Makes a member boot the kernel that is selected on its own disk, even when the guest reboots itself.
//!
//! The VMM loads the kernel directly, and starts the same one after every reset, so an upgrade in the guest would have
//! no effect. The holder therefore inspects the disk (see `disk/kernel`) before each boot and after each reset. If a
//! reset reveals another kernel or command line, the member gets a new VMM.
//!
//! Booting through firmware and the guest's boot loader would need none of this, but it takes seconds longer under
//! emulation, and every host would need a firmware.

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
    /// Updates `plan` and the member's stored plan to the kernel that the disk selects. Nothing may write to the disk
    /// meanwhile.
    pub(super) async fn with_kernel_from_disk(&self, plan: BootPlan) -> BootPlan {
        let Some(boot) = changed_kernel(&plan).await else { return plan };
        if let Some(member) = self.lock().members.get_mut(&plan.vm) {
            member.plan.boot = boot.clone();
        }
        BootPlan { boot, ..plan }
    }

    /// Returns a new plan if the disk selects a different kernel after a reset. In that case the VM is left paused, for
    /// [`HolderState::replace_vmm`] to kill.
    pub(super) async fn new_plan_after_reset(&self, vm: &Name) -> Option<BootPlan> {
        let found = async {
            let (machine, _guard) = self.lock_machine(vm).await?;
            let plan = self.read_running(vm, |member| member.plan.clone())?;
            // A paused VM is left alone. After a firmware boot, the guest's own boot loader chooses the kernel.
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

    /// Completes a reboot by replacing the member's VMM. Unless this fails, callers see no end, and the member keeps
    /// its forwarded ports and its holds (the connections that keep it running).
    pub(super) async fn replace_vmm(
        self: &Arc<Self>,
        plan: BootPlan,
        old: Arc<dyn BackendVm>,
        memory: Option<Reservation>,
    ) {
        log::info!("{} rebooted into another kernel, so its VMM is replaced", plan.vm);
        let was_held = self.is_held(&plan.vm);
        // The new VMM gets new network ports, because port numbers are never reused. Hot-plugged NICs are not in the
        // plan, so they end with the old VMM.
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
            // As in `boot`, faults are applied both before the first frame and once the VM is running.
            self.extend_faults().await?;
            self.add_ports(&ports).await?;
            self.start_vmm(&plan, &ports).await
        };
        match booted.await {
            Ok(machine) => {
                self.note(Some(&plan.vm), TimelineEvent::Boot);
                self.supervise(&plan, ports, machine.into(), memory);
                // If the last hold was released during the boot, there was no VM to kill yet. That can only have
                // happened to a member that was held before.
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

/// The kernel that the disk selects, if it differs from the plan's. Also returns `None` if the lookup fails.
async fn changed_kernel(plan: &BootPlan) -> Option<Boot> {
    let owned_plan = plan.clone();
    let found = work::run("find a kernel", move |_| kernel::for_vm(&owned_plan)).await;
    found.unwrap_or_else(|e| {
        log::warn!("{} boots the kernel that it had before: {}", plan.vm, e.report());
        None
    })
}
