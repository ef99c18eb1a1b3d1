//! Implements [`Cluster::blackout`], which cuts the power of several members at the same instant.

use super::Cluster;
use crate::api::vm::Vm;
use crate::api::vm::watcher::save_findings_before_cut;
use crate::base::erased::join::try_join_all;
use crate::base::error::Result;

impl Cluster {
    /// Cuts the power to several members simultaneously, as with [`Vm::power_cut`]. fleetbox kills all their VMMs
    /// before waiting for any of them to exit.
    ///
    /// # Errors
    /// These are checked up front:
    /// - [`ErrorKind::NotFound`](crate::ErrorKind::NotFound) for an unknown member.
    /// - [`ErrorKind::NotRunning`](crate::ErrorKind::NotRunning) if the VM is not running.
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
        // A power cut can lose the guests' journals, so collect their health problems first.
        Box::pin(save_findings_before_cut(&vms)).await;

        // Separate requests would let some members outlive others, so one request kills all the VMMs. `None` keeps no
        // unflushed blocks, and `false` leaves the members off.
        let names = vms.iter().map(|vm| vm.id().name).collect();
        self.client().power_cut(names, None, false).await?;

        // The VMs are already off, but their handles do not know that. This second cut makes each close its
        // connections.
        try_join_all(vms.iter().map(Vm::power_cut)).await.map(drop)
    }
}
