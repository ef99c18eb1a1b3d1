//! Owns [`Snapshot`], the handle of saved machines.

use std::borrow::Cow;
use std::time::SystemTime;

#[cfg(doc)]
use crate::ErrorKind;
use crate::base::error::Result;
use crate::base::untrusted::credentials::without_credentials;
use crate::engine::pool::OnHost;
use crate::engine::{Engine, HostPool, now};
use crate::model::record::SnapshotRecord;
use crate::model::request::SnapshotId;
use crate::model::spec::Name;

/// Saved machines: the disk, memory and processors of one running VM, or of all members of a cluster at one instant.
/// Any number of VMs can be forked from a snapshot, at once and in any process. Each has an identity of its own, as
/// [`VmBuilder::warm`](crate::VmBuilder::warm) describes.
///
/// A snapshot stays in the state root until it is [removed](Snapshot::remove). If all snapshots and image layers
/// together take more than `FLEETBOX_CACHE_GIB`, the least recently used ones are removed, too. A forked VM needs the
/// snapshot only until the VM is stopped for the first time. Only the same version of the same monitor can restore a
/// snapshot's memory, on a processor and kernel of the same kind. Elsewhere a fork boots from the snapshot's disks, as
/// after a power cut, and a [note](crate::Progress::Note) says why.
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
    /// Whether a fork may boot if the memory cannot be restored.
    pub(crate) may_boot: bool,
}

impl Snapshot {
    /// Finds the snapshot with that name.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if there is none, with the most similar name as hint; [`ErrorKind::InvalidName`];
    /// [`ErrorKind::SnapshotUnusable`] if its record cannot be read.
    pub fn find(name: &str) -> Result<Self> {
        now(Self::on(&HostPool::from_env()?, name))
    }

    pub(crate) async fn on(hosts: &HostPool, name: &str) -> Result<Self> {
        let OnHost { engine, value: record } =
            hosts.locate(&Name::new(name)?, Engine::snapshot).await?;
        Ok(Self::of(&engine, (SnapshotId::named(name), record)))
    }

    pub(super) fn of(engine: &Engine, (id, record): (SnapshotId, SnapshotRecord)) -> Self {
        Self { engine: engine.clone(), id, record, may_boot: true }
    }

    pub(crate) fn record(&self) -> &SnapshotRecord {
        &self.record
    }

    /// The remote host or pod that has the snapshot; `None` for a local one.
    #[must_use]
    pub fn host(&self) -> Option<String> {
        self.engine.host_name()
    }

    /// The snapshot's name. For a golden machine this is the key by which warm starts find it.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.id.name.0
    }

    /// Whether warm starts made this snapshot for themselves. Such a snapshot cannot be forked by name.
    #[must_use]
    pub fn is_golden(&self) -> bool {
        self.id.golden
    }

    /// The names that the saved machines had, in the order of their addresses.
    #[must_use]
    pub fn members(&self) -> Vec<&str> {
        self.record.members.iter().map(|member| member.record.name.as_str()).collect()
    }

    /// The cluster that the snapshot was made of, if the snapshot has all its members.
    #[must_use]
    pub fn cluster(&self) -> Option<&str> {
        self.record.cluster.as_ref().map(Name::as_str)
    }

    /// The image of the first machine, as the caller named it, without the credentials of a URL.
    #[must_use]
    pub fn image(&self) -> Cow<'_, str> {
        let first = self.record.members.first();
        without_credentials(first.map_or("", |member| &member.record.spec.image))
    }

    /// The time at which the snapshot was made, in RFC 3339 form and in UTC.
    #[must_use]
    pub fn created_at(&self) -> &str {
        &self.record.created_at
    }

    /// The time at which the snapshot was made, or at which a VM was last made from it.
    #[must_use]
    pub fn last_used(&self) -> SystemTime {
        now(self.engine.snapshot_used(self.id.clone())).unwrap_or(SystemTime::UNIX_EPOCH)
    }

    /// The space that the snapshot takes on the host's disk, in bytes. This includes files that it shares with others.
    ///
    /// # Errors
    /// [`ErrorKind::Io`].
    pub fn disk_bytes(&self) -> Result<u64> {
        now(self.engine.snapshot_bytes(self.id.clone()))
    }

    /// Removes the snapshot. VMs that were forked from it and have been stopped since do not need it.
    ///
    /// # Errors
    /// [`ErrorKind::Conflict`] while a VM runs that was restored from it, because that VM still uses the snapshot's
    /// memory.
    pub fn remove(&self) -> Result<()> {
        now(self.engine.remove_snapshot(self.id.clone()))
    }
}
