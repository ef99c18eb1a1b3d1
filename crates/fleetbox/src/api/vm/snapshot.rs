//! Owns saving a [`Vm`] as a snapshot and taking it back to one. It must not know what can be made from a snapshot:
//! [`Snapshot`] does.

use std::slice;

use super::{State, Vm};
#[cfg(doc)]
use crate::ErrorKind;
use crate::api::snapshot::Snapshot;
use crate::base::error::{Error, Result};
use crate::base::progress::{Progress, ProgressSink};
use crate::engine::Engine;
use crate::model::request::SnapshotId;
use crate::model::spec::Name;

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
        save(self.engine(), slice::from_ref(self), false, name).await.map_err(|e| self.mine(e))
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
        self.save_findings().await;
        let request = self.builder_again().request()?;
        let engine = self.engine().telling([ProgressSink::new(progress)]);
        let reverted =
            engine.revert(engine.send_files(request).await?, Some(self.session().clone())).await;
        reverted.map_err(|e| self.mine(e))
    }

    async fn ready_to_save(&self) -> Result<()> {
        self.able("save a machine", |can| can.snapshot)?;
        if self.state().await? == State::Stopped {
            return Err(Error::not_running(self.name()));
        }
        Ok(())
    }
}

/// Saves the machines as they are at the same instant, as a snapshot with this name. `whole` says that they
/// are all of their cluster.
pub(crate) async fn save(engine: &Engine, vms: &[Vm], whole: bool, name: &str) -> Result<Snapshot> {
    let checked = Name::new(name)?;
    for vm in vms {
        vm.ready_to_save().await?;
    }
    let (ids, sessions) = vms.iter().map(|vm| (vm.id(), vm.session().clone())).unzip();
    let record = engine.save(ids, sessions, whole, checked).await?;
    Ok(Snapshot::of(engine, (SnapshotId::named(name), record)))
}
