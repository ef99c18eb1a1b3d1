//! Starts VMs that run containers, from cached snapshots where possible.
//!
//! Loading an image and starting a container are slow, so a warm start caches the result of each step:
//!
//! ```text
//! golden snapshot ─► image snapshot ───────────► running snapshot ──────────► the caller's forks
//!                    one VM, image unpacked      all VMs, containers healthy
//!                    (per image and VM options)  (per set of containers)
//! ```
//!
//! A changed variable or command therefore starts the containers again, but does not reload their images. VMs that
//! cannot use the running snapshot are started first, and `deploy` then sets up their containers.
//!
//! The image snapshot is used instead of a VM disk image for each service, because each such disk image would need a
//! full boot to make its own golden snapshot.
//!
//! The *golden snapshot* is a plain VM saved after its first boot. A *fork* is a VM restored from a snapshot, and a
//! *warm* start is one that may use forks instead of booting. A *member* is the builder of one VM in the start.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Mutex;
use std::time::SystemTime;

use futures_util::future::BoxFuture;
use serde_json::json;

use super::deploy::{ResolvedContainer, cannot_start, deploy};
use super::load;
use super::resolve::resolve;
use super::spec::MountSource;
use crate::api::cluster::start_members;
use crate::api::setup_cache::{SetupIdentity, SetupKey, SetupLookup};
use crate::api::snapshot::Snapshot;
use crate::api::vm::builder::VmBuilder;
use crate::api::vm::builder::payload::StartGroup;
use crate::api::vm::{self, Vm};
use crate::base::erased::join::{join_all, try_join_all};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::mutex::unpoisoned;
use crate::base::progress::{Progress, ProgressSink};
use crate::engine::Engine;
use crate::guest;
use crate::model::machine::Capability;
use crate::model::request::{ClusterPlan, Origin};
use crate::model::spec::Name;
use crate::sys::random;

/// Starts the VMs and their containers. If a container fails, the VMs that this call created are destroyed.
pub(crate) fn start<'a>(
    engine: &'a Engine,
    group: &'a StartGroup,
    members: &'a [VmBuilder],
) -> BoxFuture<'a, Result<Vec<Vm>>> {
    Box::pin(async move {
        let containers = resolve(members, matches!(group, StartGroup::Cluster { .. })).await?;
        let filtered_members: Vec<_> = members.iter().map(with_filtered_progress).collect();
        let launch =
            ContainerLaunch { engine, group, members: &filtered_members, containers: &containers };
        let vms = match launch.run().await {
            // A cached snapshot was damaged and has been removed, or another start has just replaced it with a
            // different version. The second attempt rebuilds it.
            Err(e) if matches!(e.kind(), ErrorKind::SnapshotUnusable | ErrorKind::NotFound) => {
                launch.run().await
            }
            started => started,
        }?;
        for member in members {
            member.progress.send(Progress::Ready);
        }
        Ok(vms)
    })
}

/// Adds the containers to the cache identity of a test's setup (its cached preparation), so that the setup runs again
/// when they change.
pub(crate) async fn add_to_identity(
    members: &[VmBuilder],
    identity: &mut SetupIdentity,
) -> Result<()> {
    // `false` means "not a cluster". It only affects the host name of a VM without a label.
    describe_containers(&resolve(members, false).await?, identity)
}

/// Adds the containers to the identity of a cached snapshot. Containers with other settings (`variant`) get a separate
/// snapshot, while a change to an image's contents (`parts`) or to a copied file (`copies`) makes the existing snapshot
/// stale.
fn describe_containers(
    containers: &[Option<ResolvedContainer>],
    identity: &mut SetupIdentity,
) -> Result<()> {
    for (index, container) in containers.iter().enumerate() {
        let Some(container) = container else { continue };
        identity.variant += &json!([index, *container.spec]).to_string();
        let part = identity.parts.entry(container.spec.title()).or_default();
        *part += &container.cache_version()?;
        identity.copies.extend(container.spec.copied_paths().map(PathBuf::clone));
    }
    Ok(())
}

/// Returns the builder with a filter on its progress events.
///
/// Building the snapshots starts several temporary VMs for one member, and they all report to its listener. The filter
/// drops repeated notes, and also `Ready`, which [`start`] sends once the containers are running.
fn with_filtered_progress(member: &VmBuilder) -> VmBuilder {
    let progress = member.progress.clone();
    let seen_notes = Mutex::new(BTreeSet::new());
    member.clone().on_progress(move |event| {
        let should_send = match &event {
            Progress::Ready => false,
            Progress::Note(note) => unpoisoned(&seen_notes).insert(note.clone()),
            _ => true,
        };
        if should_send {
            progress.send(event);
        }
    })
}

/// One start of a group of VMs. `containers` has an entry for each of the `members`.
struct ContainerLaunch<'a> {
    engine: &'a Engine,
    group: &'a StartGroup,
    members: &'a [VmBuilder],
    containers: &'a [Option<ResolvedContainer>],
}

impl ContainerLaunch<'_> {
    /// Forks the running snapshot if all members can use it, and otherwise starts them and deploys their containers.
    async fn run(&self) -> Result<Vec<Vm>> {
        self.report_writable_bind_mounts();

        // A new member has no VM yet. A cacheable one is new and may also be forked from a snapshot. An existing VM
        // never is, because it must keep its own disk.
        let mut is_new = Vec::new();
        let mut is_cacheable = Vec::new();
        for member in self.members {
            let exists = match self.engine.find(member.request()?.name).await {
                Ok(_) => true,
                Err(e) if e.kind() == ErrorKind::NotFound => false,
                // A failed start destroys the new VMs, so a VM that merely cannot be read must not count as new.
                Err(e) => return Err(e),
            };
            is_new.push(!exists);
            is_cacheable.push(!exists && self.can_use_snapshots(member).await?);
        }

        // The addresses of the saved VMs are part of their containers' settings. A member's address depends on its
        // index, so the forks only get the same addresses in a cluster that has no other members.
        let all_cacheable = !is_cacheable.contains(&false);
        if all_cacheable && self.is_new_cluster().await? {
            let snapshot = self.running_snapshot().await?;
            let mut forks = Vec::new();
            for (index, member) in self.members.iter().enumerate() {
                forks.push(fork_of(&snapshot, index, member)?);
            }
            return start_forks(self.engine, self.group, &forks, &[Some(snapshot)]).await;
        }

        // A detached VM outlives this process. New VMs are only detached below, once their containers run, so that an
        // interrupted start leaves none behind.
        let mut bound_members = Vec::new();
        for (member, is_new) in self.members.iter().zip(&is_new) {
            let member = member.clone();
            bound_members.push(if *is_new { member.detached(false) } else { member });
        }
        let vms = self.start_with_images(self.group, &bound_members, &is_cacheable).await?;

        if let Err(e) = deploy(&vms, self.containers).await {
            let mut new_vms = Vec::new();
            for (vm, is_new) in vms.iter().zip(is_new) {
                if is_new {
                    new_vms.push(vm);
                }
            }
            destroy(new_vms.into_iter()).await;
            return Err(e);
        }

        for (vm, member) in vms.iter().zip(self.members) {
            if member.request()?.detached {
                vm.become_detached().await?;
            }
        }
        Ok(vms)
    }

    /// Tells the user that a Compose service's writable bind mounts are only copies, unlike in Docker.
    fn report_writable_bind_mounts(&self) {
        for container in self.containers.iter().flatten() {
            let is_compose_service = container.spec.service.name.is_some();
            if !is_compose_service {
                continue;
            }
            for mount in container.spec.mounts.iter().filter(|mount| !mount.is_read_only) {
                if let MountSource::Copy(host) | MountSource::Empty(host) = &mount.source {
                    container.progress.note(format!(
                        "the bind mount of {} is a copy: the host and {} do not see each other's changes",
                        host.display(),
                        container.spec.title()
                    ));
                }
            }
        }
    }

    /// Whether the member asks for a warm start, and both its options and the host allow it to be saved.
    async fn can_use_snapshots(&self, member: &VmBuilder) -> Result<bool> {
        let request = member.clone().needs(Capability::Snapshot).request()?;
        let spec = &request.spec;
        // With `keep_failed`, the caller wants to inspect a failed boot, which must then happen in its own VM and not
        // in a temporary one.
        if request.origin != Origin::Warm
            || request.keep_failed
            || spec.unsavable(spec.disks.iter()).is_some()
        {
            return Ok(false);
        }
        Ok(self.engine.check_needs(request.backend, spec.arch, spec.needed()).await.is_ok())
    }

    /// Whether the cluster that the VMs will join has no members yet.
    async fn is_new_cluster(&self) -> Result<bool> {
        let cluster = match self.group {
            StartGroup::Alone => self.members[0].request()?.name.likely_cluster(),
            StartGroup::Cluster { name, .. } => name.clone(),
        };
        match self.engine.members(cluster).await {
            Err(e) if e.kind() == ErrorKind::NotFound => Ok(true),
            members => Ok(members?.is_empty()),
        }
    }

    /// Returns the snapshot of all VMs with healthy containers. If it is not cached, a temporary cluster builds it.
    async fn running_snapshot(&self) -> Result<Snapshot> {
        let cluster = unique_name()?;
        let mut members = Vec::new();
        for (index, member) in self.members.iter().enumerate() {
            let request = member.request()?;
            // The temporary VM has a random name. It gets the real member's label (its short name), because the
            // services find their peers and dependencies by label.
            let label = match &self.containers[index] {
                Some(container) => Name::new(&container.hostname)?,
                None => request.label.unwrap_or(request.name),
            };
            members.push(temporary_vm(member, &format!("{cluster}-{}", index + 1), label)?);
        }

        let mut identity =
            SetupIdentity { name: "containers".to_owned(), ..SetupIdentity::default() };
        describe_containers(self.containers, &mut identity)?;
        let make = async {
            let group = StartGroup::Cluster { name: cluster, boots_at_once: None };
            let is_cacheable = vec![true; members.len()];
            let vms = self.start_with_images(&group, &members, &is_cacheable).await?;
            deploy(&vms, self.containers).await.map(|()| vms)
        };
        self.cached_snapshot(&identity, &members, Box::pin(make)).await
    }

    /// Returns the snapshot of one VM with the unpacked image. If it is not cached, a temporary VM builds it.
    async fn image_snapshot(
        &self,
        member: &VmBuilder,
        container: &ResolvedContainer,
    ) -> Result<Snapshot> {
        let members = [temporary_vm(member, unique_name()?.as_str(), Name::new("image")?)?];
        // The unpacked files depend on the layers and on the guest program that unpacks them.
        let image_version = container.image.description.layer_digests.concat()
            + guest::container::RECEIVE_LAYERS.main.text;
        let identity = SetupIdentity {
            name: "container-image".to_owned(),
            variant: container.image.reference.clone(),
            parts: [("its image".to_owned(), image_version)].into(),
            ..SetupIdentity::default()
        };
        let make = async {
            let vm = members[0].start_on(self.engine).await?;
            load::load(&vm, &container.image, &container.progress).await?;
            Ok(vec![vm])
        };
        let snapshot = self.cached_snapshot(&identity, &members, Box::pin(make)).await;
        snapshot.map_err(|e| cannot_start(&container.spec, e))
    }

    /// Starts the VMs, but not their containers. A cacheable member with a container is forked from its image snapshot.
    async fn start_with_images(
        &self,
        group: &StartGroup,
        members: &[VmBuilder],
        is_cacheable: &[bool],
    ) -> Result<Vec<Vm>> {
        let mut lookups = Vec::new();
        for (index, member) in members.iter().enumerate() {
            let container = self.containers[index].as_ref();
            let can_fork = is_cacheable[index];
            lookups.push(async move {
                match container {
                    Some(container) if can_fork => {
                        Box::pin(self.image_snapshot(member, container)).await.map(Some)
                    }
                    _ => Ok(None),
                }
            });
        }
        let snapshots = try_join_all(lookups).await?;

        let mut builders = Vec::new();
        for (member, snapshot) in members.iter().zip(&snapshots) {
            builders.push(match snapshot {
                Some(snapshot) => fork_of(snapshot, 0, member)?,
                None => member.clone(),
            });
        }
        start_forks(self.engine, group, &builders, &snapshots).await
    }

    /// Returns the cached snapshot for this identity. If it is missing or stale, this awaits `make`, and saves and
    /// destroys the VMs that it returns. Concurrent starts take turns, so that only one of them does that work.
    async fn cached_snapshot(
        &self,
        identity: &SetupIdentity,
        members: &[VmBuilder],
        make: BoxFuture<'_, Result<Vec<Vm>>>,
    ) -> Result<Snapshot> {
        let key = SetupKey::of(identity, members, self.engine).await?;
        // Look once without the lock, so that starts with a current snapshot do not wait for each other. `None` means
        // that no snapshot is known to be damaged.
        if let SetupLookup::Current(snapshot) = key.look_up(None)? {
            return Ok(*snapshot);
        }

        let waiting_since = SystemTime::now();
        let progress = members[0].progress.clone();
        let note = "waiting for another start to prepare the same container";
        let on_wait = ProgressSink::new(move |_| progress.send(Progress::Note(note.to_owned())));
        let _turn = key.turn(on_wait).await?;

        // Another start may have built the snapshot while this one waited.
        match key.look_up(None)? {
            SetupLookup::Current(snapshot) => return Ok(*snapshot),
            SetupLookup::Stale(reason) => {
                members[0].progress.note(format!("preparing the container again because {reason}"));
            }
            SetupLookup::New => {}
        }
        // If that start failed instead, report its error rather than repeat the same attempt.
        if let Some(failure) = key.failure_since(waiting_since)? {
            let error = Error::new(
                ErrorKind::CommandFailed,
                "another start of the same container has just failed",
            );
            return Err(error.detail(failure));
        }

        // The recorder notes the state of the inputs, such as copied files, for the snapshot's cache entry. A failure
        // of `make` is stored for the starts that are waiting.
        let recorder = key.record()?;
        let vms = make.await.inspect_err(|e| drop(key.note_failure(&e.report())))?;
        let recorded = recorder.finish()?;

        // If an input, such as a copied file, changed during `make`, the VMs may not match the key. Do not cache them.
        let changed_part = key.changed_part(&SetupKey::of(identity, members, self.engine).await?);
        if let Some(input) = recorded.changed_declared.clone().or(changed_part) {
            let message = format!("{input} changed while the container was starting");
            return Err(Error::new(ErrorKind::Conflict, message).hint("try again"));
        }

        // The `true` below says that these VMs are their whole cluster.
        let vms = &vms;
        let save =
            |name: String| async move { vm::snapshot::save(self.engine, vms, true, &name).await };
        let saved = Box::pin(key.store(recorded, save)).await;
        destroy(vms.iter()).await;
        let snapshot = saved?;
        key.remove_others(&snapshot)?;
        Ok(snapshot)
    }
}

/// Starts VMs, some of which are forks of `snapshots`. If a snapshot cannot be restored, all of these snapshots are
/// removed, so that the next attempt rebuilds them.
async fn start_forks(
    engine: &Engine,
    group: &StartGroup,
    members: &[VmBuilder],
    snapshots: &[Option<Snapshot>],
) -> Result<Vec<Vm>> {
    let started = match group {
        StartGroup::Alone => Box::pin(members[0].start_on(engine)).await.map(|vm| vec![vm]),
        StartGroup::Cluster { name, boots_at_once } => {
            let requests = members.iter().map(VmBuilder::request).collect::<Result<_>>()?;
            let plan =
                ClusterPlan { cluster: name.clone(), requests, boots_at_once: *boots_at_once };
            Box::pin(start_members(engine, plan, members)).await
        }
    };
    if started.as_ref().is_err_and(|e| e.kind() == ErrorKind::SnapshotUnusable) {
        for snapshot in snapshots.iter().flatten() {
            if let Err(e) = snapshot.remove() {
                log::debug!("{}", e.report());
            }
        }
    }
    started
}

/// Returns a builder that starts `member` as a fork of the snapshot's VM at `index`.
fn fork_of(snapshot: &Snapshot, index: usize, member: &VmBuilder) -> Result<VmBuilder> {
    let Some(saved) = snapshot.record().members.get(index) else {
        return Err(Error::new(ErrorKind::SnapshotUnusable, "the snapshot lacks a VM"));
    };
    let saved = &saved.record;
    Ok(member.clone().without_options().restored(&saved.spec, snapshot.origin(&saved.name)?))
}

/// Returns a builder for a VM with the member's options, which only runs until its snapshot has been taken.
fn temporary_vm(member: &VmBuilder, name: &str, label: Name) -> Result<VmBuilder> {
    let builder = member.named(&Name::new(name)?).labelled(label).needs(Capability::Snapshot);
    Ok(builder.ephemeral(true).detached(false).host_routable(false))
}

/// Returns a random name for a temporary VM or cluster. It ends with a letter, because a VM whose name ends with
/// `-<digits>` is assumed to belong to the cluster named by the rest.
fn unique_name() -> Result<Name> {
    Name::new(&format!("container-{}x", random::hex::<4>()?))
}

async fn destroy(vms: impl Iterator<Item = &Vm>) {
    for error in join_all(vms.map(Vm::destroy)).await.into_iter().filter_map(Result::err) {
        log::warn!("{}", error.report());
    }
}
