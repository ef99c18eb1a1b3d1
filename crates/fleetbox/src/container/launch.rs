//! Owns the start of VMs that have containers. A warm start uses two levels of cached snapshots:
//!
//! ```text
//! golden snapshot ─► one VM with an unpacked image ─► all VMs, with healthy containers ─► the caller's forks
//!                    (for each image and VM shape)    (for each set of containers)
//! ```
//!
//! So a changed variable or command starts the containers again, but does not load their images again.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::SystemTime;

use futures_util::future::BoxFuture;
use serde_json::json;

use super::deploy::{ResolvedContainer, cannot_start, deploy};
use super::image::ContainerImage;
use super::spec::{ContainerSpec, DependsCondition, MountSource, PullPolicy};
use super::{load, settings, tool};
use crate::api::cluster::start_members;
use crate::api::setup_cache::{SetupIdentity, SetupKey, SetupLookup};
use crate::api::snapshot::Snapshot;
use crate::api::vm::builder::VmBuilder;
use crate::api::vm::builder::payload::StartGroup;
use crate::api::vm::{self, Vm};
use crate::base::erased::join::{join_all, try_join_all};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::mutex::unpoisoned;
use crate::base::progress::{Progress, ProgressSink, Stage};
use crate::engine::Engine;
use crate::guest;
use crate::model::machine::Capability;
use crate::model::request::{ClusterPlan, Origin};
use crate::model::spec::Name;
use crate::sys::random;

/// The host name of a container whose VM is neither in a cluster nor in a test. The VM's own name would give each such
/// VM a snapshot of its own.
const LONE_HOSTNAME: &str = "container";

/// Starts the VMs and their containers. If a container fails, the VMs that this call created are destroyed.
pub(crate) fn start<'a>(
    engine: &'a Engine,
    group: &'a StartGroup,
    members: &'a [VmBuilder],
) -> BoxFuture<'a, Result<Vec<Vm>>> {
    Box::pin(async move {
        let containers = resolve(members, matches!(group, StartGroup::Cluster { .. })).await?;
        let quiet: Vec<_> = members.iter().map(with_filtered_progress).collect();
        let launch = ContainerLaunch { engine, group, members: &quiet, containers: &containers };
        let vms = match launch.run().await {
            // The snapshot was damaged, or another version has just replaced it.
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

/// Makes a test's setup depend on the containers that it runs with.
pub(crate) async fn add_to_identity(
    members: &[VmBuilder],
    identity: &mut SetupIdentity,
) -> Result<()> {
    describe_containers(&resolve(members, false).await?, identity)
}

fn describe_containers(
    containers: &[Option<ResolvedContainer>],
    identity: &mut SetupIdentity,
) -> Result<()> {
    for (place, container) in containers.iter().enumerate() {
        let Some(container) = container else { continue };
        identity.variant += &json!([place, *container.spec]).to_string();
        let part = identity.parts.entry(container.spec.title()).or_default();
        *part += &container.cache_version()?;
        identity.copies.extend(container.spec.copied_paths().map(PathBuf::clone));
    }
    Ok(())
}

/// Several VMs start on the way to one with a running container. The caller hears each note once, and no early `Ready`.
fn with_filtered_progress(member: &VmBuilder) -> VmBuilder {
    let progress = member.progress.clone();
    let notes = Mutex::new(BTreeSet::new());
    member.clone().on_progress(move |event| match &event {
        Progress::Ready => {}
        Progress::Note(note) if !unpoisoned(&notes).insert(note.clone()) => {}
        _ => progress.send(event),
    })
}

/// Checks the containers and finds their images, before any VM starts.
async fn resolve(
    members: &[VmBuilder],
    is_cluster: bool,
) -> Result<Vec<Option<ResolvedContainer>>> {
    for member in members {
        if let Some(spec) = member.container_spec() {
            spec.0.check().map_err(|e| cannot_start(&spec.0, e))?;
            if member.request().is_ok_and(|request| request.spec.kernel.lean) {
                let error = Error::refused(
                    "a lean VM has no systemd to run a container",
                    "leave out `lean`",
                );
                return Err(cannot_start(&spec.0, error));
            }
        }
    }
    // One service may use the image that another one builds.
    let mut built = Vec::new();
    for member in members {
        if let Some(spec) = member.container_spec().map(|container| &container.0)
            && let (Some(file), Some(service)) = (&spec.service.built_by, &spec.service.name)
        {
            member.progress.begin(Stage::ContainerImage);
            tool::compose_build(file, service).await.map_err(|e| cannot_start(spec, e))?;
            built.push(spec.image.as_str());
        }
    }
    let mut containers: Vec<Option<ResolvedContainer>> = Vec::new();
    for member in members {
        containers.push(match member.container_spec() {
            Some(container) => {
                let resolved =
                    resolve_one(member, &container.0, is_cluster, &built, &containers).await;
                Some(resolved.map_err(|e| cannot_start(&container.0, e))?)
            }
            None => None,
        });
    }
    check_dependencies(&containers)?;
    Ok(containers)
}

async fn resolve_one(
    member: &VmBuilder,
    spec: &ContainerSpec,
    is_cluster: bool,
    built: &[&str],
    earlier: &[Option<ResolvedContainer>],
) -> Result<ResolvedContainer> {
    let request = member.request()?;
    let arch = request.spec.arch;
    let is_built = built.iter().any(|image| tool::is_same_image(image, &spec.image));
    let mut known = earlier.iter().flatten().map(|it| &it.image);
    let image = match known.find(|image| image.reference == spec.image && image.arch == arch) {
        Some(image) if spec.service.pull_policy != PullPolicy::Always => image.clone(),
        _ => Arc::new(ContainerImage::find(spec, arch, is_built, &member.progress).await?),
    };
    if settings::command_line(spec, &image.description).is_empty() {
        return Err(Error::refused("the image has no command", "give the container one"));
    }
    let hostname = match request.label {
        Some(label) => label.to_string(),
        None if is_cluster => request.name.to_string(),
        None => LONE_HOSTNAME.to_owned(),
    };
    Ok(ResolvedContainer {
        spec: Arc::new(spec.clone()),
        image,
        hostname,
        progress: member.progress.clone(),
    })
}

/// Without a health check, the wait for `service_healthy` would end at once.
fn check_dependencies(containers: &[Option<ResolvedContainer>]) -> Result<()> {
    let all = || containers.iter().flatten();
    for container in all() {
        for dependency in &container.spec.service.depends_on {
            let Some(other) = all().find(|other| other.hostname == dependency.label.as_str())
            else {
                continue;
            };
            if dependency.condition == DependsCondition::Healthy
                && settings::health_check_command(&other.spec, &other.image.description).is_empty()
            {
                let message = format!(
                    "it waits for {} to be healthy, which has no health check",
                    other.spec.title()
                );
                let hint = "add a `healthcheck`, or use the condition `service_started`";
                return Err(cannot_start(&container.spec, Error::refused(message, hint)));
            }
        }
    }
    Ok(())
}

struct ContainerLaunch<'a> {
    engine: &'a Engine,
    group: &'a StartGroup,
    members: &'a [VmBuilder],
    containers: &'a [Option<ResolvedContainer>],
}

impl ContainerLaunch<'_> {
    async fn run(&self) -> Result<Vec<Vm>> {
        self.report_writable_bind_mounts();
        let mut is_new = Vec::new();
        let mut is_cacheable = Vec::new();
        for member in self.members {
            // A failed start destroys the new VMs, so any doubt must end the start here.
            let exists = match self.engine.find(member.request()?.name).await {
                Err(e) if e.kind() == ErrorKind::NotFound => false,
                found => found.map(|_| true)?,
            };
            is_new.push(!exists);
            is_cacheable.push(!exists && self.can_use_snapshots(member).await?);
        }
        // Saved containers know their addresses, which a VM only keeps in a cluster of its own.
        if is_cacheable.iter().all(|is| *is) && self.is_new_cluster().await? {
            let snapshot = self.running_snapshot().await?;
            let forks = self
                .members
                .iter()
                .enumerate()
                .map(|(place, member)| fork_of(&snapshot, place, member));
            let forks = forks.collect::<Result<Vec<_>>>()?;
            return start_forks(self.engine, self.group, &forks, &[Some(snapshot)]).await;
        }

        // The VMs are bound to this process until their containers run, so that an interrupted start leaves none behind.
        let bound = self.members.iter().zip(&is_new);
        let bound: Vec<_> = bound
            .map(|(it, is_new)| if *is_new { it.clone().detached(false) } else { it.clone() })
            .collect();
        let vms = self.start_with_images(self.group, &bound, &is_cacheable).await?;
        if let Err(e) = deploy(&vms, self.containers).await {
            destroy(vms.iter().zip(is_new).filter_map(|(vm, is_new)| is_new.then_some(vm))).await;
            return Err(e);
        }
        for (vm, member) in vms.iter().zip(self.members) {
            if member.request()?.detached {
                vm.become_detached().await?;
            }
        }
        Ok(vms)
    }

    fn report_writable_bind_mounts(&self) {
        for container in
            self.containers.iter().flatten().filter(|it| it.spec.service.name.is_some())
        {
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

    async fn can_use_snapshots(&self, member: &VmBuilder) -> Result<bool> {
        let request = member.clone().needs(Capability::Snapshot).request()?;
        let spec = &request.spec;
        if request.origin != Origin::Warm
            || request.keep_failed
            || spec.unsavable(spec.disks.iter()).is_some()
        {
            return Ok(false);
        }
        Ok(self.engine.check_needs(request.backend, spec.arch, spec.needed()).await.is_ok())
    }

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

    /// The snapshot of all VMs with healthy containers.
    async fn running_snapshot(&self) -> Result<Snapshot> {
        let group = unique_name()?;
        let mut members = Vec::new();
        for (place, member) in self.members.iter().enumerate() {
            let request = member.request()?;
            let label = match &self.containers[place] {
                Some(container) => Name::new(&container.hostname)?,
                None => request.label.unwrap_or(request.name),
            };
            members.push(temporary_vm(member, &format!("{group}-{}", place + 1), label)?);
        }
        let mut identity =
            SetupIdentity { name: "containers".to_owned(), ..SetupIdentity::default() };
        describe_containers(self.containers, &mut identity)?;
        let make = async {
            let group = StartGroup::Cluster { name: group, boots_at_once: None };
            let vms = self.start_with_images(&group, &members, &vec![true; members.len()]).await?;
            deploy(&vms, self.containers).await.map(|()| vms)
        };
        self.cached_snapshot(&identity, &members, Box::pin(make)).await
    }

    /// The snapshot of one VM with the unpacked image.
    async fn image_snapshot(
        &self,
        member: &VmBuilder,
        container: &ResolvedContainer,
    ) -> Result<Snapshot> {
        let members = [temporary_vm(member, unique_name()?.as_str(), Name::new("image")?)?];
        let identity = SetupIdentity {
            name: "container-image".to_owned(),
            variant: container.image.reference.clone(),
            parts: [(
                "its image".to_owned(),
                container.image.description.layer_digests.concat()
                    + guest::container::RECEIVE_LAYERS.main.text,
            )]
            .into(),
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

    /// Starts the VMs, where possible as forks that have their images already.
    async fn start_with_images(
        &self,
        group: &StartGroup,
        members: &[VmBuilder],
        is_cacheable: &[bool],
    ) -> Result<Vec<Vm>> {
        let mut finds = Vec::new();
        for (place, member) in members.iter().enumerate() {
            let container = self.containers[place].as_ref().filter(|_| is_cacheable[place]);
            finds.push(async move {
                match container {
                    Some(container) => {
                        Box::pin(self.image_snapshot(member, container)).await.map(Some)
                    }
                    None => Ok(None),
                }
            });
        }
        let snapshots = try_join_all(finds).await?;
        let mut builders = Vec::new();
        for (member, snapshot) in members.iter().zip(&snapshots) {
            builders.push(match snapshot {
                Some(snapshot) => fork_of(snapshot, 0, member)?,
                None => member.clone(),
            });
        }
        start_forks(self.engine, group, &builders, &snapshots).await
    }

    /// Returns the snapshot. If there is none, one process saves the VMs that `make` returns, while the others wait.
    async fn cached_snapshot(
        &self,
        identity: &SetupIdentity,
        members: &[VmBuilder],
        make: BoxFuture<'_, Result<Vec<Vm>>>,
    ) -> Result<Snapshot> {
        let key = SetupKey::of(identity, members, self.engine).await?;
        if let SetupLookup::Current(snapshot) = key.look_up(None)? {
            return Ok(*snapshot);
        }
        let came = SystemTime::now();
        let progress = members[0].progress.clone();
        let waiting = "waiting for another start to prepare the same container";
        let _turn = key
            .turn(ProgressSink::new(move |_| progress.send(Progress::Note(waiting.to_owned()))))
            .await?;
        match key.look_up(None)? {
            SetupLookup::Current(snapshot) => return Ok(*snapshot),
            SetupLookup::Stale(why) => {
                members[0].progress.note(format!("preparing the container again because {why}"));
            }
            SetupLookup::New => {}
        }
        if let Some(failure) = key.failure_since(came)? {
            let error = Error::new(
                ErrorKind::CommandFailed,
                "another start of the same container has just failed",
            );
            return Err(error.detail(failure));
        }
        let recorder = key.record()?;
        let vms = make.await.inspect_err(|e| drop(key.note_failure(&e.report())))?;
        let recorded = recorder.finish()?;
        let changed_part = key.changed_part(&SetupKey::of(identity, members, self.engine).await?);
        if let Some(input) = recorded.changed_declared.clone().or(changed_part) {
            let message = format!("{input} changed while the container was starting");
            return Err(Error::new(ErrorKind::Conflict, message).hint("try again"));
        }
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

/// Starts VMs, some of which are forks of `snapshots`. If one cannot be restored, they are removed for the next attempt.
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
            snapshot.remove().unwrap_or_else(|e| log::debug!("{}", e.report()));
        }
    }
    started
}

fn fork_of(snapshot: &Snapshot, place: usize, member: &VmBuilder) -> Result<VmBuilder> {
    let saved = snapshot.record().members.get(place).map(|saved| &saved.record);
    let saved =
        saved.ok_or_else(|| Error::new(ErrorKind::SnapshotUnusable, "the snapshot lacks a VM"))?;
    Ok(member.clone().without_options().restored(&saved.spec, snapshot.origin(&saved.name)?))
}

/// A VM like the caller's, which only runs to be saved.
fn temporary_vm(member: &VmBuilder, name: &str, label: Name) -> Result<VmBuilder> {
    let builder = member.named(&Name::new(name)?).labelled(label).needs(Capability::Snapshot);
    Ok(builder.ephemeral(true).detached(false).host_routable(false))
}

/// The last letter keeps the name from being read as a cluster's member.
fn unique_name() -> Result<Name> {
    Name::new(&format!("container-{}x", random::hex::<4>()?))
}

async fn destroy(vms: impl Iterator<Item = &Vm>) {
    for error in join_all(vms.map(Vm::destroy)).await.into_iter().filter_map(Result::err) {
        log::warn!("{}", error.report());
    }
}
