//! Engines in Kubernetes pods, managed with kubectl.
//!
//! An `address` stands for a `group` of pods, which are found by their labels (`naming`) and created on demand (`create`).

pub(super) mod address;
mod create;
pub(in crate::engine) mod group;
mod kubectl;
mod manifest;
mod naming;
pub(in crate::engine) mod resources;
mod status;

use std::fmt;
use std::sync::Arc;

use tokio::process::Command;

use self::group::PodGroup;
use self::resources::PodDemand;
use super::greeting;
use crate::base::env;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::progress::ProgressSink;

/// The engine's container. A service mesh may add others before it.
const CONTAINER: &str = "fleetbox";

/// The way to one pod.
pub(in crate::engine) struct PodRoute {
    group: Arc<PodGroup>,
    name: String,
    pub(super) is_other_build: bool,
}

impl PodRoute {
    pub(super) fn command(&self) -> Command {
        let mut kubectl =
            self.group.kubectl.command(&["exec", "-i", &self.name, "-c", CONTAINER, "--"]);
        kubectl.args(env::for_engine()).args(["fleetbox", "serve", "--stdio"]);
        kubectl
    }

    /// Fails with the reason if the pod is known to have ended.
    pub(super) async fn check_alive(&self) -> Result<()> {
        let pod = self.group.kubectl.get(&self.name).await;
        // If Kubernetes cannot be asked, the network may be down while the pod is fine, so the caller keeps trying.
        let Some(end) = pod.ok().and_then(|pod| pod.end()) else { return Ok(()) };
        self.group.forget_listing();
        Err(Error::new(ErrorKind::HostUnreachable, end).hint("the next start creates a new pod"))
    }

    /// Handles a failed first connection. `Ok` means that another attempt may succeed.
    pub(super) async fn recover(&self, error: Error, progress: &ProgressSink) -> Result<()> {
        self.group.forget_listing();
        if error.kind() == ErrorKind::ProtocolMismatch && !self.is_other_build {
            // The pod is labelled with this build, but its image contains another. No caller can have started a VM in
            // it, and it would block a pod with the right image.
            self.group.kubectl.delete(&self.name).await?;
            return Err(error.hint(format!(
                "push this build's image with the tag {}, and set image=REGISTRY/fleetbox:{{tag}}",
                greeting::IMAGE_TAG
            )));
        }
        if self.group.address.volume.is_some() {
            // With a persistent volume, the VMs' disks outlive the pod. Listing the pods starts a replacement if this
            // one has ended.
            self.group.running(PodDemand::default(), progress).await?;
        }
        self.check_alive().await
    }

    /// Refuses to start a VM in the pod of another build, whose engine could ignore options that it does not know.
    pub(super) fn check_same_build(&self) -> Result<()> {
        if !self.is_other_build {
            return Ok(());
        }
        let message = format!("the host \"{self}\" runs another build of fleetbox");
        Err(Error::new(ErrorKind::ProtocolMismatch, message).hint(
            "start the VM with that build, or remove it with `fleetbox rm` and create it again",
        ))
    }
}

impl fmt::Display for PodRoute {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (pod {})", self.group.address, self.name)
    }
}
