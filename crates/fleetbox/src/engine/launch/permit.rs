//! Serializes creating and booting the members of a cluster, across processes and within one cluster start.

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

/// Permission to create and boot members of a cluster. It consists of two locks:
///
/// - The cluster lock excludes other callers, so a second start of the same VM waits and then joins it. Siblings (the
///   starts of one call) share this lock, so that they can boot concurrently.
/// - The turn excludes siblings. Each keeps it until its member exists and the holder is running.
pub(super) struct StartPermit {
    cluster: ClusterPaths,
    _lock: Arc<Lock>,
    turn: Option<OwnedMutexGuard<Weak<Lock>>>,
    /// The status of the holder (the process that runs the cluster's VMs) when the permit was taken, if one was
    /// running.
    pub holder: Option<HolderStatus>,
    /// The VM's record when the permit was taken, if the VM existed.
    pub known: Option<VmRecord>,
}

impl StartPermit {
    pub(super) async fn new(launch: &Launch) -> Result<Self> {
        let cluster = launch.paths.prepare(&launch.cluster.name()?)?;
        // Siblings share the cluster lock, so without turns each would find no holder and spawn one, and none would see
        // the addresses in the others' records.
        let mut turn = launch.siblings.queue.clone().lock_owned().await;
        // Reuse the cluster lock if a sibling still holds it. The queue's reference is weak, so the lock is released
        // with the last permit.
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
        // Build the permit before the fallible steps, so that its `Drop` cleans up after them.
        let mut permit = Self { cluster, _lock: lock, turn: Some(turn), holder: None, known: None };
        permit.holder = launch.client.find().await?;
        if permit.holder.is_none() {
            // A dead holder may have left ephemeral VMs behind. Remove them before checking whether this VM exists.
            cleanup::sweep(&permit.cluster)?;
        }
        permit.known = VmRecord::read(&launch.member())?;
        Ok(permit)
    }

    /// Lets the next sibling proceed, while keeping the cluster lock.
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
