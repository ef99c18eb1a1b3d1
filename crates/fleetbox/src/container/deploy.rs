//! Installs containers in VMs that are already running, and starts them in dependency order.
//!
//! All VMs load their images and install their settings concurrently. Each container then waits until its dependencies
//! have reached the [`ContainerPhase`] that it needs, starts, and publishes its own phase.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use tokio::sync::watch;

use super::health::{await_health, confirm_health, schedule};
use super::image::{ContainerImage, ImageDescription};
use super::settings::GuestSettings;
use super::spec::{ContainerSpec, DependsCondition};
use super::{install, load};
use crate::api::vm::Vm;
use crate::base::digest::Sha256;
use crate::base::erased::join::try_join_all;
use crate::base::erased::json;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::progress::{ProgressSink, Stage};
use crate::base::text::hex;

/// A container whose image has been found.
pub(super) struct ResolvedContainer {
    pub spec: Arc<ContainerSpec>,
    pub image: Arc<ContainerImage>,
    pub hostname: String,
    pub progress: ProgressSink,
}

impl ResolvedContainer {
    pub(super) fn digest(&self) -> Result<String> {
        digest(&self.spec, &self.image.description)
    }

    /// Returns a text that changes whenever a cached snapshot of the running container becomes outdated.
    ///
    /// The digest is not enough. It must stay the same across releases, so it omits the guest scripts and every setting
    /// that an earlier release ignored.
    pub(super) fn cache_version(&self) -> Result<String> {
        let image = &self.image.description;
        let service = &self.spec.service;
        let scripts: Vec<_> = install::GUEST_SCRIPTS.iter().map(|script| script.text).collect();
        // `Debug` output includes the fields that the digest's JSON skips.
        let other_settings = (image, &service.peers, &service.secrets, schedule(&self.spec, image));
        Ok(format!("{} {other_settings:?} {}{}", self.digest()?, scripts.concat(), install::UNIT))
    }
}

/// Hashes a container's settings and image. A guest stores the result to identify its container, so the digest of an
/// unchanged container must stay the same across releases.
pub(super) fn digest(spec: &ContainerSpec, image: &ImageDescription) -> Result<String> {
    let described = json::to_vec(&(spec, image));
    Ok(hex(&Sha256::digest(described.map_err(std::io::Error::from)?)))
}

/// How far a container's start has progressed. The variants are in chronological order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ContainerPhase {
    Pending,
    Started,
    /// Healthy, or completed if it is a job: a container that runs once and exits.
    Ready,
}

/// The state shared by the VMs that start together. Both maps are keyed by VM label, the short name by which services
/// refer to each other.
struct Deployment {
    addresses: BTreeMap<String, IpAddr>,
    phases: BTreeMap<String, watch::Sender<ContainerPhase>>,
}

/// Installs and starts the containers, and returns once all are healthy. `containers` has an entry for each VM. A VM
/// that already contains its container is not installed again.
pub(super) async fn deploy(vms: &[Vm], containers: &[Option<ResolvedContainer>]) -> Result<()> {
    let mut deployment = Deployment { addresses: BTreeMap::new(), phases: BTreeMap::new() };
    let mut container_vms = Vec::new();
    for (vm, container) in vms.iter().zip(containers) {
        deployment.addresses.insert(vm.label().to_owned(), vm.address());
        if let Some(container) = container {
            let phase = watch::Sender::new(ContainerPhase::Pending);
            deployment.phases.insert(vm.label().to_owned(), phase);
            container_vms.push((vm, container));
        }
    }

    let mut starts = Vec::new();
    for (vm, container) in &container_vms {
        let start = deployment.bring_up(vm, container);
        starts.push(async move { start.await.map_err(|e| cannot_start(&container.spec, e)) });
    }
    try_join_all(starts).await?;

    // One container may have exited while another was still starting, so check them all again. A single container has
    // only just been checked.
    if container_vms.len() > 1 {
        for (vm, container) in &container_vms {
            await_health(vm, &container.spec, &container.image.description)
                .await
                .map_err(|e| cannot_start(&container.spec, e))?;
        }
    }
    Ok(())
}

/// Adds the container's name to an error.
pub(super) fn cannot_start(spec: &ContainerSpec, error: Error) -> Error {
    error.within(format!("cannot start {}", spec.title()))
}

impl Deployment {
    /// Installs one container if necessary, starts it after its dependencies, and waits until it is healthy.
    async fn bring_up(&self, vm: &Vm, container: &ResolvedContainer) -> Result<()> {
        let digest = container.digest()?;
        // A stamp is a small file in the guest that records a completed step. It reads as empty if it is missing.
        let installed_digest = load::read_stamp(vm, "digest").await?;
        let is_first_start = installed_digest.is_empty();
        if is_first_start {
            load::load(vm, &container.image, &container.progress).await?;
            self.install(vm, container).await?;
            // The digest is written last, so that an interrupted installation is repeated.
            load::write_stamp(vm, "digest", &digest).await?;
        } else if installed_digest == digest {
            // The VM is from an earlier start, and already has this container.
            install::note_changed_copies(vm, &container.spec, &container.progress).await?;
        } else {
            // A VM keeps the container that it was created with. Nothing is replaced in place.
            let error = Error::new(
                ErrorKind::Conflict,
                "the VM already has another image or other settings",
            );
            let hint = format!("delete it first: fleetbox rm {}", vm.name());
            return Err(vm.label_error(error.hint(hint)));
        }

        for dependency in &container.spec.service.depends_on {
            // A dependency that is not part of this start has no phase to wait for.
            let Some(phase) = self.phases.get(dependency.label.as_str()) else { continue };
            let needed = match dependency.condition {
                DependsCondition::Started => ContainerPhase::Started,
                DependsCondition::Healthy | DependsCondition::Completed => ContainerPhase::Ready,
            };
            // The sender is in `self`, so the wait cannot fail.
            drop(phase.subscribe().wait_for(|phase| *phase >= needed).await);
        }

        container.progress.begin(Stage::ContainerStart);
        vm.container().start().await?;
        self.phases[vm.label()].send_replace(ContainerPhase::Started);
        await_health(vm, &container.spec, &container.image.description).await?;
        if is_first_start {
            // On its first start, an image such as PostgreSQL's may pass its health check with a temporary server while
            // it is still initializing, so check again a little later.
            confirm_health(vm, &container.spec, &container.image.description).await?;
        }
        // Make the container start at every boot. This also syncs, so that a power cut does not undo its first start.
        vm.container().control(&["enable"]).await?;
        self.phases[vm.label()].send_replace(ContainerPhase::Ready);
        Ok(())
    }

    async fn install(&self, vm: &Vm, container: &ResolvedContainer) -> Result<()> {
        let settings = GuestSettings {
            spec: &container.spec,
            image: &container.image.description,
            hostname: container.spec.service.hostname.as_ref().unwrap_or(&container.hostname),
            address: vm.address(),
            addresses: &self.addresses,
        };
        if container.spec.service.has_init {
            // podman's `--init` runs this program.
            load::require_program(vm, &["catatonit"], &container.progress).await?;
        }
        install::install(vm, &settings).await
    }
}
