//! [`PodGroup`]: the pods behind one address, as a pool sees them.
//!
//! A *pool* is the list of hosts that a caller may use, and each Kubernetes pod counts as one host. With a persistent
//! volume, VMs outlive their pod. Each pod then has a numbered *slot*, which is its directory on the volume.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use super::PodRoute;
use super::address::PodAddress;
use super::create::WantedPod;
use super::kubectl::Kubectl;
use super::naming::PodNaming;
use super::resources::PodDemand;
use super::status::PodView;
use crate::base::error::{Error, Result};
use crate::base::mutex::unpoisoned;
use crate::base::progress::ProgressSink;
use crate::engine::handle::Engine;
use crate::engine::remote::route::HostRoute;
use crate::engine::remote::transport::on_link;
use crate::engine::remote::{RemoteEngine, caller};

/// How long a list of pods is reused, because one command asks for it several times in a row.
const LISTING_VALID: Duration = Duration::from_secs(2);

pub(in crate::engine) struct PodGroup {
    pub(in crate::engine) address: PodAddress,
    pub(super) naming: PodNaming,
    pub(super) kubectl: Kubectl,
    listing: Mutex<Option<PodListing>>,
    has_answered: AtomicBool,
}

struct PodListing {
    pods: Vec<PodView>,
    taken: Instant,
}

pub(in crate::engine) struct RunningPod {
    pub engine: RemoteEngine,
    /// The pod's memory, or `None` if it takes no new VMs because its build or settings differ.
    pub capacity_mib: Option<u64>,
}

impl PodGroup {
    /// This process's group for the address.
    pub(in crate::engine) fn shared(address: PodAddress) -> Arc<Self> {
        static GROUPS: Mutex<BTreeMap<String, Arc<PodGroup>>> = Mutex::new(BTreeMap::new());
        let mut groups = unpoisoned(&GROUPS);
        let group = groups.entry(address.text.clone()).or_insert_with(|| {
            Arc::new(Self {
                naming: PodNaming::new(&address),
                kubectl: Kubectl::new(&address),
                listing: Mutex::default(),
                has_answered: AtomicBool::new(false),
                address,
            })
        });
        group.clone()
    }

    pub(in crate::engine) fn silent_for(&self) -> Duration {
        self.kubectl.activity.silent_for()
    }

    /// Whether the API server has ever listed the pods for this process.
    pub(in crate::engine) fn has_answered(&self) -> bool {
        self.has_answered.load(Ordering::Relaxed)
    }

    /// Whether the pod is in this group's namespace, and has this caller's build and settings.
    pub(in crate::engine) fn owns(&self, pod: &PodRoute) -> bool {
        self.naming.is_own(&pod.name) && self.address.to_string() == pod.group.address.to_string()
    }

    /// The pods that may contain VMs. No pod is created just to be asked, unless a volume has kept its VMs.
    pub(in crate::engine) async fn running(
        self: &Arc<Self>,
        demand: PodDemand,
        progress: &ProgressSink,
    ) -> Result<Vec<RunningPod>> {
        let cached = unpoisoned(&self.listing)
            .as_ref()
            .filter(|listing| listing.taken.elapsed() < LISTING_VALID)
            .map(|listing| listing.pods.clone());
        let pods = if let Some(pods) = cached {
            pods
        } else {
            let group = self.clone();
            let progress = progress.clone();
            self.kubectl.activity.restart_clock();
            // kubectl runs on the thread that drives all remote connections, since the calling thread may have no
            // runtime.
            on_link(async move { group.list_running(demand, &progress).await })
                .await
                .map_err(|e| self.with_host_context(e))?
        };
        Ok(pods.iter().map(|pod| self.reach(pod)).collect())
    }

    async fn list_running(
        &self,
        demand: PodDemand,
        progress: &ProgressSink,
    ) -> Result<Vec<PodView>> {
        let mut pods = self.kubectl.list(&self.naming.selector()).await?;
        self.has_answered.store(true, Ordering::Relaxed);
        pods.retain(|pod| self.naming.is_visible(pod));
        for pod in pods.iter().filter(|pod| pod.has_failed() && !pod.is_deleted()) {
            caller::notice(
                progress,
                &format!(
                    "the pod {} has terminated, along with its VMs: {}",
                    pod.name(),
                    pod.reasons()
                ),
            );
        }
        pods.retain(PodView::is_running);
        if self.address.volume.is_some() {
            // Only a running pod can read the VMs in its slot, so start the missing ones. That wait must not count as a
            // silent host.
            let _busy = self.kubectl.activity.busy();
            for slot in 0..self.address.pods.into() {
                if pods.iter().all(|pod| pod.slot() != Some(slot)) {
                    pods.extend(self.provide(&WantedPod::InSlot(slot), demand, progress).await?);
                }
            }
        }
        // An empty list is not cached, so a pod that another process is just creating is seen as soon as it runs.
        if !pods.is_empty() {
            *unpoisoned(&self.listing) =
                Some(PodListing { pods: pods.clone(), taken: Instant::now() });
        }
        Ok(pods)
    }

    /// A pod that is large enough and not among the `tried` ones, created if necessary. Returns `None` if the address
    /// allows no further pod, or if the quota is full and the caller `has_fallback`.
    pub(in crate::engine) async fn another(
        self: &Arc<Self>,
        demand: PodDemand,
        tried: &[Engine],
        has_fallback: bool,
        progress: &ProgressSink,
    ) -> Result<Option<RunningPod>> {
        // `running` has started all pods of a volume.
        if self.address.volume.is_some() {
            return Ok(None);
        }
        let tried = tried.iter().filter_map(|engine| engine.link()?.route.pod());
        let tried = tried.filter(|pod| self.owns(pod));
        let wanted =
            WantedPod::Further { tried: tried.map(|pod| pod.name.clone()).collect(), has_fallback };
        let group = self.clone();
        let progress = progress.clone();
        let pod = on_link(async move { group.provide(&wanted, demand, &progress).await }).await;
        // Even a failed attempt may have created or deleted pods.
        self.forget_listing();
        Ok(pod.map_err(|e| self.with_host_context(e))?.map(|pod| self.reach(&pod)))
    }

    pub(super) fn forget_listing(&self) {
        unpoisoned(&self.listing).take();
    }

    fn reach(self: &Arc<Self>, pod: &PodView) -> RunningPod {
        let route = PodRoute {
            group: self.clone(),
            name: pod.name().to_owned(),
            is_other_build: PodNaming::is_other_build(pod),
        };
        RunningPod {
            engine: RemoteEngine::new(&self.address.text, HostRoute::Pod(route)),
            capacity_mib: self.naming.is_own(pod.name()).then(|| pod.memory_mib()),
        }
    }

    fn with_host_context(&self, error: Error) -> Error {
        let error = error.within(format!("cannot use the host \"{}\"", self.address));
        if error.hint_text().is_some() {
            return error;
        }
        error.hint("check your kubectl context, your Role, and the namespace's quota and policies")
    }
}
