//! The local engine's operations for snapshots.

use std::collections::HashSet;
use std::time::SystemTime;

use super::LocalEngine;
use crate::base::error::Result;
use crate::engine::launch::revert;
use crate::engine::snapshot;
use crate::model::record::{SnapshotRecord, VmId};
use crate::model::request::{SnapshotId, StartRequest};
use crate::model::spec::Name;
use crate::ssh::Session;
use crate::store::optional;

impl LocalEngine {
    /// Saves VMs as a snapshot. A local caller passes its `sessions` to avoid new logins. `whole` means that the VMs
    /// are all of their cluster's members.
    pub(in crate::engine) async fn save(
        &self,
        vms: Vec<VmId>,
        sessions: Vec<Session>,
        whole: bool,
        name: Name,
    ) -> Result<SnapshotRecord> {
        snapshot::save_named(&self.paths.open()?, &vms, &sessions, whole, &name).await
    }

    /// Returns a running VM to the snapshot that it was last saved as or created from.
    pub(in crate::engine) async fn revert(
        &self,
        request: StartRequest,
        session: Option<Session>,
    ) -> Result<()> {
        revert::revert(&self.paths.open()?, request, self.progress(), session.as_ref()).await
    }

    /// The snapshot with this name.
    pub(in crate::engine) async fn snapshot(&self, name: Name) -> Result<SnapshotRecord> {
        snapshot::find(&self.paths.open()?, &name)
    }

    /// Lists the user's named snapshots, and the golden ones that fleetbox caches after a first boot.
    pub(in crate::engine) async fn snapshots(
        &self,
    ) -> Result<Vec<Result<(SnapshotId, SnapshotRecord)>>> {
        snapshot::list(&self.paths.open()?)
    }

    /// The names of all named snapshots, including damaged ones.
    pub(in crate::engine) async fn snapshot_names(&self) -> Result<Vec<String>> {
        optional::subdirectories(&self.paths.snapshots())
    }

    /// When the snapshot was last used.
    pub(in crate::engine) async fn snapshot_used(&self, id: SnapshotId) -> Result<SystemTime> {
        Ok(snapshot::last_used(&snapshot::dir(&self.paths, &id)))
    }

    /// The disk space that the snapshot takes.
    pub(in crate::engine) async fn snapshot_bytes(&self, id: SnapshotId) -> Result<u64> {
        snapshot::disk_bytes(snapshot::dir(&self.paths, &id).dir(), &mut HashSet::new())
    }

    /// Deletes a snapshot, unless a VM is running on it.
    pub(in crate::engine) async fn remove_snapshot(&self, id: SnapshotId) -> Result<()> {
        snapshot::remove(&snapshot::dir(&self.paths.open()?, &id))
    }
}
