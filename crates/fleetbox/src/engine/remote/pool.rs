//! Owns the choice among several hosts or pods. Each caller decides by itself, from what the hosts tell it.

use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;

use futures_util::future::join_all;

use super::link::HostLink;
use super::pod::MONITOR_MIB;
use crate::base::digest::Sha256;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::mutex::unpoisoned;
use crate::engine::answer::{HostOffer, Leased};
use crate::engine::handle::{Engine, EngineSite};
use crate::model::request::StartRequest;
use crate::model::spec::Name;

impl Engine {
    fn of_host(&self, link: &Arc<HostLink>) -> Self {
        Self { listeners: self.listeners.clone(), ..Self::on(EngineSite::Remote(link.clone())) }
    }

    /// The hosts that may have something: a pod is not made only to be asked, unless it has a volume.
    pub(crate) async fn each(&self) -> Vec<Self> {
        if self.pool.is_empty() {
            return vec![self.clone()];
        }
        let there = self.pool.iter().map(|link| async move {
            match link.route.pod() {
                Some(pod) if !link.is_up() && !pod.has_volume() && pod.fate().await.is_some() => {
                    None
                }
                _ => Some(self.of_host(link)),
            }
        });
        join_all(there).await.into_iter().flatten().collect()
    }

    /// One host for each address: its pods are alike.
    pub(crate) fn each_to_check(&self) -> Vec<Self> {
        if self.pool.is_empty() {
            return vec![self.clone()];
        }
        self.pool
            .chunk_by(|a, b| a.address == b.address)
            .map(|same| self.of_host(&same[0]))
            .collect()
    }

    /// The first host that has what is named, and its answer.
    pub(crate) async fn locate<T>(
        &self,
        name: &Name,
        ask: for<'a> fn(&'a Self, Name) -> futures_util::future::BoxFuture<'a, Result<T>>,
    ) -> Result<(Self, T)> {
        let hosts = self.each().await;
        let mut error =
            Error::new(ErrorKind::NotFound, format!("nothing is named \"{name}\": no pod runs"))
                .hint("`fleetbox up` starts one");
        for (host, answer) in
            hosts.iter().zip(join_all(hosts.iter().map(|host| ask(host, name.clone()))).await)
        {
            match answer {
                Ok(found) => return Ok((host.clone(), found)),
                Err(e) if error.kind() == ErrorKind::NotFound => error = e,
                Err(_) => {}
            }
        }
        Err(error)
    }

    /// The host for machines that belong together: the one that has one of their `names`, else one with room, preferably with
    /// their golden machine, else a new pod, else any that can run them once it has room.
    pub(crate) async fn place(&self, names: &[Name], requests: &[StartRequest]) -> Result<Self> {
        let cpus = requests.iter().map(|it| u64::from(it.spec.cpus)).sum();
        let mib = requests.iter().map(|it| u64::from(it.spec.memory_mib) + MONITOR_MIB).sum();
        for pod in self.pool.iter().filter_map(|link| link.route.pod()) {
            *unpoisoned(&pod.wanted) = (cpus, mib);
        }
        match &self.pool[..] {
            [] => return Ok(self.clone()),
            [only] => {
                let host = self.of_host(only);
                return match host.clone().large_enough(mib).await {
                    // Machines that exist keep their own size.
                    Err(_) if host.offer(names.to_vec(), Vec::new()).await? == HostOffer::Has => {
                        Ok(host)
                    }
                    checked => checked,
                };
            }
            _ => {}
        }
        requests.iter().try_for_each(|it| it.spec.check())?;
        let there = self.each().await;
        let offers = there.iter().map(|host| async move {
            let offer = host.offer(names.to_vec(), requests.to_vec()).await?;
            Ok::<_, Error>((
                offer,
                host.clone().large_enough(if offer == HostOffer::Has { 0 } else { mib }).await?,
            ))
        });
        let (mut able, mut errors) = (Vec::new(), Vec::new());
        for offer in join_all(offers).await {
            match offer {
                Ok(offer) => able.push(offer),
                Err(e) => errors.push(e),
            }
        }
        // Callers with one name agree on the order, and others spread.
        let salt = names
            .first()
            .map_or_else(|| RandomState::new().hash_one(0).to_string(), Name::to_string);
        able.sort_by_cached_key(|(offer, host)| {
            (*offer, Sha256::digest(format!("{salt} {host:?}")))
        });
        let absent =
            self.pool.iter().map(|link| self.of_host(link)).filter(|host| !there.contains(host));
        let (mut chosen, candidates) =
            (None, [able, absent.map(|host| (HostOffer::Cold, host)).collect()].concat());
        for (offer, host) in candidates {
            if offer == HostOffer::Has {
                return Ok(host);
            }
            match host.claim_memory(mib - MONITOR_MIB * requests.len() as u64).await {
                Ok(Leased { value: true, lease }) => {
                    *unpoisoned(&host.claim) = lease;
                    chosen = Some(host);
                    break;
                }
                Ok(_) => chosen = chosen.or(Some(host)),
                Err(e) => errors.push(e),
            }
        }
        // A test must fail, and not be skipped, if the host that could run it is down.
        errors.sort_by_key(|e| e.kind() == ErrorKind::HostUnreachable);
        let chosen = chosen.ok_or_else(|| {
            errors.pop().unwrap_or_else(|| Error::new(ErrorKind::Internal, "there is no host"))
        });
        for error in errors {
            self.listeners.of(0).note(format!("a host is passed over: {}", error.line()));
        }
        chosen
    }

    /// A pod keeps the size that it got for its first machines.
    async fn large_enough(self, mib: u64) -> Result<Self> {
        if let EngineSite::Remote(link) = &self.site
            && let Some(pod) = link.route.pod().filter(|pod| pod.least_mib() < mib)
            && let Some(limit) = pod.memory_mib().await.filter(|limit| *limit < mib)
        {
            return Err(Error::new(
                ErrorKind::Conflict,
                format!("the machines need {mib} MiB, and the host {link} has {limit}"),
            )
            .hint(format!("add memory={mib}M to its address, or allow more pods")));
        }
        Ok(self)
    }
}
