//! The state that the steps of one start share, and the error type of a failed attempt.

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

/// A start in progress.
pub(super) struct Launch {
    pub request: StartRequest,
    pub progress: ProgressSink,
    pub paths: Paths,
    pub cluster: ClusterPaths,
    pub client: Client,
    pub undo_log: UndoLog,
    pub siblings: Siblings,
    /// The caller's kernel and modules, once they have been located and unpacked. A fork of a named snapshot has none,
    /// because it uses the saved kernel.
    pub staged: Option<Arc<StagedKernel>>,
    /// The VM's memory reservation, once it has been admitted.
    pub memory: Option<GrantedMemory>,
    /// Whether the cluster's holder (the process that runs its VMs) was started by an older fleetbox release, which
    /// does not support the guest agent.
    pub has_old_holder: bool,
}

/// State shared by the members that one call starts together.
#[derive(Clone, Default)]
pub(super) struct Siblings {
    /// Siblings queue for this mutex to take turns, and share the cluster lock inside it instead of competing for that
    /// lock. The reference is weak, so the cluster lock is released when the last sibling is done with it.
    pub queue: Arc<tokio::sync::Mutex<Weak<Lock>>>,
    /// The fixture drives that siblings have already packed, for the others to link to.
    pub packed: PackedFixtures,
}

impl Launch {
    /// Checks the request, and finds its cluster.
    pub(super) fn new(
        paths: &Paths,
        mut request: StartRequest,
        progress: ProgressSink,
    ) -> Result<Self> {
        // `FLEETBOX_NETWORK` overrides the kind of network that the request asks for.
        request.network = named_kind(request.network)?;
        check::request(paths, &request)?;
        let cluster = place::cluster_for(paths, &request.name, request.cluster.as_ref())?;
        paths.prepare_root()?;
        let cluster = paths.cluster(&cluster);
        let client = Client::new(cluster.socket());
        Ok(Self {
            request,
            progress,
            paths: paths.clone(),
            cluster,
            client,
            undo_log: UndoLog::default(),
            siblings: Siblings::default(),
            memory: None,
            staged: None,
            has_old_holder: false,
        })
    }

    pub(super) fn member(&self) -> MemberPaths {
        self.cluster.member(&self.request.name)
    }

    pub(super) fn sources(&self) -> Sources<'_> {
        Sources {
            paths: &self.paths,
            // The files that a caller on another host has uploaded.
            sent: self.request.sent.as_ref(),
            staged: self.staged.as_deref(),
        }
    }

    /// Waits for a memory reservation, unless the start already has one. Do not call this under the cluster lock, which
    /// others need in order to remove VMs and free their memory.
    pub(super) async fn admit(&mut self) -> Result<()> {
        if self.memory.is_none() {
            let requests = [&self.request];
            let cluster = self.cluster.name()?;
            // `false` means that this is a single start, not a cluster start. The result lacks the VM if it needs no
            // reservation, as on the fake backend without a memory limit.
            let granted =
                admission::admit_all(&self.paths, &requests, &cluster, &self.progress, false);
            self.memory = granted.await?.remove(&self.request.name);
        }
        Ok(())
    }
}

/// The failure of an attempt to start.
pub(super) struct AttemptFailure(pub Error, pub FailedAt);

/// The step at which an attempt failed, which decides whether and how to retry.
pub(super) enum FailedAt {
    /// Joining, or waiting for, a VM that another start had booted.
    Join,
    /// Starting the VMM, before the guest ran.
    Vmm,
    /// Restoring this snapshot. The VM may be booted instead.
    Restore(SnapshotPaths),
    Other,
}

impl From<Error> for AttemptFailure {
    fn from(error: Error) -> Self {
        Self(error, FailedAt::Other)
    }
}
