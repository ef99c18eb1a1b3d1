//! Owns what the steps of one start share.

use std::sync::{Arc, Weak};

use super::admission::{self, GrantedMemory};
use super::check;
use super::fixtures::PackedFixtures;
use super::sources::Sources;
use super::undo_log::UndoLog;
use crate::base::error::{Error, Result};
use crate::base::progress::ProgressSink;
use crate::control::client::Client;
use crate::disk::kernel::stage::StagedKernel;
use crate::engine::choose::network::named_kind;
use crate::model::request::StartRequest;
use crate::store::lock::Lock;
use crate::store::paths::{ClusterPaths, MemberPaths, Paths, SnapshotPaths};
use crate::store::place;

/// A start under way.
pub(super) struct Launch {
    pub request: StartRequest,
    pub progress: ProgressSink,
    pub paths: Paths,
    pub cluster: ClusterPaths,
    pub client: Client,
    pub undo_log: UndoLog,
    pub siblings: Siblings,
    pub staged: Option<Arc<StagedKernel>>,
    /// The memory that the start was given.
    pub memory: Option<GrantedMemory>,
}

/// What the starts of one call share.
#[derive(Clone, Default)]
pub(super) struct Siblings {
    /// The cluster's lock, so that none waits for a sibling as for another process.
    pub queue: Arc<tokio::sync::Mutex<Weak<Lock>>>,
    pub packed: PackedFixtures,
}

impl Launch {
    /// Checks the request, and finds its cluster.
    pub(super) fn new(
        paths: &Paths,
        mut request: StartRequest,
        progress: ProgressSink,
    ) -> Result<Self> {
        request.network = named_kind(request.network)?;
        check::request(paths, &request)?;
        let cluster = place::cluster_for(paths, &request.name, request.cluster.as_ref())?;
        paths.prepare_root()?;
        let (paths, cluster) = (paths.clone(), paths.cluster(&cluster));
        let (client, (undo_log, siblings)) = (Client::new(cluster.socket()), <_>::default());
        Ok(Self {
            request,
            progress,
            paths,
            cluster,
            client,
            undo_log,
            siblings,
            memory: None,
            staged: None,
        })
    }

    pub(super) fn member(&self) -> MemberPaths {
        self.cluster.member(&self.request.name)
    }

    pub(super) fn sources(&self) -> Sources<'_> {
        Sources {
            paths: &self.paths,
            sent: self.request.sent.as_ref(),
            staged: self.staged.as_deref(),
        }
    }

    /// Waits for the VM's memory, unless the start has it. The caller has no lock: a start that waits must not keep
    /// others from removing the VMs that have the memory.
    pub(super) async fn admit(&mut self) -> Result<()> {
        if self.memory.is_none() {
            let (asks, cluster) = ([&self.request], self.cluster.name()?);
            let granted = admission::admit_all(&self.paths, &asks, &cluster, &self.progress, false);
            self.memory = granted.await?.remove(&self.request.name);
        }
        Ok(())
    }
}

/// The failure of an attempt to start.
pub(super) struct AttemptFailure(pub Error, pub FailedAt);

/// Where an attempt has failed, as far as another attempt may do better.
pub(super) enum FailedAt {
    /// The VM was another start's.
    Join,
    /// The VMM, before the guest ran.
    Vmm,
    /// The restore of this snapshot, whose VM may boot instead.
    Restore(SnapshotPaths),
    Other,
}

impl From<Error> for AttemptFailure {
    fn from(error: Error) -> Self {
        Self(error, FailedAt::Other)
    }
}
