//! Chooses the host for VMs that belong together.
//!
//! A host is a machine or a Kubernetes pod, and pods can be created on demand. A host that has the VMs' *golden
//! snapshot*, a cached first boot, starts them faster.

use std::collections::BTreeSet;
use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, Mutex};

use futures_util::future::BoxFuture;

use super::images::check_current;
use super::survey::{HostSurvey, SurveyScope, no_pod_fits};
use super::{HostPool, OnHost, PoolHost, PoolMember, check_unique};
use crate::base::digest::Sha256;
use crate::base::error::{Error, ErrorKind, Result};
use crate::engine::answer::{HostOffer, Leased};
use crate::engine::handle::Engine;
use crate::engine::launch::admission;
use crate::engine::remote::pod::group::PodGroup;
use crate::engine::remote::pod::resources::PodDemand;
use crate::engine::remote::send;
use crate::model::check::Requirement;
use crate::model::request::{Fallback, MemoryClaim, StartRequest};
use crate::model::spec::Name;

/// How well a host suits a start, the best first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum HostFit {
    Offers(HostOffer),
    /// A test would fail there. That ranks above a skip, which would hide the missing image.
    LacksImage,
    /// A test would be skipped there.
    LacksRequirement,
    /// A pod that is too small, or takes no new VMs.
    Closed,
}

struct StartNeeds<'a> {
    names: &'a [Name],
    requests: &'a [StartRequest],
    requirements: Vec<Requirement>,
    demand: PodDemand,
}

/// The hosts that were passed over because they were full or unsuitable, and the errors of those that failed.
struct PassedHosts {
    hosts: Vec<OnHost<HostFit>>,
    failures: Vec<Error>,
}

impl HostPool {
    /// Returns, in this order of preference:
    ///
    /// 1. the host that already has one of the `names`;
    /// 2. a suitable host with free memory, preferably with the golden snapshot;
    /// 3. a new pod;
    /// 4. a suitable host on which the start will wait for memory;
    /// 5. an error if a host is down, because a test that could have run there must not be skipped;
    /// 6. an unsuitable host, whose refusal then explains what is missing.
    pub(crate) fn place<'a>(
        &'a self,
        names: &'a [Name],
        requests: &'a [StartRequest],
        requirements: &[Requirement],
    ) -> BoxFuture<'a, Result<Engine>> {
        Box::pin(self.choose(StartNeeds::new(names, requests, requirements)))
    }

    /// The other hosts that suit these VMs. `hosts_max` includes the first one. With `adds_pods`, pods are created
    /// until there are that many hosts.
    pub(crate) async fn further_hosts(
        &self,
        first: Engine,
        requests: &[StartRequest],
        hosts_max: usize,
        adds_pods: bool,
    ) -> Vec<Engine> {
        let needs = StartNeeds::new(&[], requests, &[]);
        let survey = self.survey_for(&needs).await;
        let mut tried: Vec<_> = survey.answers.iter().map(|host| host.engine.clone()).collect();
        let suitable = survey
            .answers
            .into_iter()
            .filter(|host| host.value.is_suitable() && host.engine != first);
        let mut hosts: Vec<_> = suitable.map(|host| host.engine).take(hosts_max - 1).collect();
        for member in &*self.members {
            let PoolMember::Pods(group) = member else { continue };
            while adds_pods && hosts.len() + 1 < hosts_max {
                // `true`: the first host is a fallback, so do not wait for quota.
                let pod = group.another(needs.demand, &tried, true, &self.progress).await;
                let Ok(Some(pod)) = pod.map_err(|error| self.report_skipped(&[error])) else {
                    break;
                };
                let engine = self.host_in(pod).engine;
                tried.push(engine.clone());
                hosts.push(engine);
            }
        }
        hosts
    }

    async fn survey_for(&self, needs: &StartNeeds<'_>) -> HostSurvey<HostFit> {
        let scope = SurveyScope::ForStart(needs.demand);
        self.survey(scope, |host| needs.assess(host), |fit| fit.is_suitable()).await
    }

    /// Implements [`Self::place`].
    async fn choose(&self, needs: StartNeeds<'_>) -> Result<Engine> {
        if let Some(engine) = self.single() {
            return Ok(engine);
        }
        // Reject an invalid request before it makes us contact hosts or create a pod.
        needs.requests.iter().try_for_each(|request| request.spec.check())?;
        let survey = self.survey_for(&needs).await;
        let (mut owners, others): (Vec<_>, Vec<_>) = survey
            .answers
            .into_iter()
            .partition(|host| host.value == HostFit::Offers(HostOffer::Has));
        if let Some(name) = needs.names.first() {
            check_unique(name, &owners)?;
        }

        let mut passed = PassedHosts { hosts: Vec::new(), failures: survey.failures };
        // The numbers refer to the list at `place`. This is 1, then come 2 and 3, and `last_resort` covers 4 to 6.
        let mut chosen = owners.pop().map(|owner| owner.engine);
        if chosen.is_none() {
            chosen = needs.first_with_room(others, &mut passed).await;
        }
        for member in &*self.members {
            if let (None, PoolMember::Pods(group)) = (&chosen, member) {
                match self.in_new_pod(group, &needs, &mut passed).await {
                    Ok(pod) => chosen = pod,
                    Err(error) => passed.failures.push(error),
                }
            }
        }
        let chosen = chosen.map_or_else(|| passed.last_resort(&self.members[0]), Ok);
        self.report_skipped(&passed.failures);
        chosen
    }

    /// Tries further pods of the group, creating them if necessary, until one has room or the group allows no more.
    async fn in_new_pod(
        &self,
        group: &Arc<PodGroup>,
        needs: &StartNeeds<'_>,
        passed: &mut PassedHosts,
    ) -> Result<Option<Engine>> {
        // The survey has already reported a Kubernetes cluster that does not answer.
        if !group.has_answered() {
            return Ok(None);
        }
        let mut tried: Vec<_> = passed.hosts.iter().map(|host| host.engine.clone()).collect();
        while !passed.has_unsuitable_pod(group) {
            // If the start could wait for memory on another host, it does not wait for the namespace's quota.
            let has_fallback = passed.hosts.iter().any(|host| host.value.is_suitable());
            let Some(pod) =
                group.another(needs.demand, &tried, has_fallback, &self.progress).await?
            else {
                break;
            };
            let host = self.host_in(pod);
            let engine = host.engine.clone();
            tried.push(engine.clone());
            let assessed = OnHost { engine, value: needs.assess(host).await? };
            if let Some(engine) = needs.first_with_room(vec![assessed], passed).await {
                return Ok(Some(engine));
            }
        }
        Ok(None)
    }
}

impl HostFit {
    fn is_suitable(self) -> bool {
        matches!(self, Self::Offers(_))
    }
}

impl<'a> StartNeeds<'a> {
    fn new(names: &'a [Name], requests: &'a [StartRequest], requirements: &[Requirement]) -> Self {
        let mut requirements = requirements.to_vec();
        if requests.iter().any(|request| request.fallback == Fallback::Accelerated) {
            requirements.push(Requirement::Kvm);
        }
        Self { names, requests, requirements, demand: PodDemand::of(requests) }
    }

    /// Rates one host. A host that already has the VMs is not checked further, because they can only run there.
    async fn assess(&self, host: PoolHost) -> Result<HostFit> {
        let engine = &host.engine;
        if host.capacity_mib.is_none_or(|capacity| capacity < self.demand.memory_mib) {
            // The host takes no new VMs of this size, but it may already have them. Existing VMs keep their own size.
            let has_them = !self.names.is_empty()
                && engine.offer(self.names.to_vec(), Vec::new()).await? == HostOffer::Has;
            return Ok(if has_them { HostFit::Offers(HostOffer::Has) } else { HostFit::Closed });
        }
        let offer = engine.offer(self.names.to_vec(), self.requests.to_vec()).await;
        let fit = offer.map(HostFit::Offers).or_else(fit_of_refusal)?;
        if fit == HostFit::Offers(HostOffer::Has) {
            return Ok(fit);
        }
        if !meets(engine, &self.requirements).await? {
            return Ok(HostFit::LacksRequirement);
        }
        let mut checked = BTreeSet::new();
        for request in self.requests {
            let image = &request.spec.image;
            // `named.image` is the image as the caller wrote it. A file of the caller is uploaded, so the host need not
            // have it. Only the caller can tell such a file from a name such as `app-1.2`.
            if send::is_path(&request.named.image) || !checked.insert(image) {
                continue;
            }
            if let Err(error) = engine.check_image(image.clone(), request.spec.arch).await {
                // The greater fit is the worse one.
                return Ok(fit.max(fit_of_refusal(error)?));
            }
            // A host that has missed a rebuild of the image would run old code. This is an error rather than a poor
            // fit, because a poor fit can still be chosen as the last resort.
            check_current(engine, image)?;
        }
        Ok(fit)
    }

    /// Claims memory on the best host that has enough, so that concurrent callers do not all count on the same free
    /// memory. The claim lasts until the returned engine starts the VMs.
    async fn first_with_room(
        &self,
        mut hosts: Vec<OnHost<HostFit>>,
        passed: &mut PassedHosts,
    ) -> Option<Engine> {
        // Equally good hosts are ordered by a salted hash. Callers that start the same name must agree on the order, so
        // that they choose the same host. All others should spread out.
        let salt = self
            .names
            .first()
            .map_or_else(|| RandomState::new().hash_one(0).to_string(), Name::to_string);
        hosts.retain(|host| host.value != HostFit::Closed);
        hosts.sort_by_cached_key(|host| {
            (host.value, Sha256::digest(format!("{salt} {}", host.engine)))
        });
        let memory_mib =
            self.requests.iter().map(|request| u64::from(request.spec.memory_mib)).sum();
        for mut host in hosts {
            if !host.value.is_suitable() {
                passed.hosts.push(host);
                continue;
            }
            match claim_memory(&host.engine, memory_mib).await {
                Ok(Some(claim)) => {
                    if let Engine::Remote(remote) = &mut host.engine {
                        remote.claim = Arc::new(Mutex::new(Some(claim)));
                    }
                    return Some(host.engine);
                }
                Ok(None) => passed.hosts.push(host),
                Err(error) => passed.failures.push(error),
            }
        }
        None
    }
}

async fn claim_memory(engine: &Engine, memory_mib: u64) -> Result<Option<MemoryClaim>> {
    let name = admission::new_claim_name()?;
    let Leased { value: has_room, lease } =
        engine.claim_memory(memory_mib, Some(name.clone())).await?;
    Ok(has_room.then(|| MemoryClaim::new(name, lease)))
}

pub(super) async fn meets(engine: &Engine, requirements: &[Requirement]) -> Result<bool> {
    for requirement in requirements {
        if engine.why_unmet(*requirement).await?.is_some() {
            return Ok(false);
        }
    }
    Ok(true)
}

fn fit_of_refusal(error: Error) -> Result<HostFit> {
    match error.kind() {
        ErrorKind::UnknownImage => Ok(HostFit::LacksImage),
        ErrorKind::HostUnsupported | ErrorKind::BackendUnavailable | ErrorKind::Unsupported => {
            Ok(HostFit::LacksRequirement)
        }
        _ => Err(error),
    }
}

impl PassedHosts {
    /// Whether a pod of this group was unsuitable. A further pod would lack the same image or requirement.
    fn has_unsuitable_pod(&self, group: &PodGroup) -> bool {
        let unsuitable = self.hosts.iter().filter(|host| !host.value.is_suitable());
        unsuitable.filter_map(|host| host.engine.link()?.route.pod()).any(|pod| group.owns(pod))
    }

    /// Chooses when no host has room. An unsuitable host is only returned if none has failed, because its refusal may
    /// skip a test that could have run on the failed one.
    fn last_resort(&mut self, first: &PoolMember) -> Result<Engine> {
        match self.hosts.iter().min_by_key(|host| host.value) {
            Some(best) if best.value.is_suitable() || self.failures.is_empty() => {
                Ok(best.engine.clone())
            }
            _ => Err(self.failures.pop().unwrap_or_else(|| no_pod_fits(first))),
        }
    }
}
