//! Owns saving a whole [`Cluster`]. It must not know what can be made from a snapshot: [`Snapshot`] does.

use super::Cluster;
use crate::api::snapshot::Snapshot;
use crate::api::vm;
use crate::base::error::Result;

impl Cluster {
    /// Saves all members of the handle as they are at the same instant. Data that one member had sent to another by
    /// then has either arrived in the snapshot or is lost, as on a real network. All members are stopped for a fraction
    /// of a second and then run on. [`Snapshot::fork_cluster`] makes another cluster from the snapshot. Everything else
    /// is as in [`Vm::snapshot`](crate::Vm::snapshot).
    ///
    /// # Errors
    /// The errors of [`Vm::snapshot`](crate::Vm::snapshot). If a member does not run, the call fails with
    /// [`ErrorKind::NotRunning`](crate::ErrorKind::NotRunning) before any work.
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
        let vms = self.open()?.vms.clone();
        vm::snapshot::save(self.engine(), &vms, true, name).await
    }
}
