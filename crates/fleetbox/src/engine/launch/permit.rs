//! Owns the right to create and boot members of a cluster. It must not do either.

use std::sync::{Arc, Weak};

use tokio::sync::OwnedMutexGuard;

use super::StartRequest;
use crate::base::error::Result;
use crate::base::progress::Progress;
use crate::holder::cleanup;
use crate::store::lock::{self, Lock};
use crate::store::paths::ClusterPaths;

/// The right to create and boot members of a cluster. One process has it at a time: a second start of the same VM waits
/// and then joins it. The starts of one caller share the right and take turns. Each keeps its turn until its member
/// exists and the holder lives.
pub(super) struct StartPermit<'a> {
    cluster: &'a ClusterPaths,
    _lock: Arc<Lock>,
    turn: Option<OwnedMutexGuard<Weak<Lock>>>,
}

impl<'a> StartPermit<'a> {
    pub(super) async fn new(cluster: &'a ClusterPaths, request: &StartRequest) -> Result<Self> {
        let mut turn = request.queue.clone().lock_owned().await;
        let lock = if let Some(lock) = turn.upgrade() {
            lock
        } else {
            let name = cluster.name()?;
            let waiting = || {
                let note = format!("waiting for another process that works on {name}");
                request.progress.send(Progress::Note(note));
            };
            Arc::new(lock::lock(&cluster.lock(), waiting).await?)
        };
        *turn = Arc::downgrade(&lock);
        Ok(Self { cluster, _lock: lock, turn: Some(turn) })
    }

    /// Gives the turn to the caller's next start.
    pub(super) fn let_next(&mut self) {
        self.turn = None;
    }
}

impl Drop for StartPermit<'_> {
    fn drop(&mut self) {
        // A start that failed or was dropped may leave a cluster without members, which needs no directory. If the
        // directory cannot be removed, the next start finds it.
        let _ = cleanup::remove_if_empty(self.cluster);
    }
}
