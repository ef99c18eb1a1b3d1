//! Asks all hosts of a pool at once, and decides how long to wait for a silent one.

use std::fmt;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use super::{HostPool, OnHost, PoolHost, PoolMember};
use crate::base::erased::join::join_all;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::mutex::unpoisoned;
use crate::engine::handle::Engine;
use crate::engine::remote::pod::group::RunningPod;
use crate::engine::remote::pod::resources::PodDemand;
use crate::engine::remote::transport::on_link;

/// How long a host may be silent once another has given a useful answer.
const PATIENCE: Duration = Duration::from_secs(3);
/// The same if the other hosts have answered, but none has what the caller needs.
const PATIENCE_IF_NEEDED: Duration = Duration::from_secs(15);
const SILENCE_POLL: Duration = Duration::from_millis(100);

/// Which pods are asked. Other hosts always are.
#[derive(Clone, Copy)]
pub(super) enum SurveyScope {
    /// All that may contain VMs.
    Existing,
    /// The same. Pods with a persistent volume are started in order to be asked, and are then sized for this demand.
    ForStart(PodDemand),
    /// All that take new VMs. One is created if there is none.
    Usable,
}

/// Both lists are in the order of the pool.
pub(super) struct HostSurvey<T> {
    pub answers: Vec<OnHost<T>>,
    pub failures: Vec<Error>,
}

impl HostPool {
    /// Runs `ask` on all hosts concurrently. The wait is unlimited until one host has answered. Then the others get a
    /// limit, which is shorter if `is_useful` accepts the answer.
    pub(super) async fn survey<T, F: Future<Output = Result<T>>>(
        &self,
        scope: SurveyScope,
        ask: impl Fn(PoolHost) -> F,
        is_useful: fn(&T) -> bool,
    ) -> HostSurvey<T> {
        // Until some host answers, giving up gains nothing, and the delay may be on the caller's side. The limit only
        // applies to silence: a connected host may take as long as it needs.
        let patience = &HostPatience { began: Instant::now(), limit: Mutex::new(Duration::MAX) };
        let has_choice = self.single().is_none();
        let ask = &ask;
        let ask_host = |host: PoolHost| async move {
            let engine = host.engine.clone();
            // Only a remote host can be silent, and the only host of a pool is never given up on.
            let value = match engine.link().filter(|_| has_choice) {
                Some(link) => patience.bound(ask(host), link, || link.silent_for()).await?,
                None => ask(host).await?,
            };
            patience.shorten(if is_useful(&value) { PATIENCE } else { PATIENCE_IF_NEEDED });
            Ok(OnHost { engine, value })
        };
        let ask_member = |index: usize| async move {
            match self.hosts_of(&self.members[index], scope, patience).await {
                Ok(hosts) => join_all(hosts.into_iter().map(ask_host)).await,
                Err(error) => vec![Err(error)],
            }
        };
        let outcomes = join_all((0..self.members.len()).map(ask_member)).await;

        let mut survey = HostSurvey { answers: Vec::new(), failures: Vec::new() };
        for outcome in outcomes.into_iter().flatten() {
            match outcome {
                Ok(answer) => survey.add(answer, is_useful),
                Err(error) => survey.failures.push(error),
            }
        }
        survey
    }

    /// The hosts behind one address: the host itself, or the pods that `scope` selects.
    async fn hosts_of(
        &self,
        member: &PoolMember,
        scope: SurveyScope,
        patience: &HostPatience,
    ) -> Result<Vec<PoolHost>> {
        let group = match member {
            PoolMember::Pods(group) => group,
            PoolMember::Single(engine) => {
                let engine = engine.with_progress([self.progress.clone()]);
                return Ok(vec![PoolHost { engine, capacity_mib: Some(u64::MAX) }]);
            }
        };
        let demand =
            if let SurveyScope::ForStart(demand) = scope { demand } else { PodDemand::default() };
        let mut pods = patience
            .bound(group.running(demand, &self.progress), member, || group.silent_for())
            .await?;
        if matches!(scope, SurveyScope::Usable) {
            pods.retain(|pod| pod.capacity_mib.is_some());
            if pods.is_empty() {
                // No pod has been tried and there is no fallback, so this waits for quota if necessary.
                let pod = group.another(demand, &[], false, &self.progress).await?;
                pods.push(pod.ok_or_else(|| no_pod_fits(member))?);
            }
        }
        Ok(pods.into_iter().map(|pod| self.host_in(pod)).collect())
    }

    pub(super) fn host_in(&self, pod: RunningPod) -> PoolHost {
        PoolHost {
            engine: Engine::Remote(pod.engine).with_progress([self.progress.clone()]),
            capacity_mib: pod.capacity_mib,
        }
    }
}

pub(super) fn no_pod_fits(member: &PoolMember) -> Error {
    let message = format!(
        "the pods of {member} are too small, or use a different build or different settings"
    );
    let hint = "a running pod with a volume is never replaced: delete it with kubectl. Also check that no \
        template overrides its memory size";
    Error::new(ErrorKind::Conflict, message).hint(hint)
}

impl<T> HostSurvey<T> {
    /// Two addresses in one namespace see the same pods, and each pod must count once.
    /// Their settings may differ, so that the pod takes new VMs through only one of them. A useful answer therefore
    /// wins.
    fn add(&mut self, answer: OnHost<T>, is_useful: fn(&T) -> bool) {
        match self.answers.iter_mut().find(|known| known.engine == answer.engine) {
            Some(known) if !is_useful(&known.value) => *known = answer,
            Some(_) => {}
            None => self.answers.push(answer),
        }
    }
}

struct HostPatience {
    began: Instant,
    /// Unlimited until some host has answered.
    limit: Mutex<Duration>,
}

impl HostPatience {
    fn shorten(&self, base: Duration) {
        // If this answer was slow, the caller or its network is busy, and other hosts need longer too.
        let mut limit = unpoisoned(&self.limit);
        *limit = (*limit).min(base + 3 * self.began.elapsed());
    }

    /// Gives up on `work` once its host has been silent for too long. The link keeps trying to connect, so its silence adds up,
    /// and later surveys in this process do not wait again.
    async fn bound<T>(
        &self,
        work: impl Future<Output = Result<T>>,
        host: &impl fmt::Display,
        silent_for: impl Fn() -> Duration,
    ) -> Result<T> {
        let given_up = async {
            while silent_for() < *unpoisoned(&self.limit) {
                // The caller may be blocking without a runtime, so the timer runs on the thread that drives the
                // connections.
                on_link(async {
                    tokio::time::sleep(SILENCE_POLL).await;
                    Ok(())
                })
                .await?;
            }
            let message = format!("the host {host} is not responding");
            Err(Error::new(ErrorKind::HostUnreachable, message)
                .hint("check that it is up, or remove it from the list"))
        };
        tokio::select! {
            biased;
            done = work => done,
            error = given_up => error,
        }
    }
}
