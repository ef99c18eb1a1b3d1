//! Owns saving a [`Vm`] as a snapshot and taking it back to one. It must not know what can be made from a snapshot:
//! [`Snapshot`] does.

use std::slice;

use super::{State, Vm};
use crate::base::env;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::progress::Progress;
use crate::engine::launch;
use crate::engine::snapshot::{self, SaveSource, Snapshot};
use crate::model::record::{SnapshotOf, VmRecord};
use crate::model::spec::Name;
use crate::ssh::Session;
use crate::store::paths::{ClusterPaths, Paths};
use crate::store::record;

impl Vm {
    /// Saves the running machine, with its disk and memory, as a snapshot with this name. The guest is slower for some
    /// seconds, then stops for a fraction of a second, and then runs on. Its calendar timers (`systemd.timer`) do not
    /// fire meanwhile. The guest needs Python 3, which every cloud image has.
    ///
    /// If the future is dropped early, there is no snapshot and the machine runs on.
    ///
    /// # Errors
    /// [`ErrorKind::NotRunning`]; [`ErrorKind::Conflict`] if
    /// there is a snapshot with this name; [`ErrorKind::Unsupported`] if the backend
    /// lacks [`Capabilities::snapshot`](crate::Capabilities); [`ErrorKind::NoSpace`].
    pub async fn snapshot(&self, name: &str) -> Result<Snapshot> {
        save(slice::from_ref(self), None, name).await
    }

    /// Takes the VM back to the moment when it was last [saved](Vm::snapshot), or else to the snapshot that it was made
    /// from. Its disk and memory are as they were then; its name, address, keys and clock do not change. Running
    /// commands and open connections are lost, but this handle stays valid. The snapshot must still exist. If its memory
    /// cannot be restored here, the VM boots from its disks, as after a power cut, and a warning is logged.
    ///
    /// If the future is dropped early, the VM runs, either reverted or not.
    ///
    /// # Errors
    /// [`ErrorKind::NotRunning`]; [`ErrorKind::NotFound`] if
    /// there is no snapshot; [`ErrorKind::SnapshotUnusable`].
    ///
    /// ```no_run
    /// # async fn example(vm: fleetbox::Vm) -> fleetbox::Result<()> {
    /// vm.snapshot("before").await?;
    /// vm.command("rm").args(["-r", "/usr"]).sudo().output().await?;
    /// vm.revert().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn revert(&self) -> Result<()> {
        self.revert_with_progress(|_| ()).await
    }

    /// [`Vm::revert`] with a function that gets its notes, such as why the VM boots instead of being restored.
    ///
    /// # Errors
    /// The errors of [`Vm::revert`].
    pub async fn revert_with_progress(
        &self,
        progress: impl Fn(Progress) + Send + Sync + 'static,
    ) -> Result<()> {
        self.ready_to_save().await?;
        let request = Vm::builder(self.name()).on_progress(progress).request()?;
        let (cluster, client) = (self.cluster_paths(), &self.inner.client);
        let reverted = launch::revert(request, cluster, client, self.session()).await;
        reverted.map_err(|e| self.mine(e))
    }

    async fn ready_to_save(&self) -> Result<()> {
        self.able("save a machine", |can| can.snapshot)?;
        if self.state().await? == State::Stopped {
            return Err(Error::not_running(self.name()));
        }
        Ok(())
    }

    /// Records the snapshot that [`Vm::revert`] goes back to.
    fn note_snapshot(&self, snapshot: Name) -> Result<()> {
        let member = self.member();
        let Some(record) = VmRecord::read(&member)? else { return Ok(()) };
        let of = SnapshotOf { snapshot, vm: record.name.clone() };
        VmRecord { snapshot: Some(of), ..record }.write(&member)
    }

    pub(crate) fn record(&self) -> &VmRecord {
        &self.inner.record
    }

    /// The record as it is now. The disks in [`Vm::record`] are outdated after a revert, for example.
    pub(super) fn current_record(&self) -> Result<VmRecord> {
        let read = VmRecord::read(&self.member()).map_err(|e| self.mine(e))?;
        Ok(read.unwrap_or_else(|| self.record().clone()))
    }

    pub(crate) fn session(&self) -> &Session {
        &self.inner.session
    }

    pub(crate) fn cluster_paths(&self) -> &ClusterPaths {
        &self.inner.cluster
    }
}

/// Saves the machines as they are at the same instant, as a snapshot with this name. `whole` is their cluster if all of
/// it is saved.
pub(crate) async fn save(vms: &[Vm], whole: Option<Name>, name: &str) -> Result<Snapshot> {
    let name = Name::new(name)?;
    env::cache_bytes()?;
    for vm in vms {
        vm.ready_to_save().await?;
    }
    let Some(first) = vms.first() else {
        return Err(Error::new(ErrorKind::NotFound, "the cluster has no members to save"));
    };
    if whole.is_some() {
        // No handle has a member whose record cannot be read, and the snapshot would lack it.
        record::members(first.cluster_paths())?
            .into_iter()
            .try_for_each(|member| member.map(drop))?;
    }
    let paths = Paths::from_env()?;
    let target = paths.snapshot(&name);
    let source =
        |vm: &Vm| Ok(SaveSource { record: vm.current_record()?, session: vm.session().clone() });
    let sources = vms.iter().map(source).collect::<Result<_>>()?;
    let is_single = whole.is_none();
    let saved = snapshot::save(first.cluster_paths(), sources, whole, false, &target).await;
    let record = saved.map_err(|e| if is_single { first.mine(e) } else { e })?;
    for vm in vms {
        vm.note_snapshot(name.clone())?;
    }
    snapshot::keep_within_budget(&paths, target.dir())?;
    Ok(Snapshot::of(name.to_string(), target, record, false))
}
