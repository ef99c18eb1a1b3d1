//! Implements [`Cluster::snapshot`], which saves all members at the same instant. It shares its implementation with
//! snapshots of a single VM, and `fork` restores the result.

use super::Cluster;
use crate::api::snapshot::Snapshot;
use crate::api::vm;
use crate::base::error::Result;

impl Cluster {
    /// Takes a snapshot of all of this handle's members at the same instant. Use [`Snapshot::fork_cluster`] to create
    /// new clusters from it.
    ///
    /// Data sent between members before that instant has either arrived in the snapshot or is lost, as on a real
    /// network. All members pause for a fraction of a second and then continue. Otherwise, this behaves like
    /// [`Vm::snapshot`](crate::Vm::snapshot).
    ///
    /// # Errors
    /// Same as [`Vm::snapshot`](crate::Vm::snapshot). If a member is not running, the call fails with
    /// [`ErrorKind::NotRunning`](crate::ErrorKind::NotRunning) (checked up front).
    ///
    /// ```no_run
    /// # async fn example(cluster: fleetbox::Cluster) -> fleetbox::Result<()> {
    /// let formed = cluster.snapshot("formed").await?;
    /// let other = formed.fork_cluster("other")?.start().await?;
    /// # drop(other);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn snapshot(&self, name: &str) -> Result<Snapshot> {
        let vms = self.lock_if_open()?.vms.clone();
        // `true` marks it as a snapshot of a whole cluster.
        vm::snapshot::save(self.engine(), &vms, true, name).await
    }
}
