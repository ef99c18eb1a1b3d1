//! Owns cutting the power of several members at once.

use futures_util::future::try_join_all;

use super::Cluster;
use crate::api::vm::Vm;
use crate::base::error::Result;

impl Cluster {
    /// Does [`Vm::power_cut`](crate::Vm::power_cut) to these members at one instant: all their monitors are killed before any
    /// is waited for.
    ///
    /// # Errors
    /// Before any work: [`ErrorKind::NotFound`](crate::ErrorKind::NotFound) for an unknown member;
    /// [`ErrorKind::NotRunning`](crate::ErrorKind::NotRunning).
    ///
    /// ```no_run
    /// # async fn example(cluster: fleetbox::Cluster) -> fleetbox::Result<()> {
    /// cluster.blackout(["node-1", "node-2"]).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn blackout<I: IntoIterator<Item: AsRef<str>>>(&self, members: I) -> Result<()> {
        let vms =
            members.into_iter().map(|name| self.vm(name.as_ref())).collect::<Result<Vec<_>>>()?;
        self.client().power_cut(vms.iter().map(|vm| vm.id().name).collect(), None, false).await?;
        try_join_all(vms.iter().map(Vm::power_cut)).await.map(drop)
    }
}
