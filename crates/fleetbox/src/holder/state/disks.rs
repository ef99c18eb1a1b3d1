//! Attaches, detaches and grows the disks of a running member, and looks up its *durable* disks, which lose their
//! unflushed writes in a power cut.
//!
//! Each change also updates the member's boot plan, so that it survives a snapshot or another boot. Disk files are
//! never created or removed here.

use std::sync::Arc;

use super::HolderState;
use crate::base::error::Result;
use crate::holder::backend::block::DurableDisk;
use crate::model::disk::{DiskPlan, not_durable_error};
use crate::model::plan::BootPlan;
use crate::model::spec::Name;

impl HolderState {
    pub(in crate::holder) async fn attach_disk(&self, vm: &Name, disk: DiskPlan) -> Result<()> {
        let (machine, _guard) = self.lock_machine(vm).await?;
        if self.read_running(vm, |member| member.plan.disks.contains(&disk))? {
            return Ok(());
        }
        machine.attach_disk(&disk).await?;
        self.change_plan(vm, |plan| plan.disks.push(disk)).await?;
        // A fault that names this disk may be left from before it was detached. `change_plan` only warns if it cannot
        // apply that fault, so try again, and stop the VM rather than let a test run without it.
        self.extend_faults_or_stop(vm).await
    }

    pub(in crate::holder) async fn detach_disk(&self, vm: &Name, name: &Name) -> Result<()> {
        let (machine, _guard) = self.lock_machine(vm).await?;
        let disks = self.read_running(vm, |member| member.plan.disks.clone())?;
        let Some(disk) = disks.iter().find(|disk| disk.placed.name == *name) else { return Ok(()) };
        machine.detach_disk(disk).await?;
        self.change_plan(vm, |plan| plan.disks.retain(|other| other != disk)).await
    }

    pub(in crate::holder) async fn grow_disk(&self, vm: &Name, bytes: u64) -> Result<()> {
        let (machine, _guard) = self.lock_machine(vm).await?;
        machine.grow_disk(bytes).await?;
        self.change_plan(vm, |plan| plan.disk_bytes = bytes).await
    }

    pub(in crate::holder) fn durable_disk(
        &self,
        vm: &Name,
        disk: &str,
    ) -> Result<Arc<DurableDisk>> {
        self.machine(vm)?.durable_disks().remove(disk).ok_or_else(|| not_durable_error(disk))
    }

    pub(in crate::holder) fn durable_disks(&self, vm: &Name) -> Result<Vec<Arc<DurableDisk>>> {
        Ok(self.machine(vm)?.durable_disks().into_values().collect())
    }

    /// Changes the plan, and applies the faults to its disks. Returns an error if the VM has ended meanwhile.
    async fn change_plan(&self, vm: &Name, change: impl FnOnce(&mut BootPlan)) -> Result<()> {
        // Backend calls on a VM that has ended succeed without effect, so check that it is still running.
        self.machine(vm)?;
        if let Some(member) = self.lock().members.get_mut(vm) {
            change(&mut member.plan);
        }
        self.reapply_faults_or_warn().await;
        Ok(())
    }
}
