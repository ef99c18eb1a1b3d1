//! [`HostPool`]: the hosts of one `FLEETBOX_HOST`. A single host, local or remote, is a pool of one.
//!
//! An *engine* manages the VMs of one host. A pool either chooses one engine (`place`, [`HostPool::locate`]), or
//! collects a result from each ([`HostPool::gather`], `images`). No service coordinates callers: each decides by
//! itself, from what the hosts tell it.
//!
//! `survey` asks all hosts at once. Its scope only matters for Kubernetes pods: `Existing` asks every pod that may
//! contain VMs, whereas `Usable` asks the pods that take new VMs, and creates one if there is none. Its last argument
//! says which answers are useful enough to shorten the wait for the other hosts.

mod images;
mod place;
mod survey;

use std::fmt;
use std::sync::Arc;

use futures_util::future::BoxFuture;

use self::survey::{HostSurvey, SurveyScope};
use super::handle::Engine;
use super::remote::address::HostAddress;
use super::remote::pod::group::PodGroup;
use super::remote::{RemoteEngine, caller, only_local};
use crate::base::env;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::progress::ProgressSink;
use crate::model::check::{Check, Requirement, Verdict};
use crate::model::spec::Name;
use crate::store::paths::Paths;

/// The hosts that a caller may use. It is cheap to clone, and never empty.
#[derive(Clone)]
pub(crate) struct HostPool {
    members: Arc<[PoolMember]>,
    progress: ProgressSink,
}

/// One address in the list: a single host, or a group of Kubernetes pods, each of which is a host.
enum PoolMember {
    Single(Engine),
    Pods(Arc<PodGroup>),
}

#[derive(Clone)]
struct PoolHost {
    engine: Engine,
    /// The most memory that one start can get, or `None` if the host takes no new VMs.
    capacity_mib: Option<u64>,
}

pub(crate) struct OnHost<T> {
    pub engine: Engine,
    pub value: T,
}

pub(crate) struct Gathered<T> {
    pub items: Vec<OnHost<T>>,
    /// One error for each host that is missing from the items.
    pub failures: Vec<Error>,
}

impl HostPool {
    pub(crate) fn from_env() -> Result<Self> {
        match env::text(env::HOST)? {
            Some(list) => Self::parse(&list),
            None => Ok(Self::of(&Engine::local(Paths::from_env()?))),
        }
    }

    pub(crate) fn of(engine: &Engine) -> Self {
        Self {
            members: [PoolMember::Single(engine.clone())].into(),
            progress: ProgressSink::default(),
        }
    }

    /// Parses a list of addresses, without connecting to any of them.
    pub(crate) fn parse(list: &str) -> Result<Self> {
        let members = HostAddress::parse_list(list)?.into_iter().map(|address| match address {
            HostAddress::Single { text, route } => {
                PoolMember::Single(Engine::Remote(RemoteEngine::new(&text, route)))
            }
            HostAddress::Pods(address) => PoolMember::Pods(PodGroup::shared(*address)),
        });
        Ok(Self { members: members.collect(), progress: ProgressSink::default() })
    }

    /// Returns the same pool with another progress sink. Both the pool's notices and its engines' events go there.
    pub(crate) fn with_progress(self, progress: ProgressSink) -> Self {
        Self { progress, ..self }
    }

    /// The engine, if there is no choice to make.
    pub(crate) fn single(&self) -> Option<Engine> {
        match &*self.members {
            [PoolMember::Single(engine)] => Some(engine.with_progress([self.progress.clone()])),
            _ => None,
        }
    }

    /// The engine, for an action that only works locally.
    pub(crate) fn require_local(&self, action: &str) -> Result<Engine> {
        self.single()
            // A link is the connection to a remote host, so a local engine has none.
            .filter(|engine| engine.link().is_none())
            .ok_or_else(|| only_local(action, &self.members[0]))
    }

    /// Succeeds if any host answers.
    pub(crate) async fn connect(&self) -> Result<()> {
        let survey = self
            .survey(SurveyScope::Usable, |host| async move { host.engine.greet().await }, |()| true)
            .await;
        self.accept_partial(survey).map(drop)
    }

    /// Concatenates a list from each host that answers. Fails only if none does.
    pub(crate) async fn gather<T>(
        &self,
        ask: fn(&Engine) -> BoxFuture<'_, Result<Vec<T>>>,
    ) -> Result<Gathered<T>> {
        let survey = self
            .survey(SurveyScope::Existing, |host| async move { ask(&host.engine).await }, |_| true)
            .await;
        let HostSurvey { answers, failures } = self.accept_partial(survey)?;
        let mut items = Vec::new();
        for OnHost { engine, value: list } in answers {
            items.extend(list.into_iter().map(|value| OnHost { engine: engine.clone(), value }));
        }
        Ok(Gathered { items, failures })
    }

    /// The one host that has something of this name, with its answer.
    pub(crate) async fn locate<T>(
        &self,
        name: &Name,
        ask: fn(&Engine, Name) -> BoxFuture<'_, Result<T>>,
    ) -> Result<OnHost<T>> {
        // An error about the name is an answer from that host. Any other error means that the host could not be asked.
        let ask = |host: PoolHost| async move {
            match ask(&host.engine, name.clone()).await {
                Err(error) if !is_about_the_name(&error) => Err(error),
                answer => Ok(answer),
            }
        };
        let HostSurvey { answers, failures } =
            self.survey(SurveyScope::Existing, ask, Result::is_ok).await;
        // A host with a damaged record still has the name, so its error is returned below.
        let is_absent = |answer: &OnHost<Result<T>>| {
            answer.value.as_ref().is_err_and(|e| e.kind() == ErrorKind::NotFound)
        };
        let (absent, mut present): (Vec<_>, Vec<_>) = answers.into_iter().partition(is_absent);
        check_unique(name, &present)?;
        // A host that is down could have the name too, but failing for that would let one dead host block all the
        // others.
        if let Some(OnHost { engine, value }) = present.pop() {
            self.report_skipped(&failures);
            return Ok(OnHost { engine, value: value? });
        }
        // "Not found" would be a guess while a host is down, so that host's error takes precedence. There is no error
        // at all only if nobody was asked, which means that the pool consists of pod groups without running pods.
        let mut errors =
            failures.into_iter().chain(absent.into_iter().filter_map(|answer| answer.value.err()));
        Err(errors.next().unwrap_or_else(|| {
            Error::new(ErrorKind::NotFound, format!("cannot find \"{name}\": no pod is running"))
                .hint("`fleetbox up` starts one")
        }))
    }

    /// Whether any host that answers meets all these requirements.
    pub(crate) async fn any_meets(&self, requirements: &[Requirement]) -> bool {
        let ask = |host: PoolHost| async move { place::meets(&host.engine, requirements).await };
        let survey = self.survey(SurveyScope::Usable, ask, |meets| *meets).await;
        survey.answers.iter().any(|answer| answer.value)
    }

    /// The checks of all hosts, the unreachable ones first. If there are several, each begins with a check named `host`.
    pub(crate) async fn doctor(&self) -> Vec<Check> {
        let ask = |host: PoolHost| async move { host.engine.doctor().await };
        let HostSurvey { answers, failures } =
            self.survey(SurveyScope::Usable, ask, |_| true).await;
        let has_several = answers.len() + failures.len() > 1;
        // `Verdict::Missing` only applies if `outcome` is an error. A host that has answered gets `Verdict::Good`.
        let heading = |outcome| Check::of("host", Verdict::Missing, outcome);
        let mut checks: Vec<_> = failures.into_iter().map(Err).map(heading).collect();
        for answer in answers {
            checks.extend(has_several.then(|| heading(Ok(answer.engine.to_string()))));
            checks.extend(answer.value);
        }
        checks
    }

    /// Tells the user about the hosts that failed, and only returns an error if no host has answered.
    fn accept_partial<T>(&self, mut survey: HostSurvey<T>) -> Result<HostSurvey<T>> {
        if survey.answers.is_empty() && !survey.failures.is_empty() {
            self.report_skipped(&survey.failures[1..]);
            return Err(survey.failures.remove(0));
        }
        self.report_skipped(&survey.failures);
        Ok(survey)
    }

    fn report_skipped(&self, failures: &[Error]) {
        for error in failures {
            let mut text = format!("skipping a host: {}", error.line());
            // The last line from ssh is usually the real cause.
            if let Some(cause) = error.detail_text().and_then(|detail| detail.lines().last()) {
                text = format!("{text}: {cause}");
            }
            caller::notice(&self.progress, &text);
        }
    }
}

/// Whether the host has looked the name up, and found nothing or a damaged record.
fn is_about_the_name(error: &Error) -> bool {
    error.vm_name().is_some()
        || matches!(error.kind(), ErrorKind::NotFound | ErrorKind::SnapshotUnusable)
}

/// A name can exist twice if it was used again while its first host was down.
fn check_unique<T>(name: &Name, owners: &[OnHost<T>]) -> Result<()> {
    if owners.len() < 2 {
        return Ok(());
    }
    let hosts: Vec<_> = owners.iter().map(|owner| owner.engine.to_string()).collect();
    let message = format!("the name \"{name}\" exists on several hosts: {}", hosts.join(" and "));
    Err(Error::new(ErrorKind::Conflict, message)
        .hint("select one host with --host or FLEETBOX_HOST"))
}

impl PartialEq for HostPool {
    fn eq(&self, other: &Self) -> bool {
        self.members == other.members
    }
}

impl PartialEq for PoolMember {
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Single(one), Self::Single(other)) => one == other,
            (Self::Pods(one), Self::Pods(other)) => Arc::ptr_eq(one, other),
            _ => false,
        }
    }
}

impl fmt::Display for PoolMember {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Single(engine) => engine.fmt(f),
            Self::Pods(group) => write!(f, "\"{}\"", group.address),
        }
    }
}

impl fmt::Debug for HostPool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<_> = self.members.iter().map(PoolMember::to_string).collect();
        f.write_str(&names.join(", "))
    }
}

// Public handles have these traits, and all that changes in a pool is behind locks.
impl std::panic::UnwindSafe for HostPool {}
impl std::panic::RefUnwindSafe for HostPool {}
