//! Owns putting containers into running VMs, and starting them in the order of their dependencies.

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

    /// All that a snapshot of the running container depends on, which is more than the digest may cover.
    pub(super) fn cache_version(&self) -> Result<String> {
        let image = &self.image.description;
        let service = &self.spec.service;
        let scripts: Vec<_> = install::GUEST_SCRIPTS.iter().map(|script| script.text).collect();
        let uncovered = (image, &service.peers, &service.secrets, schedule(&self.spec, image));
        Ok(format!("{} {uncovered:?} {}{}", self.digest()?, scripts.concat(), install::UNIT))
    }
}

/// Differs if the container or its image does. Guests store it, so it must stay the same for a container of a release.
pub(super) fn digest(spec: &ContainerSpec, image: &ImageDescription) -> Result<String> {
    let described = json::to_vec(&(spec, image));
    Ok(hex(&Sha256::digest(described.map_err(std::io::Error::from)?)))
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ContainerPhase {
    Pending,
    Started,
    /// Healthy, or completed if it is a job.
    Ready,
}

/// The VMs that start together, by label.
struct Deployment {
    addresses: BTreeMap<String, IpAddr>,
    phases: BTreeMap<String, watch::Sender<ContainerPhase>>,
}

/// Returns once every container is healthy. `containers` has an entry for each VM. A VM that has its container already
/// keeps it.
pub(super) async fn deploy(vms: &[Vm], containers: &[Option<ResolvedContainer>]) -> Result<()> {
    let pairs: Vec<_> = vms
        .iter()
        .zip(containers)
        .filter_map(|(vm, container)| Some((vm, container.as_ref()?)))
        .collect();
    let pending = |vm: &Vm| (vm.label().to_owned(), watch::Sender::new(ContainerPhase::Pending));
    let deployment = Deployment {
        addresses: vms.iter().map(|vm| (vm.label().to_owned(), vm.address())).collect(),
        phases: pairs.iter().map(|(vm, _)| pending(vm)).collect(),
    };
    let mut runs = Vec::new();
    for (vm, container) in &pairs {
        let run = deployment.bring_up(vm, container);
        runs.push(async move { run.await.map_err(|e| cannot_start(&container.spec, e)) });
    }
    try_join_all(runs).await?;
    // One container may have exited while another one was starting.
    for (vm, container) in pairs.iter().filter(|_| pairs.len() > 1) {
        await_health(vm, &container.spec, &container.image.description)
            .await
            .map_err(|e| cannot_start(&container.spec, e))?;
    }
    Ok(())
}

pub(super) fn cannot_start(spec: &ContainerSpec, error: Error) -> Error {
    error.within(format!("cannot start {}", spec.title()))
}

impl Deployment {
    async fn bring_up(&self, vm: &Vm, container: &ResolvedContainer) -> Result<()> {
        let digest = container.digest()?;
        let installed = load::read_stamp(vm, "digest").await?;
        match installed.as_str() {
            same if same == digest => {
                install::note_changed_copies(vm, &container.spec, &container.progress).await?;
            }
            "" => {
                load::load(vm, &container.image, &container.progress).await?;
                self.install(vm, container).await?;
                load::write_stamp(vm, "digest", &digest).await?;
            }
            _ => {
                let error = Error::new(
                    ErrorKind::Conflict,
                    "the VM already has another image or other settings",
                );
                return Err(
                    vm.mine(error.hint(format!("delete it first: fleetbox rm {}", vm.name())))
                );
            }
        }
        for dependency in &container.spec.service.depends_on {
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
        if installed.is_empty() {
            confirm_health(vm, &container.spec, &container.image.description).await?;
        }
        // This also syncs, so that a power cut does not undo the container's first start.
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
            load::require_program(vm, &["catatonit"], &container.progress).await?;
        }
        install::install(vm, &settings).await
    }
}
