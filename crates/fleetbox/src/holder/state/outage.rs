//! Owns outages: members that are paused or off for a while, and how they run again afterwards. It must not make or
//! change a member: the plan that ran is booted again.

use std::sync::Arc;
use std::time::Duration;

use super::lifecycle::hold_reservation;
use super::{HoldGuard, HolderState};
use crate::base::erased::join::try_join_all;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::splitmix;
use crate::control::message::Outage;
use crate::holder::cleanup;
use crate::model::plan::BootPlan;
use crate::model::record::VmRecord;
use crate::model::spec::Name;
use crate::store::lock;
use crate::store::memory::Reservation;

/// A member's state during an outage, with what it needs to run again.
pub(in crate::holder) enum OutageState {
    Paused,
    Off {
        plan: Box<BootPlan>,
        detached: bool,
        /// The reservation is kept, so that no other VM gets the memory during the outage.
        memory: Option<Reservation>,
        /// The holder is held, because a holder without VMs would exit.
        hold: HoldGuard,
    },
}

impl HolderState {
    /// Pauses the member or cuts its power.
    pub(in crate::holder) async fn begin_outage(
        self: &Arc<Self>,
        vm: &Name,
        outage: Outage,
    ) -> Result<OutageState> {
        self.machine(vm)?;
        match outage {
            Outage::Paused if self.is_paused(vm) => {
                Err(Error::new(ErrorKind::Conflict, "the VM is already paused")
                    .vm(vm.as_str())
                    .hint(format!("resume it: `fleetbox fault resume {vm}`")))
            }
            Outage::Paused => {
                self.set_paused(vm, true).await?;
                Ok(OutageState::Paused)
            }
            Outage::Off => {
                let off = self.mark_away(vm)?;
                self.stop(vm, Duration::ZERO).await?;
                Ok(off)
            }
        }
    }

    /// Kills all VMMs before it waits for any. Returns the outages, if the cut `lasts`.
    pub(in crate::holder) async fn cut_power(
        self: &Arc<Self>,
        vms: &[Name],
        seed: Option<u64>,
        lasts: bool,
    ) -> Result<Vec<(Name, OutageState)>> {
        let machines = vms.iter().map(|vm| self.machine(vm)).collect::<Result<Vec<_>>>()?;
        let off = vms.iter().filter(|_| lasts).map(|vm| Ok((vm.clone(), self.mark_away(vm)?)));
        let off = off.collect::<Result<_>>()?;
        // The holder would exit with its last VM, while the disks still write the blocks that they keep.
        let _holding = self.hold(None);
        let disks: Vec<_> =
            machines.iter().flat_map(|it| it.durable_disks().into_values()).collect();
        if let Some(seed) = seed {
            for (number, disk) in (0..).zip(&disks) {
                disk.keep_at_power_cut(splitmix::after(seed, number));
            }
        }
        try_join_all(vms.iter().map(|vm| self.stop(vm, Duration::ZERO))).await?;
        try_join_all(disks.iter().map(|disk| disk.closed())).await?;
        Ok(off)
    }

    fn mark_away(self: &Arc<Self>, vm: &Name) -> Result<OutageState> {
        let (plan, detached) =
            self.read_running(vm, |member| (Box::new(member.plan.clone()), member.detached))?;
        if let Some(member) = self.lock().members.get_mut(vm) {
            member.away = true;
        }
        let memory = hold_reservation(&plan)?;
        let hold = self.hold(None).ok_or_else(|| Error::not_running(vm.as_str()))?;
        Ok(OutageState::Off { plan, detached, memory, hold })
    }

    /// Lets the member run again, unless it runs already or nobody needs it any more.
    pub(in crate::holder) async fn end_outage(
        self: &Arc<Self>,
        vm: &Name,
        state: OutageState,
    ) -> Result<()> {
        let (plan, detached, kept) = match state {
            OutageState::Paused => return self.resume_if_paused(vm).await,
            OutageState::Off { plan, detached, memory, hold } => (plan, detached, (memory, hold)),
        };
        let booted = self.boot_again(vm, *plan, detached).await;
        drop(kept);
        booted
    }

    async fn boot_again(
        self: &Arc<Self>,
        vm: &Name,
        mut plan: BootPlan,
        detached: bool,
    ) -> Result<()> {
        // A caller that removes the member has this lock; the member must not start again under it.
        let _cluster = lock::lock(&self.dir.lock(), || ()).await?;
        let member = self.dir.member(vm);
        let Some(record) = VmRecord::read(&member)? else { return Ok(()) };
        // A caller who died may have begun to restore the member.
        self.wait_while_booting(vm).await;
        if self.life.borrow().closing {
            return Ok(());
        }
        if !(self.is_held(vm) || detached) && self.machine(vm).is_err() {
            if let Some(member) = self.lock().members.get_mut(vm) {
                member.away = false;
                member.forwards.clear();
            }
            return cleanup::remove_if_done(&member).map(drop);
        }
        if self.machine(vm).is_err() {
            // A revert that failed has given the member the disk of its snapshot.
            plan.layers = record.layers.iter().map(|layer| member.layer(layer)).collect();
            self.boot(plan).await?;
        }
        if detached {
            return self.detach(vm);
        }
        self.kill_if_unheld(vm);
        Ok(())
    }
}
