//! [`Snapshot::fork`], which returns a builder for a new VM that is restored from a snapshot.
//!
//! The builder begins with the saved VM's spec, on the snapshot's host. Nothing is restored until it is started.

use crate::api::snapshot::Snapshot;
use crate::api::vm::builder::VmBuilder;
use crate::base::error::{Error, Result};
use crate::model::record::SnapshotMemberId;
use crate::model::request::Origin;
use crate::model::spec::Name;

impl Snapshot {
    /// Returns a builder for a new VM restored from this single-VM snapshot. The fork inherits the CPU count, memory
    /// size and disk size. If you change them, the start fails with
    /// [`ErrorKind::InvalidSpec`](crate::ErrorKind::InvalidSpec).
    ///
    /// # Errors
    /// [`ErrorKind::InvalidSpec`](crate::ErrorKind::InvalidSpec) if the snapshot contains several VMs. Use
    /// [`Snapshot::fork_cluster`] instead.
    pub fn fork(&self, vm: impl Into<String>) -> Result<VmBuilder> {
        let [member] = self.record().members.as_slice() else {
            let members = self.members().join(", ");
            return Err(Error::refused(
                format!("the snapshot {} contains more than one VM: {members}", self.name()),
                "fork it as a cluster",
            ));
        };
        let origin = self.origin(&member.record.name)?;
        // The fork runs on the snapshot's host. Unless the caller chooses SSH, a VM that was used through the guest
        // agent is used that way again.
        let builder = VmBuilder::new(vm.into()).on(&self.engine).default_via(self.via);
        Ok(builder.restored(&member.record.spec, origin))
    }

    /// Returns the `Origin` that tells a start to restore the saved VM `vm`. Fails for a golden snapshot, which
    /// fleetbox takes by itself to speed up later starts.
    pub(crate) fn origin(&self, vm: &Name) -> Result<Origin> {
        if self.is_golden() {
            return Err(Error::refused(
                format!("{} is a golden snapshot, which cannot be forked", self.name()),
                "warm starts use golden snapshots automatically",
            ));
        }
        let snapshot = Name::new(self.name())?;
        // `forking` says whether the fork restores the saved memory or boots from the saved disks.
        Ok(Origin::Snapshot(SnapshotMemberId { snapshot, vm: vm.clone() }, self.forking))
    }
}
