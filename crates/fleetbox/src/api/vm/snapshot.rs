//! Saves running VMs as a [`Snapshot`], and reverts a [`Vm`] to its snapshot.
//!
//! The engine, which manages the VM's host, does both. It gets the handles' sessions, so that it can reuse their
//! connections to the guests. Creating new VMs from a snapshot is in `fork`.

use std::slice;

use super::{State, Vm};
#[cfg(doc)]
use crate::ErrorKind;
use crate::api::snapshot::Snapshot;
use crate::base::error::{Error, Result};
use crate::base::progress::{Progress, ProgressSink};
use crate::engine::Engine;
use crate::model::agent::Via;
use crate::model::request::SnapshotId;
use crate::model::spec::Name;

impl Vm {
    /// Saves the running VM's disk and memory as a named snapshot.
    ///
    /// The guest slows down for a few seconds, pauses for a fraction of a second, and then continues. Its calendar
    /// timers (`systemd.timer`) do not fire during this time. The guest needs Python 3, which every cloud image
    /// includes.
    ///
    /// If the future is dropped early, no snapshot is created and the VM keeps running.
    ///
    /// # Errors
    /// - [`ErrorKind::NotRunning`] if the VM is not running.
    /// - [`ErrorKind::Conflict`] if there is a snapshot with this name.
    /// - [`ErrorKind::Unsupported`] if the backend lacks [`Capabilities::snapshot`](crate::Capabilities).
    /// - [`ErrorKind::NoSpace`] if there is not enough disk space.
    pub async fn snapshot(&self, name: &str) -> Result<Snapshot> {
        // `false`: the snapshot is of a single VM, not of a whole cluster.
        save(self.engine(), slice::from_ref(self), false, name)
            .await
            .map_err(|e| self.label_error(e))
    }

    /// Reverts the VM to its latest [snapshot](Vm::snapshot) or, if it has none, to the snapshot it was forked from.
    /// The snapshot must still exist.
    ///
    /// Disk and memory are restored, while the name, address, keys and clock are unchanged. Running commands and open
    /// connections are lost, but this handle stays valid. If the memory cannot be restored on this host, the VM boots
    /// from the saved disks as if after a power cut, and a warning is logged.
    ///
    /// If the future is dropped early, the VM keeps running and may or may not have been reverted.
    ///
    /// # Errors
    /// - [`ErrorKind::NotRunning`] if the VM is not running.
    /// - [`ErrorKind::NotFound`] if there is no snapshot.
    /// - [`ErrorKind::SnapshotUnusable`] if the snapshot cannot be used.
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

    /// Like [`Vm::revert`], but passes notes to a callback, such as why the VM is booting instead of being restored.
    ///
    /// # Errors
    /// Same as [`Vm::revert`].
    pub async fn revert_with_progress(
        &self,
        progress: impl Fn(Progress) + Send + Sync + 'static,
    ) -> Result<()> {
        self.check_can_snapshot().await?;
        // The revert discards the guest's recent logs, so a test's health check must search them first.
        self.save_findings().await;

        // A revert restores the VM as a start would, so the engine takes a start request. Like any such request, it
        // goes through `send_files`, which uploads the files that it names if the host is remote.
        let request = self.builder_for_restart().request()?;
        let engine = self.engine().with_progress([ProgressSink::new(progress)]);
        let request = engine.send_files(request).await?;
        engine.revert(request, Some(self.session().clone())).await.map_err(|e| self.label_error(e))
    }

    /// Fails unless the backend supports snapshots, and the VM is running or paused.
    async fn check_can_snapshot(&self) -> Result<()> {
        self.require_capability("snapshot a VM", |can| can.snapshot)?;
        if self.state().await? == State::Stopped {
            return Err(Error::not_running(self.name()));
        }
        Ok(())
    }
}

/// Saves the VMs at one instant, as a snapshot with this name.
pub(crate) async fn save(
    engine: &Engine,
    vms: &[Vm],
    is_whole_cluster: bool,
    name: &str,
) -> Result<Snapshot> {
    let valid_name = Name::new(name)?;
    for vm in vms {
        vm.check_can_snapshot().await?;
    }

    let ids = vms.iter().map(Vm::id).collect();
    let sessions = vms.iter().map(|vm| vm.session().clone()).collect();
    let record = engine.save(ids, sessions, is_whole_cluster, valid_name).await?;

    let mut snapshot = Snapshot::from_record(engine, SnapshotId::named(name), record);
    // A guest that is used through the guest agent, which runs commands without SSH, may not accept SSH logins, so its
    // forks default to the agent too.
    if vms.iter().any(|vm| vm.session().via() == Via::Agent) {
        snapshot.via = Some(Via::Agent);
    }
    Ok(snapshot)
}
