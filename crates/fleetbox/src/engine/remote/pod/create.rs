//! Creates a pod once for all callers that need it, and waits until it runs.
//!
//! Each Kubernetes pod runs one fleetbox engine. Its *slot* is the number at the end of its name, which also selects
//! its directory on a persistent volume. A caller's *own* pods have its build and settings, and only those take its new
//! VMs.

use std::time::Instant;

use super::group::PodGroup;
use super::manifest::manifest;
use super::resources::{AfterRefusal, PodDemand, PodResources};
use super::status::PodView;
use crate::base::backoff::Backoff;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::progress::ProgressSink;
use crate::engine::remote::caller;
use crate::store::lock;

pub(super) enum WantedPod {
    /// The pod for this directory of the volume. It may be of any build, because two must never share the directory.
    InSlot(usize),
    /// An own pod that is large enough, and that the caller has not tried yet. With `has_fallback`, the caller has
    /// another host, and does not wait for quota.
    Further { tried: Vec<String>, has_fallback: bool },
}

enum PodChoice {
    Existing(String),
    Create { slot: usize },
    LimitReached,
}

impl PodGroup {
    /// Finds or creates the pod. If Kubernetes refuses it, this adapts the pod's resources or waits for quota, and
    /// tries again. Returns `None` if no further pod is allowed.
    pub(super) async fn provide(
        &self,
        wanted: &WantedPod,
        demand: PodDemand,
        progress: &ProgressSink,
    ) -> Result<Option<PodView>> {
        let deadline = Instant::now() + self.address.pending;
        let lock_path =
            caller::shared_file("pods", &format!("{} {}", self.address, self.naming.group))?;
        let mut resources = PodResources::new(&self.address, demand);
        let mut backoff = Backoff::from_millis(100, 4000);
        let mut has_reported_quota = false;
        let name = loop {
            // A quota is charged for each request before its name is checked. Callers that all tried to create the same pod
            // would use the quota up, so they take turns, and look before they create.
            let turn = lock::lock(&lock_path, || ()).await?;
            let pods = self.kubectl.list(&self.naming.selector()).await?;
            let slot = match self.choose(wanted, &pods, &mut resources) {
                PodChoice::Existing(name) => break name,
                PodChoice::Create { slot } => slot,
                PodChoice::LimitReached => return Ok(None),
            };
            self.delete_ended(&pods).await?;
            let Err(refusal) = self.create(&resources, slot, progress).await else {
                break self.naming.name(slot);
            };
            // Let other callers proceed during the pause below. If one creates the pod, the next listing finds it.
            drop(turn);

            let next = resources.adapt(refusal.message(), progress);
            if next == AfterRefusal::GiveUp || Instant::now() >= deadline {
                return Err(refusal);
            }
            if next == AfterRefusal::WaitForQuota && !has_reported_quota {
                if matches!(wanted, WantedPod::Further { has_fallback: true, .. }) {
                    return Ok(None);
                }
                caller::notice(progress, &format!("waiting for quota: {}", refusal.message()));
                has_reported_quota = true;
            }
            backoff.pause().await;
        };
        self.wait_until_running(&name, progress).await.map(Some)
    }

    fn choose(
        &self,
        wanted: &WantedPod,
        pods: &[PodView],
        resources: &mut PodResources<'_>,
    ) -> PodChoice {
        let mut live = pods.iter().filter(|pod| self.naming.is_visible(pod) && pod.end().is_none());
        let existing = |pod: &PodView| PodChoice::Existing(pod.name().to_owned());
        let tried = match wanted {
            WantedPod::InSlot(slot) => {
                return live
                    .find(|pod| pod.slot() == Some(*slot))
                    .map_or(PodChoice::Create { slot: *slot }, existing);
            }
            WantedPod::Further { tried, .. } => tried,
        };
        let own = live.filter(|pod| self.naming.is_own(pod.name()));
        let (fitting, too_small): (Vec<_>, Vec<_>) =
            own.partition(|pod| pod.memory_mib() >= resources.demand.memory_mib);
        if let Some(pod) = fitting.iter().find(|pod| tried.iter().all(|name| name != pod.name())) {
            return existing(pod);
        }
        // A template may fix the size, in which case the pod that was just created is too small as well.
        let cannot_grow = too_small.iter().any(|pod| tried.iter().any(|name| name == pod.name()));
        // Pods that are too small do not count towards the limit. Otherwise a small test that ran first could keep a
        // larger one from ever getting a pod.
        if fitting.len() >= usize::from(self.address.pods) || cannot_grow {
            return PodChoice::LimitReached;
        }
        if !too_small.is_empty() {
            // This start is unusually large for its suite. A pod is normally sized for several such starts at once, but
            // that may not fit any node.
            resources.tests = 1;
        }
        // The name of an ended pod stays taken while it is being deleted.
        let mut slot = 0;
        while pods.iter().any(|pod| pod.name() == self.naming.name(slot)) {
            slot += 1;
        }
        PodChoice::Create { slot }
    }

    /// A pod with a sidecar keeps its share of the quota after the engine has ended.
    async fn delete_ended(&self, pods: &[PodView]) -> Result<()> {
        for pod in pods.iter().filter(|pod| pod.end().is_some() && !pod.is_deleted()) {
            self.kubectl.delete(pod.name()).await?;
        }
        Ok(())
    }

    async fn create(
        &self,
        resources: &PodResources<'_>,
        slot: usize,
        progress: &ProgressSink,
    ) -> Result<()> {
        let manifest = manifest(&self.address, &self.naming, resources, slot);
        self.kubectl.create(&manifest, self.address.template.as_deref()).await?;
        let mut text = format!(
            "starting the pod {} with {} MiB",
            self.naming.name(slot),
            resources.memory_mib()
        );
        if self.address.kvm.is_none() {
            text.push_str(
                "; its guests are emulated because no device plugin was specified with ?kvm=RESOURCE",
            );
        }
        caller::notice(progress, &text);
        Ok(())
    }

    async fn wait_until_running(&self, name: &str, progress: &ProgressSink) -> Result<PodView> {
        // Reasons that more waiting is unlikely to fix: the image or the container's configuration is wrong.
        const HOPELESS: [&str; 4] =
            ["ErrImageNeverPull", "InvalidImageName", "ImagePullBackOff", "ConfigError"];
        let began = Instant::now();
        let mut backoff = Backoff::from_millis(200, 2000);
        let mut reported = String::new();
        loop {
            let pod = self.kubectl.get(name).await?;
            if pod.is_running() {
                return Ok(pod);
            }
            if let Some(end) = pod.end() {
                return Err(self.start_error(&pod, end));
            }
            let reasons = pod.reasons();
            if HOPELESS.iter().any(|word| reasons.contains(word))
                || began.elapsed() >= self.address.pending
            {
                // Otherwise the stuck pod would keep its quota, and the next caller would find it and wait for it
                // again.
                self.kubectl.delete(name).await?;
                return Err(self.start_error(&pod, format!("the pod failed to start: {reasons}")));
            }
            if reasons != reported && !reasons.is_empty() {
                caller::notice(progress, &format!("the pod {name} is waiting: {reasons}"));
                reported = reasons;
            }
            backoff.pause().await;
        }
    }

    fn start_error(&self, pod: &PodView, message: String) -> Error {
        let hint = if message.contains("Insufficient memory") {
            format!(
                "the pod requests {} MiB; to request less, set `tests=1` or a lower `memory=` in the address",
                pod.memory_mib()
            )
        } else if message.contains("exec format error") || message.contains("no match for platform")
        {
            "specify the image's architecture in the address, such as `arch=amd64`".to_owned()
        } else if message.contains("Image") {
            format!(
                "build the image with `cargo xtask release` and push it as {}",
                self.address.image
            )
        } else {
            format!("run `kubectl --namespace={} events` for details", self.address.namespace)
        };
        Error::new(ErrorKind::HostUnreachable, message).hint(hint)
    }
}
