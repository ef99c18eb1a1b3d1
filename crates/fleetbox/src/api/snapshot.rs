//! [`Snapshot`], the handle to a saved VM or cluster: finding it, reading its properties and removing it.
//!
//! Saving and forking are in `vm/snapshot.rs` and `vm/fork.rs`, and in the files of the same names in `cluster/`. Most
//! methods here are synchronous, so they use `now` to block on the operations of the engine, which manages the host's
//! stored snapshots.
//!
//! A *fork* is a VM restored from a snapshot. A *golden* snapshot is one that fleetbox takes by itself after a first
//! boot, so that later starts can skip booting.

use std::borrow::Cow;
use std::time::SystemTime;

#[cfg(doc)]
use crate::ErrorKind;
use crate::base::error::Result;
use crate::base::untrusted::credentials::without_credentials;
use crate::engine::pool::OnHost;
use crate::engine::{Engine, HostPool, now};
use crate::model::agent::Via;
use crate::model::record::SnapshotRecord;
use crate::model::request::{Forking, SnapshotId};
use crate::model::spec::Name;

/// The saved disk, memory and CPU state of a running VM, or of a whole cluster at one instant.
///
/// You can fork any number of VMs from a snapshot, concurrently and from any process. Each fork gets its own identity,
/// as described for [`VmBuilder::warm`](crate::VmBuilder::warm).
///
/// A snapshot is kept in the state directory until you [remove](Snapshot::remove) it. However, if snapshots and image
/// layers together exceed `FLEETBOX_CACHE_GIB`, the least recently used are evicted. A fork only depends on its
/// snapshot until it first stops.
///
/// Restoring memory requires the same version of the same VMM, on the same kind of CPU and kernel. Otherwise, the fork
/// boots from the snapshot's disks as if after a power cut, and a [note](crate::Progress::Note) explains why.
///
/// ```no_run
/// # async fn example() -> fleetbox::Result<()> {
/// use fleetbox::Vm;
///
/// let vm = Vm::start("web").await?;
/// vm.command("apt-get").args(["install", "-y", "nginx"]).sudo().run().await?;
/// let installed = vm.snapshot("nginx").await?;
/// let (a, b) = tokio::try_join!(installed.fork("a")?.start(), installed.fork("b")?.start())?;
/// # drop((a, b));
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct Snapshot {
    pub(crate) engine: Engine,
    id: SnapshotId,
    record: SnapshotRecord,
    /// Whether forks restore the saved memory or boot from the saved disks.
    pub(crate) forking: Forking,
    /// Set if the snapshot was saved through a handle that uses the agent. Its forks then use the agent too.
    pub(crate) via: Option<Via>,
}

impl Snapshot {
    /// Finds the snapshot with that name.
    ///
    /// # Errors
    /// - [`ErrorKind::NotFound`] if there is no such snapshot. The hint suggests the closest name.
    /// - [`ErrorKind::InvalidName`] if the name is invalid.
    /// - [`ErrorKind::SnapshotUnusable`] if the snapshot's record cannot be read.
    pub fn find(name: &str) -> Result<Self> {
        now(Self::on(&HostPool::from_env()?, name))
    }

    /// [`Snapshot::find`] on the given hosts.
    pub(crate) async fn on(hosts: &HostPool, name: &str) -> Result<Self> {
        let OnHost { engine, value: record } =
            hosts.locate(&Name::new(name)?, Engine::snapshot).await?;
        Ok(Self::from_record(&engine, SnapshotId::named(name), record))
    }

    pub(super) fn from_record(engine: &Engine, id: SnapshotId, record: SnapshotRecord) -> Self {
        Self { engine: engine.clone(), id, record, forking: Forking::RestoreOrBoot, via: None }
    }

    pub(crate) fn record(&self) -> &SnapshotRecord {
        &self.record
    }

    /// The remote host or pod that stores the snapshot, or `None` if it is local.
    #[must_use]
    pub fn host(&self) -> Option<String> {
        self.engine.host_name()
    }

    /// The snapshot's name. For a golden snapshot, this is the cache key that warm starts look up.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.id.name.0
    }

    /// Whether this is a golden snapshot, created automatically by a warm start. Golden snapshots cannot be forked by
    /// name.
    #[must_use]
    pub fn is_golden(&self) -> bool {
        self.id.golden
    }

    /// The original names of the saved VMs, in address order.
    #[must_use]
    pub fn members(&self) -> Vec<&str> {
        self.record.members.iter().map(|member| member.record.name.as_str()).collect()
    }

    /// The name of the original cluster, if the snapshot contains all its members.
    #[must_use]
    pub fn cluster(&self) -> Option<&str> {
        self.record.cluster.as_ref().map(Name::as_str)
    }

    /// The first VM's image, as originally specified but with URL credentials removed.
    #[must_use]
    pub fn image(&self) -> Cow<'_, str> {
        let first = self.record.members.first();
        without_credentials(first.map_or("", |member| &member.record.spec.image))
    }

    /// When the snapshot was created, as an RFC 3339 timestamp in UTC.
    #[must_use]
    pub fn created_at(&self) -> &str {
        &self.record.created_at
    }

    /// When a VM was last created from the snapshot or, if none was, when the snapshot was taken.
    #[must_use]
    pub fn last_used(&self) -> SystemTime {
        now(self.engine.snapshot_used(self.id.clone())).unwrap_or(SystemTime::UNIX_EPOCH)
    }

    /// Returns the snapshot's disk usage on the host in bytes, including shared files.
    ///
    /// # Errors
    /// [`ErrorKind::Io`] if the snapshot's files cannot be read.
    pub fn disk_bytes(&self) -> Result<u64> {
        now(self.engine.snapshot_bytes(self.id.clone()))
    }

    /// Removes the snapshot. Forks that have been stopped at least once no longer depend on it.
    ///
    /// # Errors
    /// [`ErrorKind::Conflict`] if a VM restored from the snapshot is still running, and therefore still using its
    /// memory.
    pub fn remove(&self) -> Result<()> {
        now(self.engine.remove_snapshot(self.id.clone()))
    }
}
