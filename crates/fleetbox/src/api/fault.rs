//! [`FaultGuard`], which keeps a network or disk fault active until it is healed or dropped.
//!
//! The holder (the process that runs the cluster's VMs) applies the fault, and ties it to the connection that requested
//! it. The guard owns that connection, so it needs no `Drop` code, and the fault also heals if this process is killed.

use std::fmt;

use crate::base::error::{ErrorKind, Result};
use crate::control::client::{Client, FaultHold};
use crate::model::fault::{FaultFilter, FaultKind};
use crate::model::spec::Name;

/// A guard for an active network or disk fault.
///
/// The fault lasts until you call [`FaultGuard::heal`], the guard is dropped, or the process exits, even from
/// `kill -9`. A [kept](FaultGuard::keep) fault lasts until [`Cluster::heal`](crate::Cluster::heal) (for a disk fault,
/// [`Vm::heal_disk`](crate::Vm::heal_disk)), or until the cluster's last member stops.
///
/// Faults can overlap: anything blocked by two faults stays blocked until both are healed. A fault remains active if
/// its member is stopped and restarted.
///
/// ```no_run
/// # async fn example(cluster: fleetbox::Cluster) -> fleetbox::Result<()> {
/// let fault = cluster.isolate("node-1").await?;
/// // … the others elect a new leader …
/// fault.heal().await
/// # }
/// ```
#[must_use = "the fault is healed when this is dropped"]
pub struct FaultGuard {
    client: Client,
    /// The connection that keeps the fault active.
    hold: FaultHold,
}

impl FaultGuard {
    /// Asks the holder to inject a fault. `network` limits a network fault to one of the cluster's networks.
    pub(crate) async fn cause(
        client: Client,
        fault: FaultKind,
        network: Option<&Name>,
    ) -> Result<Self> {
        let hold = client.fault(fault, network).await?;
        Ok(Self { client, hold })
    }

    /// The fault's ID within its cluster, matching [`FaultInfo::id`](crate::FaultInfo::id).
    #[must_use]
    pub fn id(&self) -> u64 {
        self.hold.id
    }

    /// Returns the random seed of a [link](crate::Cluster::link) fault, whether specified or generated, or `None` for a
    /// deterministic fault. With the same seed, the n-th frame in each direction is always treated the same way.
    #[must_use]
    pub fn seed(&self) -> Option<u64> {
        self.hold.seed
    }

    /// Heals the fault and waits for that to take effect. Dropping the guard heals it without waiting. Frames queued on
    /// a slow link are delivered immediately. Does nothing if the fault is already healed.
    ///
    /// # Errors
    /// Fails if the holder cannot be reached, or cannot undo the fault.
    pub async fn heal(self) -> Result<()> {
        match self.client.heal(FaultFilter::One { id: self.hold.id }).await {
            // The holder has exited, and no fault outlives its holder.
            Err(e) if e.kind() == ErrorKind::NotRunning => Ok(()),
            outcome => outcome,
        }
    }

    /// Keeps the fault active after this guard and the process are gone.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if the fault has already been healed.
    pub async fn keep(self) -> Result<()> {
        self.client.keep_fault(self.hold.id).await
    }
}

impl fmt::Debug for FaultGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FaultGuard").field("id", &self.id()).field("seed", &self.seed()).finish()
    }
}
