//! Owns the right to create and boot members of a cluster. It must not do either.

use std::sync::{Arc, Weak};

use tokio::sync::OwnedMutexGuard;

use super::context::Launch;
use crate::base::error::Result;
use crate::base::progress::Progress;
use crate::control::message::HolderStatus;
use crate::holder::cleanup;
use crate::model::record::VmRecord;
use crate::store::lock::{self, Lock};
use crate::store::paths::ClusterPaths;

/// The right to create and boot members of a cluster. One process has it at a time: a second start of the same VM waits
/// and then joins it. The starts of one caller share the right and take turns. Each keeps its turn until its member
/// exists and the holder lives.
pub(super) struct StartPermit {
    cluster: ClusterPaths,
    _lock: Arc<Lock>,
    turn: Option<OwnedMutexGuard<Weak<Lock>>>,
    /// The cluster's holder and the VM's record, as they were when the permit was given.
    pub holder: Option<HolderStatus>,
    pub known: Option<VmRecord>,
}

impl StartPermit {
    pub(super) async fn new(launch: &Launch) -> Result<Self> {
        let cluster = launch.paths.prepare(&launch.cluster.name()?)?;
        let mut turn = launch.siblings.queue.clone().lock_owned().await;
        let lock = if let Some(lock) = turn.upgrade() {
            lock
        } else {
            let name = cluster.name()?;
            let waiting = || {
                let note =
                    format!("waiting for another process or member that is working on {name}");
                launch.progress.send(Progress::Note(note));
            };
            Arc::new(lock::lock(&cluster.lock(), waiting).await?)
        };
        *turn = Arc::downgrade(&lock);
        let mut permit = Self { cluster, _lock: lock, turn: Some(turn), holder: None, known: None };
        permit.holder = launch.client.find().await?;
        if permit.holder.is_none() {
            cleanup::sweep(&permit.cluster)?;
        }
        permit.known = VmRecord::read(&launch.member())?;
        Ok(permit)
    }

    /// Gives the turn to the caller's next start.
    pub(super) fn release_turn(&mut self) {
        self.turn = None;
    }
}

impl Drop for StartPermit {
    fn drop(&mut self) {
        // A start that failed or was dropped may leave a cluster without members, which needs no directory. If the
        // directory cannot be removed, the next start finds it.
        let _ = cleanup::remove_if_empty(&self.cluster);
    }
}
