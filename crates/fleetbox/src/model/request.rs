//! Defines the arguments of the requests that a caller sends to an engine, most importantly [`StartRequest`].
//!
//! An *engine* manages one host's images, snapshots and VMs. It may run on a remote host, so these types are
//! serializable. Fields marked `#[serde(skip)]` stay with the caller.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::address::MEMBERS_MAX;
use super::agent::Via;
use super::caller::CallerSpec;
use super::file_name::SafeFileName;
use super::fixture::FixtureSpec;
use super::machine::{Backend, NetworkKind};
use super::record::SnapshotMemberId;
use super::spec::{Name, VmSpec, is_default};
use crate::base::error::Error;

/// A request to start a VM, and to create it first if it does not exist.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "independent options, each set by name")]
#[serde(deny_unknown_fields)]
pub(crate) struct StartRequest {
    pub name: Name,
    /// The cluster that the VM must be in. The default is the cluster that already contains the VM, or else
    /// [`Name::likely_cluster`].
    pub cluster: Option<Name>,
    /// The preferred index for a new VM. If it is taken or `None`, the VM gets the lowest free index.
    pub index: Option<usize>,
    /// The short name of a new VM within its test, such as `web`.
    pub label: Option<Name>,
    /// All settings of the VM, including defaults.
    pub spec: VmSpec,
    /// The names of the settings in `spec` that the caller has set explicitly, such as `kernel.initrd`. Only these are
    /// compared with an existing VM, and `spec` alone cannot tell them from defaults.
    pub given: BTreeSet<String>,
    pub backend: Option<Backend>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub fallback: Fallback,
    /// The kind of network for the cluster, if this start creates it.
    pub network: Option<NetworkKind>,
    /// Where the VM comes from, if this start creates it.
    pub origin: Origin,
    /// Whether the VM keeps running when no process uses it any more.
    pub detached: bool,
    /// Whether the VM's disk is deleted once no process uses it.
    pub ephemeral: bool,
    /// Whether the VM gets an address at which programs on the host can reach it directly.
    pub host_routable: bool,
    /// Whether to leave the VM running if it fails to become ready.
    pub keep_failed: bool,
    pub timeout: Option<Duration>,
    /// How the caller will reach the guest. With the agent, the start does not require an SSH login to succeed.
    #[serde(default, skip_serializing_if = "is_default")]
    pub via: Via,
    /// Whether the guest in the snapshot has already accepted a login, so that the restore can skip trying one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub trusts_login: bool,
    /// The files that the caller has uploaded, if it is on another host.
    pub sent: Option<SentFiles>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub claim: Option<MemoryClaim>,
    /// The spec as the calling program wrote it. Only the files and ports in this copy are made available to a remote
    /// host. `spec` may have come back from such a host, which could then name any local file.
    #[serde(skip)]
    pub named: Arc<CallerSpec>,
}

/// Memory that a host keeps free from the moment when it is chosen for a VM until that VM starts.
///
/// The start exchanges the claim for its own reservations in one step, so that no other caller can take the memory in
/// between.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct MemoryClaim {
    pub name: Name,
    /// The host frees an unused claim when the caller drops this.
    #[serde(skip)]
    _lease: Option<Arc<dyn Any + Send + Sync>>,
}

impl MemoryClaim {
    pub(crate) fn new(name: Name, lease: impl Any + Send + Sync) -> Self {
        Self { name, _lease: Some(Arc::new(lease)) }
    }
}

/// What a start may fall back to if the best backend does not work. The variants are ordered from lenient to strict.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Fallback {
    /// Another backend, or software emulation.
    #[default]
    Any,
    /// Another backend, but no emulation.
    Accelerated,
    Never,
}

/// Where a new VM's initial state comes from.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Origin {
    /// The VM boots its image.
    #[default]
    Boot,
    /// The VM boots its image, to be saved as a *golden snapshot*, the snapshot of a finished first boot.
    Golden,
    /// The VM is restored from a golden snapshot, which all VMs with the same configuration share.
    Warm,
    /// The VM is a *fork*: a copy of a VM in a named snapshot, with its own identity.
    Snapshot(SnapshotMemberId, Forking),
}

/// How a fork is started from its snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Forking {
    /// The saved memory is restored.
    Restore,
    /// Like `Restore`, but the wall clock continues from the time of the snapshot.
    RestoreInPast,
    /// Like `Restore` if this host can restore the memory, and otherwise like `Boot`.
    RestoreOrBoot,
    /// The fork boots from the snapshot's disks.
    Boot,
}

/// A request to start the members of a cluster. It has passed all checks that do not depend on the host.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct ClusterPlan {
    pub cluster: Name,
    pub requests: Vec<StartRequest>,
    /// The maximum number of members that boot concurrently.
    pub boots_at_once: Option<usize>,
}

/// The error for a cluster with too many members.
pub(crate) fn too_many_members(cluster: &Name, count: usize) -> Error {
    Error::refused(
        format!(
            "too many members for the cluster {cluster}: {count} (the maximum is {MEMBERS_MAX})"
        ),
        "use several clusters; each gets its own network",
    )
}

/// The error for a cluster without members.
pub(crate) fn nobody() -> Error {
    Error::refused(
        "a cluster needs at least one member",
        "set a size of 1 or more, or list the member names",
    )
}

/// What a caller on another host has uploaded for a start. Each upload is stored as a *blob*, and is referred to by the
/// blob's file name.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct SentFiles {
    /// The blob for each of the caller's paths.
    pub files: BTreeMap<PathBuf, SafeFileName>,
    /// The blob that lists the modules for the initramfs, as JSON.
    pub early: Option<SafeFileName>,
    /// The blob with the build IDs of the kernel and its modules, as JSON. The health check compares them with what the
    /// guest is running.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<SafeFileName>,
    /// The modules that the caller adds, by their file names.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub modules: BTreeMap<String, SafeFileName>,
    /// Each of the caller's exposed ports, with the port on the engine's host that forwards to it.
    pub ports: Vec<(u16, u16)>,
    /// Lists of fixtures (read-only copies of host directories), each with the blobs of its packed drives. The engine
    /// looks up the list that equals the VM's own.
    pub drives: Vec<(Vec<FixtureSpec>, Vec<SafeFileName>)>,
}

/// Identifies a named or golden snapshot.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct SnapshotId {
    pub name: SafeFileName,
    pub golden: bool,
}

impl SnapshotId {
    pub(crate) fn named(name: &str) -> Self {
        Self { name: SafeFileName(name.to_owned()), golden: false }
    }
}

/// Selects one of the logs of a VM or of its holder, the process that runs a cluster's VMs.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) enum LogKind {
    Console,
    /// The console output of the VM's earlier starts, concatenated.
    EarlierConsoles,
    #[serde(rename = "Monitor")]
    Vmm,
    Holder,
}

/// A request to save a VM's disk as a layer of a derived image, after one step of a recipe has run on it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct LayerPlan {
    /// The cache key of the new layer.
    pub key: SafeFileName,
    /// The key of the layer below it, if there is one.
    pub parent: Option<SafeFileName>,
    /// The image that the first step ran on.
    pub from: String,
    pub step: String,
    /// The derived image's name in messages.
    pub label: String,
    /// The digest of an image with the same kernel, whose extracted kernel the new layer can share.
    pub kernel_of: Option<SafeFileName>,
}

/// Selects one of the files that the setup cache keeps for a *family*: the cached versions of one *setup*, the
/// preparation that runs once before a test's VMs are forked.
///
/// The engine stores `Inputs` and `Failure` without interpreting them.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) enum SetupFile {
    /// The manifest of the setup's inputs.
    Inputs,
    /// The setup's last failure.
    Failure,
    /// The lock that lets only one test at a time run the setup.
    Turn,
}
