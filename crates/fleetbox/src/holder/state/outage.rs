//! Pauses or powers off members temporarily, and brings them back.
//!
//! The request handler keeps an [`OutageState`] until the caller hangs up, and then passes it to `end_outage`. A member
//! that was off boots from the plan that it ran with. No member is created or reconfigured here.
//!
//! The caller could pause and resume a member with two requests, but if it were killed in between, the member would
//! stay paused. An outage ends with its connection, so it also ends when the caller dies.
//!
//! A member that is off for an outage is marked as *away*. A *hold* keeps a member, or the holder process itself, alive
//! for a caller, and a *detached* member runs without one.

use std::sync::Arc;
use std::time::Duration;

use super::lifecycle::hold_reservation;
use super::{HoldGuard, HolderState, Phase};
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
        /// Keeps the holder alive, since it would exit without VMs.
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
                let off = self.prepare_outage(vm)?;
                let vms = std::slice::from_ref(vm);
                self.take_away(vms, self.stop(vm, Duration::ZERO)).await?;
                Ok(off)
            }
        }
    }

    /// Cuts the power of several members at once. All VMMs are killed before any is awaited, so that no member has time
    /// to react to another's death. If the cut `lasts`, returns an outage for each member, whose end boots it again.
    /// Otherwise the members simply stay off. `seed` selects the unflushed blocks that survive on durable disks, which
    /// otherwise lose them all.
    pub(in crate::holder) async fn cut_power(
        self: &Arc<Self>,
        vms: &[Name],
        seed: Option<u64>,
        lasts: bool,
    ) -> Result<Vec<(Name, OutageState)>> {
        let machines = vms.iter().map(|vm| self.machine(vm)).collect::<Result<Vec<_>>>()?;
        let mut outages = Vec::new();
        if lasts {
            for vm in vms {
                let outage = self.prepare_outage(vm)?;
                outages.push((vm.clone(), outage));
            }
        }
        // Without a hold, the holder would exit with its last VM, while the disks are still writing the surviving
        // blocks.
        let _holding = self.hold(None);
        let disks: Vec<_> =
            machines.iter().flat_map(|it| it.durable_disks().into_values()).collect();
        if let Some(seed) = seed {
            // Derive a seed for each disk, so that they do not all make the same choices.
            for (number, disk) in (0..).zip(&disks) {
                disk.keep_at_power_cut(splitmix::after(seed, number));
            }
        }
        let cut = async {
            try_join_all(vms.iter().map(|vm| self.stop(vm, Duration::ZERO))).await?;
            try_join_all(disks.iter().map(|disk| disk.closed())).await.map(drop)
        };
        self.take_away(if lasts { vms } else { &[] }, cut).await?;
        Ok(outages)
    }

    /// Marks members as away and then runs `stop`, so that their ends neither close their forwarded ports nor remove
    /// their files. If `stop` fails, no outage exists that would bring them back, so the marks are removed again.
    async fn take_away(&self, vms: &[Name], stop: impl Future<Output = Result<()>>) -> Result<()> {
        for vm in vms {
            if let Some(member) = self.lock().members.get_mut(vm) {
                member.away = true;
            }
        }
        let Err(error) = stop.await else { return Ok(()) };
        for vm in vms {
            self.clear_away(vm);
            self.remove_if_done(vm).await;
        }
        Err(error)
    }

    /// If the member has ended, this also closes the forwards that were kept for its return.
    fn clear_away(&self, vm: &Name) {
        if let Some(member) = self.lock().members.get_mut(vm) {
            member.away = false;
            if matches!(member.phase, Phase::Ended(_)) {
                member.forwards.clear();
            }
        }
    }

    /// Collects what a running member needs to boot again. The member itself is not changed.
    fn prepare_outage(self: &Arc<Self>, vm: &Name) -> Result<OutageState> {
        let (plan, detached) =
            self.read_running(vm, |member| (Box::new(member.plan.clone()), member.detached))?;
        let memory = hold_reservation(&plan)?;
        let hold = self.hold(None).ok_or_else(|| Error::not_running(vm.as_str()))?;
        Ok(OutageState::Off { plan, detached, memory, hold })
    }

    /// Resumes or boots the member, unless it is already running or no longer needed.
    pub(in crate::holder) async fn end_outage(
        self: &Arc<Self>,
        vm: &Name,
        state: OutageState,
    ) -> Result<()> {
        match state {
            OutageState::Paused => self.resume_if_paused(vm).await,
            OutageState::Off { plan, detached, memory, hold } => {
                // Keep both until the member has its own reservation and keeps the holder alive again.
                let kept = (memory, hold);
                let booted = self.boot_again(vm, *plan, detached).await;
                drop(kept);
                booted
            }
        }
    }

    async fn boot_again(
        self: &Arc<Self>,
        vm: &Name,
        mut plan: BootPlan,
        detached: bool,
    ) -> Result<()> {
        // Removing a member takes this lock too, so the member cannot boot while it is being removed.
        let _cluster = lock::lock(&self.dir.lock(), || ()).await?;
        let member = self.dir.member(vm);
        // Without a record, the member was removed during the outage.
        let Some(record) = VmRecord::read(&member)? else { return Ok(()) };
        // A caller that has since died may have begun to restore the member. Let that finish first.
        self.wait_while_booting(vm).await;
        if self.keep_alive.borrow().closing {
            return Ok(());
        }
        // `machine` fails unless the member is running, which it is if another caller has started or restored it
        // meanwhile. If it is off and nobody needs it any more, do the cleanup that was skipped while it was away.
        if !(self.is_held(vm) || detached) && self.machine(vm).is_err() {
            self.clear_away(vm);
            return cleanup::remove_if_done(&member).map(drop);
        }
        if self.machine(vm).is_err() {
            // Reverting to a snapshot is an outage too. A revert that failed has already switched the member to its
            // snapshot's disk, so the plan's layers may be stale.
            plan.layers = record.layers.iter().map(|layer| member.layer(layer)).collect();
            self.boot(plan).await?;
        }
        // `boot` leaves both steps to this function: the member's end cleared `detached`, and the last hold may have
        // been released during the boot.
        if detached {
            return self.detach(vm);
        }
        self.kill_if_unheld(vm);
        Ok(())
    }
}
