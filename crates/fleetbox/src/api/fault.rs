//! Owns [`FaultGuard`], which keeps a fault of a network or a disk active until it is healed or dropped. It must not
//! cause a fault itself; the holder does.

use std::fmt;

use crate::base::error::{ErrorKind, Result};
use crate::control::client::{Client, FaultHold};
use crate::model::fault::{FaultFilter, FaultKind};
use crate::model::spec::Name;

/// An active fault of a cluster's network or of a disk. It lasts until [`FaultGuard::heal`], until this guard is
/// dropped, or until the process exits, even by `kill -9`. A [kept](FaultGuard::keep) fault lasts until
/// [`Cluster::heal`](crate::Cluster::heal), or until no member of the cluster runs any more.
///
/// Faults may overlap: what two of them forbid is allowed again when both are healed. A fault stays active when its
/// member is stopped and started again.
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
    hold: FaultHold,
}

impl FaultGuard {
    pub(crate) async fn cause(
        client: Client,
        fault: FaultKind,
        network: Option<&Name>,
    ) -> Result<Self> {
        let hold = client.fault(fault, network).await?;
        Ok(Self { client, hold })
    }

    /// The fault's number in its cluster, the same as [`FaultInfo::id`](crate::FaultInfo::id).
    #[must_use]
    pub fn id(&self) -> u64 {
        self.hold.id
    }

    /// The random seed of a [link](crate::Cluster::link) fault, whether it was given or drawn. With the same seed, the
    /// n-th frame in each direction is treated the same. `None` for faults without randomness.
    #[must_use]
    pub fn seed(&self) -> Option<u64> {
        self.hold.seed
    }

    /// Heals the fault, and returns when that is done. Dropping the guard does the same without waiting. Frames that a
    /// slow link delays arrive at once. Does nothing if the fault is already healed.
    ///
    /// # Errors
    /// If the holder cannot be reached, or cannot undo the fault.
    pub async fn heal(self) -> Result<()> {
        match self.client.heal(FaultFilter::One { id: self.hold.id }).await {
            // Without a holder there is no network, and no fault.
            Err(e) if e.kind() == ErrorKind::NotRunning => Ok(()),
            healed => healed,
        }
    }

    /// Keeps the fault active after this guard and the process are gone.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if the fault was healed meanwhile.
    pub async fn keep(self) -> Result<()> {
        self.client.keep_fault(self.hold.id).await
    }
}

impl fmt::Debug for FaultGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FaultGuard").field("id", &self.id()).field("seed", &self.seed()).finish()
    }
}
