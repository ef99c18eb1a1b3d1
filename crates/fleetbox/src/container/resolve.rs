//! Prepares containers for a start: validates their settings, builds or finds their images, and chooses their host
//! names. This all happens on the host before any VM starts, so that a mistake fails early.

use std::sync::Arc;

use super::deploy::{ResolvedContainer, cannot_start};
use super::image::ContainerImage;
use super::spec::{ContainerSpec, DependsCondition, PullPolicy};
use super::{settings, tool};
use crate::api::vm::builder::VmBuilder;
use crate::base::error::{Error, Result};
use crate::base::progress::Stage;

/// The host name of a container whose VM is neither in a cluster nor in a test. The host name is part of the key of the
/// cached snapshot, so with their own names such VMs could never share one.
const LONE_HOSTNAME: &str = "container";

/// Validates the containers and finds their images, before any VM starts. Returns one entry for each member.
pub(super) async fn resolve(
    members: &[VmBuilder],
    is_cluster: bool,
) -> Result<Vec<Option<ResolvedContainer>>> {
    for member in members {
        let Some(container) = member.container_spec() else { continue };
        let spec = &container.0;
        spec.check().map_err(|e| cannot_start(spec, e))?;
        // A lean VM boots without systemd. If the request itself is invalid, `resolve_one` reports that.
        if member.request().is_ok_and(|request| request.spec.kernel.lean) {
            let error =
                Error::refused("a lean VM has no systemd to run a container", "leave out `lean`");
            return Err(cannot_start(spec, error));
        }
    }

    // One service may use the image that another one builds, so finish all builds before looking for any image.
    let mut built_images = Vec::new();
    for member in members {
        if let Some(spec) = member.container_spec().map(|container| &container.0)
            && let (Some(file), Some(service)) = (&spec.service.built_by, &spec.service.name)
        {
            member.progress.begin(Stage::ContainerImage);
            tool::compose_build(file, service).await.map_err(|e| cannot_start(spec, e))?;
            built_images.push(spec.image.as_str());
        }
    }

    // One at a time, so that a later container can reuse the image of an earlier one.
    let mut containers: Vec<Option<ResolvedContainer>> = Vec::new();
    for member in members {
        let Some(container) = member.container_spec() else {
            containers.push(None);
            continue;
        };
        let spec = &container.0;
        let resolved = resolve_one(member, spec, is_cluster, &built_images, &containers).await;
        containers.push(Some(resolved.map_err(|e| cannot_start(spec, e))?));
    }
    check_dependencies(&containers)?;
    Ok(containers)
}

/// Finds one container's image and chooses its host name. `earlier` are the containers that are already resolved.
async fn resolve_one(
    member: &VmBuilder,
    spec: &ContainerSpec,
    is_cluster: bool,
    built_images: &[&str],
    earlier: &[Option<ResolvedContainer>],
) -> Result<ResolvedContainer> {
    let request = member.request()?;
    let arch = request.spec.arch;
    let is_built = built_images.iter().any(|image| tool::is_same_image(image, &spec.image));

    // Containers with the same image share it, so that it is only inspected and exported once. A service that must
    // always pull looks its image up again, because the earlier one may not have pulled it.
    let mut known_images = earlier.iter().flatten().map(|container| &container.image);
    let image = match known_images.find(|image| image.reference == spec.image && image.arch == arch)
    {
        Some(image) if spec.service.pull_policy != PullPolicy::Always => image.clone(),
        _ => Arc::new(ContainerImage::find(spec, arch, is_built, &member.progress).await?),
    };
    if settings::command_line(spec, &image.description).is_empty() {
        return Err(Error::refused("the image has no command", "give the container one"));
    }

    // A label is the short name that a test or a Compose file gives a VM, such as `web`.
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

/// Rejects a `service_healthy` dependency on a container without a health check, because that wait would end at once.
fn check_dependencies(containers: &[Option<ResolvedContainer>]) -> Result<()> {
    let all = || containers.iter().flatten();
    for container in all() {
        for dependency in &container.spec.service.depends_on {
            // Only Compose services have dependencies, and a service's `hostname` here is its VM's label.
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
