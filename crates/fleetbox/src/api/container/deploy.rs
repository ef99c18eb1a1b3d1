//! Owns putting containers into running VMs, and starting them in the order of their dependencies.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;

use tokio::sync::watch;

use super::handle::{CONTAINER_DIR, CONTROL_SCRIPT, EXEC_PROGRAM};
use super::image::{ContainerImage, ImageDescription};
use super::load::{self, as_root};
use super::settings::{GuestSettings, PlacedMount, secret_path};
use super::spec::{ContainerSpec, DependsCondition, MountSource};
use crate::api::vm::Vm;
use crate::api::wait;
use crate::base::digest::Sha256;
use crate::base::erased::join::try_join_all;
use crate::base::erased::json;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::progress::{ProgressSink, Stage};
use crate::base::text::hex;
use crate::ssh::PYTHON;
use crate::ssh::copy::{self, CopyPlacement, GuestUser};

const CONTROL: &str = include_str!("guest/control.sh");
const IN_CONTAINER: &str = include_str!("guest/in-container.sh");
const UNIT: &str = include_str!("guest/container.service");
const UNIT_PATH: &str = "/etc/systemd/system/fleetbox-container.service";
/// Snapshots contain these, so they are part of the cache key.
pub(super) const GUEST_FILES: [&str; 3] = [CONTROL, IN_CONTAINER, UNIT];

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
        await_health(vm, container).await.map_err(|e| cannot_start(&container.spec, e))?;
    }
    Ok(())
}

pub(super) fn cannot_start(spec: &ContainerSpec, error: Error) -> Error {
    error.within(format!("cannot start {}", spec.title()))
}

impl Deployment {
    async fn bring_up(&self, vm: &Vm, container: &ResolvedContainer) -> Result<()> {
        let digest = container.digest()?;
        match load::read_stamp(vm, "digest").await? {
            installed if installed == digest => {}
            installed if installed.is_empty() => {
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
        await_health(vm, container).await?;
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
        // The files travel on standard input, because a secret in an argument would appear in the guest's journal.
        let unpack = format!(
            "mkdir -p -m 700 {CONTAINER_DIR}/secrets && tar -xpC / --numeric-owner --no-overwrite-dir && sh {CONTROL_SCRIPT} mount_root"
        );
        let mut command = as_root(vm, "configure the container", &unpack);
        command.stdin_bytes(guest_files(&settings)?).run().await?;
        fill_mounts(vm, &settings.mounts()).await
    }
}

fn guest_files(settings: &GuestSettings<'_>) -> Result<Vec<u8>> {
    let mut archive = tar::Builder::new(Vec::new());
    let mut add = |path: &str, content: &[u8], mode: u32, [uid, gid]: [u32; 2]| {
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        header.set_mode(mode);
        header.set_uid(uid.into());
        header.set_gid(gid.into());
        header.set_mtime(1);
        archive.append_data(&mut header, path.trim_start_matches('/'), content)
    };
    let root = [0, 0];
    add(CONTROL_SCRIPT, CONTROL.as_bytes(), 0o644, root)?;
    add(EXEC_PROGRAM, IN_CONTAINER.as_bytes(), 0o755, root)?;
    add(UNIT_PATH, (UNIT.to_owned() + &settings.unit_options()).as_bytes(), 0o644, root)?;
    add(&format!("{CONTAINER_DIR}/settings"), settings.variables().as_bytes(), 0o600, root)?;
    for (index, secret) in settings.spec.service.secrets.iter().enumerate() {
        add(&secret_path(index), &secret.content, secret.mode, [secret.uid, secret.gid])?;
    }
    Ok(archive.into_inner()?)
}

async fn fill_mounts(vm: &Vm, mounts: &[PlacedMount]) -> Result<()> {
    let mut volumes = Vec::new();
    for PlacedMount { mount, path } in mounts {
        match &mount.source {
            MountSource::Volume(_) | MountSource::Anonymous => {
                volumes.extend([path, &mount.target]);
            }
            MountSource::Copy(host) => {
                copy::copy_to(vm.session(), host, path, GuestUser::Root, CopyPlacement::Exact)
                    .await?;
                // A real bind mount shows the host's owner, and the container's user may depend on that.
                let file = host.metadata().map_err(|e| Error::io("read", host, e))?;
                let owner = format!("{}:{}", file.uid(), file.gid());
                as_root(vm, "set a copy's owner", r#"chown -hR "$0" "$1""#)
                    .args([&owner, path])
                    .run()
                    .await?;
            }
            MountSource::Empty => {
                as_root(vm, "create a directory", r#"mkdir -p "$0""#).arg(path).run().await?;
            }
            MountSource::Tmpfs => {}
        }
    }
    if !volumes.is_empty() {
        let mut command = as_root(vm, "create the volumes", PYTHON);
        command.args([include_str!("guest/seed_volumes.py"), &format!("{CONTAINER_DIR}/root")]);
        command.args(volumes).run().await?;
    }
    Ok(())
}

async fn await_health(vm: &Vm, container: &ResolvedContainer) -> Result<()> {
    let waited = vm.wait(wait::healthy()).within(container.spec.start_timeout()).await;
    waited.map_err(|e| match e.kind() {
        ErrorKind::TimedOut => e.hint(
            "fix the container or its health check; if it is only slow, raise `start_timeout` (--container-timeout)",
        ),
        _ => e,
    })
}
