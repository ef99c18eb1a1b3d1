//! Owns the arguments of a start, and the trail that tells a caller which steps to undo. It must not act on either.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use super::admission::GrantedMemory;
use super::{Packed, additions, fixtures, ready};
use crate::base::error::Result;
use crate::base::mutex::unpoisoned;
use crate::base::progress::ProgressSink;
use crate::engine::choose::select::{self, WantedBackend};
use crate::model::machine::{Backend, NetworkKind};
use crate::model::policy::CheckedEgress;
use crate::model::record::SnapshotOf;
use crate::model::spec::{Name, VmSpec};
use crate::store::lock::{self, Lock};
use crate::store::optional;
use crate::store::paths::{MemberPaths, Paths, SnapshotPaths};

type SpecChange = Arc<dyn Fn(&mut VmSpec) + Send + Sync>;

/// The caller's own options, in their order. Unlike a spec, they tell a default from the same value that was asked for.
#[derive(Clone, Default)]
pub(crate) struct SpecOptions(Vec<SpecChange>);

impl SpecOptions {
    pub(crate) fn push(&mut self, set: impl Fn(&mut VmSpec) + Send + Sync + 'static) {
        self.0.push(Arc::new(set));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn applied_to(&self, mut spec: VmSpec) -> VmSpec {
        self.0.iter().for_each(|set| set(&mut spec));
        spec
    }
}

impl std::fmt::Debug for SpecOptions {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} options", self.0.len())
    }
}

/// The arguments of a start.
#[derive(Debug, Clone)]
#[expect(clippy::struct_excessive_bools, reason = "independent options, each set by name")]
pub(crate) struct StartRequest {
    pub name: Name,
    /// The cluster that the VM must be in. The default is the cluster that has the VM, else the one its name suggests.
    pub cluster: Option<Name>,
    /// The index of a VM that is made now, if no other member has it. The default is the lowest free one.
    pub index: Option<usize>,
    /// The label of a new VM in its test.
    pub label: Option<Name>,
    pub spec: VmSpec,
    pub given: SpecOptions,
    pub backend: Option<Backend>,
    /// The kind of network that the cluster gets, if this start makes it.
    pub network: Option<NetworkKind>,
    /// The origin of the machine if it is made now.
    pub origin: Origin,
    pub detached: bool,
    pub ephemeral: bool,
    pub host_routable: bool,
    /// Whether a machine that does not come up is left running.
    pub keep_failed: bool,
    pub timeout: Option<Duration>,
    pub progress: ProgressSink,
    pub trail: Trail,
    /// The queue of several starts of one caller into one cluster. They share the cluster's lock, so that none waits
    /// for a sibling as for another process.
    pub queue: Arc<tokio::sync::Mutex<Weak<Lock>>>,
    /// The fixtures that other starts of the same call have packed.
    pub packed: Packed,
    /// The memory that this start was already given, together with others.
    pub memory: Option<GrantedMemory>,
}

impl StartRequest {
    /// Refuses an impossible request before any work is done.
    pub(crate) fn check(&self, paths: &Paths) -> Result<()> {
        self.spec.check()?;
        self.check_needs()?;
        CheckedEgress::try_from(&self.spec.egress)?;
        if !matches!(self.origin, Origin::Snapshot(..)) {
            self.spec.user_data.read().map_err(|e| e.within("cannot use the user data"))?;
            fixtures::check(paths, &self.spec.fixtures)?;
            additions::check(paths, &self.spec)?;
            self.spec.disks.iter().try_for_each(additions::check_disk)?;
        }
        crate::base::env::memory_limit()?;
        crate::base::env::cache_bytes()?;
        if self.host_routable {
            crate::holder::net::check_host_routable()?;
        }
        ready::limit(self.timeout, None)?;
        Ok(())
    }

    /// Names the ports of the host that the caller opens, and that the egress policy closes again.
    pub(super) fn note_closed_ports(&self) -> Result<()> {
        let (policy, checked) = (&self.spec.egress, CheckedEgress::try_from(&self.spec.egress)?);
        for port in self.spec.host_ports.iter().filter(|port| !checked.allows_host_port(**port)) {
            self.progress.note(format!(
                "egress {policy} closes port {port} of the host, too; the destination host.fleetbox.internal:{port} in the policy opens it"
            ));
        }
        Ok(())
    }

    /// Refuses needs that no backend meets which may be used here.
    pub(crate) fn check_needs(&self) -> Result<()> {
        let wanted = WantedBackend { recorded: None, asked: self.backend, network: None };
        select::check_needs(wanted, self.spec.arch, &self.spec.needed())
    }
}

/// The origin of a VM that is made.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) enum Origin {
    /// The VM boots its image.
    #[default]
    Boot,
    /// The VM boots its image, to be saved as a golden machine.
    Golden,
    /// The VM is restored from a golden machine, which was booted once for all that want the same.
    Warm,
    /// The VM is a fork of a snapshot.
    Snapshot(SnapshotOf, Forking),
}

/// How a fork comes to run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Forking {
    Restore,
    /// It boots from the snapshot's disks if its memory cannot be restored here.
    RestoreOrBoot,
    Boot,
}

/// The steps that a start has done so far. The caller can undo them, even if the start was dropped.
#[derive(Debug, Clone, Default)]
pub(crate) struct Trail(Arc<TrailMarks>);

#[derive(Debug, Default)]
struct TrailMarks {
    created: AtomicBool,
    booted: AtomicBool,
    joined: AtomicBool,
    retried: AtomicBool,
    monitor_failed: AtomicBool,
    /// The snapshot from which the VM could not be restored.
    not_restored: Mutex<Option<SnapshotPaths>>,
    /// Whether the VM is one of several that all start or none.
    of_several: bool,
    /// Marks the VM as unfinished, until this is dropped.
    unfinished: Mutex<Option<Lock>>,
}

impl Trail {
    /// The trail of one of several VMs that all start or none.
    pub(crate) fn of_several() -> Self {
        Self(Arc::new(TrailMarks { of_several: true, ..TrailMarks::default() }))
    }

    /// Marks a VM that is being made as unfinished, if others start with it, or if its first boot runs user data: cloud-init
    /// tries each step once, so a second start would succeed without the step that was interrupted.
    pub(super) fn mark(&self, member: &MemberPaths, runs_user_data: bool) -> Result<()> {
        if self.0.of_several || runs_user_data {
            *unpoisoned(&self.0.unfinished) = lock::try_lock(&member.unfinished())?;
        }
        Ok(())
    }

    /// Takes the mark off a VM whose start was not interrupted. A VM in a group keeps its mark until all are up. A start that
    /// succeeds also takes off the mark of another start, whose VM it has joined.
    pub(super) fn ends(&self, member: &MemberPaths, is_up: bool) -> Result<()> {
        if self.0.of_several || !(is_up || self.created()) {
            return Ok(());
        }
        optional::remove_file(&member.unfinished())
    }

    pub(super) fn creates(&self) {
        self.0.created.store(true, Ordering::Relaxed);
    }

    /// Notes that the VM exists, but has never been up.
    pub(super) fn retries(&self) {
        self.0.retried.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_first_boot(&self) -> bool {
        self.created() || self.0.retried.load(Ordering::Relaxed)
    }

    pub(super) fn boots(&self) {
        self.0.booted.store(true, Ordering::Relaxed);
    }

    /// Notes that nothing is to be undone, although the start has failed.
    pub(super) fn keeps(&self, member: &MemberPaths) {
        self.0.created.store(false, Ordering::Relaxed);
        self.0.booted.store(false, Ordering::Relaxed);
        if let Err(e) = optional::remove_file(&member.unfinished()) {
            log::warn!("the machine is removed when it ends: {}", e.report());
        }
    }

    /// Notes that the VM runs already.
    pub(super) fn joins(&self) {
        self.0.joined.store(true, Ordering::Relaxed);
    }

    /// Whether the last attempt joined a running VM. The next call returns `false`.
    pub(super) fn take_joined(&self) -> bool {
        self.0.joined.swap(false, Ordering::Relaxed)
    }

    /// Notes that the monitor failed before the guest ran.
    pub(super) fn loses_monitor(&self) {
        self.0.monitor_failed.store(true, Ordering::Relaxed);
    }

    pub(super) fn monitor_failed(&self) -> bool {
        self.0.monitor_failed.load(Ordering::Relaxed)
    }

    /// Notes the snapshot from which the VM could not be restored, if the VM is to boot instead.
    pub(super) fn fails_to_restore(&self, saved: SnapshotPaths) {
        *unpoisoned(&self.0.not_restored) = Some(saved);
    }

    pub(super) fn take_not_restored(&self) -> Option<SnapshotPaths> {
        unpoisoned(&self.0.not_restored).take()
    }

    /// Whether the start made the VM.
    pub(crate) fn created(&self) -> bool {
        self.0.created.load(Ordering::Relaxed)
    }

    /// Whether the start booted the VM, or was about to.
    pub(crate) fn booted(&self) -> bool {
        self.0.booted.load(Ordering::Relaxed)
    }
}
