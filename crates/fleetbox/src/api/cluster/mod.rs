//! Owns [`Cluster`], a set of machines on one network. `builder` has its options and its start, `network` impairs
//! its network, and `fault_plan` causes faults on a schedule. It must not do what concerns one member only: its [`Vm`]
//! does.

mod builder;
mod fault_plan;
mod fork;
mod host_command;
mod index;
mod link;
mod network;
mod power;
mod snapshot;

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use futures_util::future::join_all;

pub use self::builder::ClusterBuilder;
use self::builder::Template;
pub use self::fault_plan::{
    FaultPlan, FaultPlanBuilder, PlanEvent, PlanKind, PlanOutcome, PlanReport, PlanStep,
    PlannedFault,
};
pub use self::link::Link;
use crate::api::vm::Vm;
use crate::api::vm::builder::VmBuilder;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::mutex::unpoisoned;
use crate::base::timeouts;
use crate::engine::held::WatchedHold;
use crate::engine::pool::OnHost;
use crate::engine::{Engine, HostPool, now};
use crate::model::request::ClusterPlan;
use crate::model::spec::Name;
use crate::model::timeline::TimelineEntry;
use crate::sys::random;

/// A set of machines on a network of their own. Members reach one another by address, by name (`node-2`) and by full
/// name (`node-2.fleetbox.internal`), through the cluster's own name server. A member's address depends on its index in
/// the cluster and is the same at every start. Clusters are separate from one another, and may use the same addresses
/// at once.
///
/// A handle is cheap to clone; clones share the members. It has the members it was started with and those that were
/// added through it; [`Cluster::find`] returns a handle with all members. A cluster started by a library call is
/// *bound*, as a [`Vm`] is: its members end when the last handle to the cluster and all handles to the members are
/// dropped, or when the process ends.
///
/// ```no_run
/// # async fn example() -> fleetbox::Result<()> {
/// use fleetbox::Cluster;
///
/// let cluster = Cluster::builder("node").size(3).memory_mib(1024).start().await?;
/// for vm in &cluster {
///     println!("{} {}", vm.name(), vm.ssh("getent hosts node-1").await?);
/// }
/// cluster.add("node-4").await?;
/// cluster.vm("node-2")?.power_cut().await?;
/// cluster.destroy().await
/// # }
/// ```
#[derive(Clone)]
pub struct Cluster {
    inner: Arc<ClusterInner>,
    /// The only network that faults and captures of this handle concern.
    network: Option<String>,
}

struct ClusterInner {
    engine: Engine,
    name: Name,
    template: Template,
    members: Mutex<Members>,
    lent: index::LentVms,
}

struct Members {
    /// The members, in the order of their indices.
    vms: Vec<Vm>,
    closed: bool,
}

impl Cluster {
    /// Describes a cluster to start. Nothing happens until [`ClusterBuilder::start`].
    pub fn builder(name: impl Into<String>) -> ClusterBuilder {
        ClusterBuilder::new(name.into())
    }

    /// Describes a start of the VMs with these names, as `fleetbox up` does. If one of them exists, all are members of
    /// its cluster. Otherwise the cluster has the first VM's name without a trailing `-<digits>`.
    ///
    /// # Errors
    /// [`ErrorKind::Conflict`] if the VMs are in different clusters; the message lists them.
    /// [`ErrorKind::InvalidName`]; [`ErrorKind::InvalidSpec`] if there are no names.
    pub fn of<I: IntoIterator<Item: Into<String>>>(members: I) -> Result<ClusterBuilder> {
        let members: Vec<String> = members.into_iter().map(Into::into).collect();
        let names = members.iter().map(|name| Name::new(name)).collect::<Result<Vec<_>>>()?;
        let hosts = HostPool::from_env()?;
        let first = names.first().ok_or_else(crate::model::request::nobody)?;
        let cluster = match names.iter().find_map(|name| now(hosts.locate(name, Engine::find)).ok())
        {
            Some(found) => now(found.engine.cluster_of(names.clone()))?,
            None => first.likely_cluster(),
        };
        Ok(ClusterBuilder::new(cluster.to_string()).members(members))
    }

    /// Returns a handle to all members of an existing cluster, running or not. The handle does not keep them running:
    /// they may end at any time. Members that are added through it are held, and have default options unless
    /// [`Cluster::add_with`] sets others.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if there is no such cluster; the hint has the nearest name.
    pub fn find(name: &str) -> Result<Self> {
        now(Self::on(&HostPool::from_env()?, name))
    }

    pub(crate) async fn on(hosts: &HostPool, name: &str) -> Result<Self> {
        let name = Name::new(name)?;
        let OnHost { ref engine, value: records } = hosts.locate(&name, Engine::members).await?;
        let vms =
            records.into_iter().map(|record| Vm::found(engine, record)).collect::<Result<_>>()?;
        Ok(Self::of_vms(engine, name, Template::default(), vms))
    }

    pub(crate) fn engine(&self) -> &Engine {
        &self.inner.engine
    }

    fn of_vms(engine: &Engine, name: Name, template: Template, vms: Vec<Vm>) -> Self {
        let members = Mutex::new(Members { vms, closed: false });
        let (engine, lent) = (engine.telling([]), <_>::default());
        Self {
            inner: Arc::new(ClusterInner { engine, name, template, members, lent }),
            network: None,
        }
    }

    /// The cluster's name.
    #[must_use]
    pub fn name(&self) -> &str {
        self.inner.name.as_str()
    }

    /// Returns the member with this name, or the fork of a member that had it.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if there is no such member; the hint has the nearest name. [`ErrorKind::NotRunning`]
    /// after [`Cluster::close`].
    pub fn vm(&self, name: &str) -> Result<Vm> {
        let members = self.open()?;
        let named = members.vms.iter().find(|vm| vm.name() == name || vm.label() == name);
        let was_named = |vm: &&Vm| vm.record().aliases.iter().any(|alias| alias.as_str() == name);
        match named.or_else(|| members.vms.iter().find(was_named)) {
            Some(vm) => Ok(vm.clone()),
            None => Err(self.no_member(name, &members.vms)),
        }
    }

    /// The members in the order of their addresses. Empty after [`Cluster::close`].
    #[must_use]
    pub fn vms(&self) -> Vec<Vm> {
        self.lock().vms.clone()
    }

    /// Iterates over the members in the order of their addresses.
    pub fn iter(&self) -> std::vec::IntoIter<Vm> {
        self.vms().into_iter()
    }

    /// The number of members that the handle has.
    #[must_use]
    pub fn len(&self) -> usize {
        self.lock().vms.len()
    }

    /// Whether the handle has no members.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Starts one more member with the options of the cluster's builder. A missing member is created, a stopped one is
    /// booted, and a running one is joined. When this returns, the member and the others reach one another by name.
    ///
    /// If the future is dropped early, the new member does not keep running.
    ///
    /// # Errors
    /// [`ErrorKind::Conflict`] before any work if another cluster has a VM with this name; [`ErrorKind::NotRunning`]
    /// after [`Cluster::close`]; the errors of [`VmBuilder::start`]. A member that was created and then fails to start
    /// is removed.
    pub async fn add(&self, name: &str) -> Result<Vm> {
        self.add_with(name, |vm| vm).await
    }

    /// [`Cluster::add`] with further options for this member, on top of the cluster's.
    ///
    /// # Errors
    /// The errors of [`Cluster::add`].
    ///
    /// ```no_run
    /// # async fn example(cluster: fleetbox::Cluster) -> fleetbox::Result<()> {
    /// let db = cluster.add_with("db", |vm| vm.memory_mib(2048).disk_gib(40)).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn add_with(
        &self,
        name: &str,
        options: impl FnOnce(VmBuilder) -> VmBuilder,
    ) -> Result<Vm> {
        let member = options(self.builder_of(name)?.on(self.engine()));
        let (cluster, requests) = (self.inner.name.clone(), vec![member.request()?]);
        let plan = ClusterPlan { cluster, requests, boots_at_once: None };
        let Some(vm) = builder::start(self.engine(), plan, &[member]).await?.pop() else {
            return Err(Error::new(ErrorKind::Internal, "the start returned no member"));
        };
        let mut members = self.lock();
        if members.closed {
            // The new member ends when its handle is dropped here, unless it is detached.
            return Err(self.is_closed());
        }
        members.vms.retain(|known| known.name() != vm.name());
        members.vms.push(vm.clone());
        members.vms.sort_by_key(Vm::index);
        Ok(vm)
    }

    /// Ends a member at once and deletes it with its disk. Its name no longer resolves.
    ///
    /// # Errors
    /// The errors of [`Cluster::vm`] and [`Vm::destroy`].
    pub async fn remove(&self, name: &str) -> Result<()> {
        let vm = self.vm(name)?;
        vm.destroy().await?;
        self.lock().vms.retain(|known| known.name() != vm.name());
        Ok(())
    }

    /// Stops all members at the same time, as [`Vm::stop`] does. Their disks and addresses stay. The next start of the
    /// cluster boots them again, and [`Cluster::add`] boots a single one.
    ///
    /// # Errors
    /// The error of the first member that cannot be stopped. The others are stopped all the same.
    pub async fn stop(&self) -> Result<()> {
        self.stop_within(timeouts::STOP_GRACE).await
    }

    /// [`Cluster::stop`] with a grace time of the caller's choice. Zero cuts the power of all members at once.
    ///
    /// # Errors
    /// The errors of [`Cluster::stop`].
    pub async fn stop_within(&self, grace: Duration) -> Result<()> {
        let vms = self.vms();
        join_all(vms.iter().map(|vm| vm.stop_within(grace))).await.into_iter().collect()
    }

    /// Ends the members at once and deletes them with their disks. Members that no longer exist are skipped. Members
    /// that this handle does not have stay.
    ///
    /// # Errors
    /// The error of the first member whose files cannot be removed. The others are removed all the same.
    pub async fn destroy(&self) -> Result<()> {
        let vms = self.vms();
        join_all(vms.iter().map(Vm::destroy)).await.into_iter().collect::<Result<()>>()?;
        self.lock().vms.clear();
        Ok(())
    }

    /// Gives up the hold on all members, for all clones of this handle and of the members' handles. Bound members end
    /// unless another handle holds them; detached members keep running. Afterwards this handle has no members, and none
    /// can be added. Returns when the holder has noticed it. A second call does nothing.
    pub async fn close(&self) {
        let vms = {
            let mut members = self.lock();
            members.closed = true;
            std::mem::take(&mut members.vms)
        };
        // The holds are taken before the first await, so all are given up even if this future is dropped.
        let holds: Vec<WatchedHold> = vms.iter().filter_map(Vm::take_hold).collect();
        join_all(holds.into_iter().map(WatchedHold::let_go)).await;
    }

    /// Returns the events of the cluster and its members, the oldest first, whichever process caused them: faults and
    /// their healing, boots and ends, stops, power cuts, resets, pauses, resumes, balloons and clock jumps. Requests
    /// that failed or changed nothing are not recorded. Of what a guest does by itself, only its end is.
    ///
    /// The timeline exists until the last member is removed, also while no member runs. It includes the entries of
    /// former holders. At least the newest 4 MiB are kept, which are some 20,000 entries, and at most 8 MiB. An entry
    /// is written before the call that caused it returns. An entry is missing if a full disk or a `kill -9` of the
    /// holder interrupted its writing. Faults that were active when a holder ended have no entry for their healing:
    /// they ended with the holder.
    ///
    /// # Errors
    /// [`ErrorKind::Io`](crate::ErrorKind::Io) if the timeline cannot be read. The timeline of a removed cluster is
    /// empty.
    ///
    /// ```no_run
    /// # fn example(cluster: fleetbox::Cluster) -> fleetbox::Result<()> {
    /// for entry in cluster.timeline()? {
    ///     println!("{:>12.6} {entry}", entry.since_start.as_secs_f64());
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn timeline(&self) -> Result<Vec<TimelineEntry>> {
        now(self.engine().timeline(self.inner.name.clone()))
    }

    /// The options of a member that is added. In the cluster of a test a new name is a label, because other tests use it, too.
    fn builder_of(&self, name: &str) -> Result<VmBuilder> {
        let (asked, template) = (Name::new(name)?, &self.inner.template);
        let has_labels = self.open()?.vms.iter().any(|vm| vm.label() != vm.name());
        Ok(match self.vm(name) {
            // A member may have been added with other options than the template's.
            Ok(known) if now(self.engine().find(known.id().name)).is_ok() => {
                template.builder(&known.record().name).without_options()
            }
            Ok(known) => template.builder(&known.record().name),
            Err(_) if has_labels && !name.starts_with(self.name()) => template
                .builder(&Name::new(&format!("{}-x{}", self.name(), random::hex::<2>()?))?)
                .labelled(asked),
            Err(_) => template.builder(&asked),
        })
    }

    fn lock(&self) -> MutexGuard<'_, Members> {
        unpoisoned(&self.inner.members)
    }

    /// The members; an error if the handle is closed.
    fn open(&self) -> Result<MutexGuard<'_, Members>> {
        let members = self.lock();
        if members.closed { Err(self.is_closed()) } else { Ok(members) }
    }

    fn is_closed(&self) -> Error {
        let name = self.name();
        Error::new(ErrorKind::NotRunning, format!("this handle of the cluster {name} was closed"))
            .hint("get a new handle with `Cluster::find`, or start the cluster again")
    }

    fn no_member(&self, name: &str, vms: &[Vm]) -> Error {
        let known: Vec<&str> = vms.iter().map(Vm::label).collect();
        let hint = match crate::base::text::nearest(name, known.iter().copied()) {
            Some(nearest) => format!("did you mean {nearest}?"),
            None => format!("it has {}", known.join(", ")),
        };
        let cluster = self.name();
        let shown = name.escape_debug();
        Error::new(
            ErrorKind::NotFound,
            format!("no member named \"{shown}\" in the cluster {cluster}"),
        )
        .hint(hint)
    }
}

impl Vm {
    /// The cluster that the VM is in, with the members that it has now. A VM that was started alone is in a cluster of one.
    ///
    /// # Errors
    /// Those of [`Cluster::find`].
    ///
    /// ```no_run
    /// # async fn example(web: fleetbox::Vm, db: fleetbox::Vm) -> fleetbox::Result<()> {
    /// let apart = web.cluster()?.partition([[&web], [&db]]).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn cluster(&self) -> Result<Cluster> {
        now(Cluster::on(&HostPool::of(self.engine()), self.record().cluster.as_str()))
    }
}

impl std::fmt::Debug for Cluster {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Cluster").field("name", &self.name()).field("members", &self.vms()).finish()
    }
}

/// Iterates over the members in the order of their addresses, as [`Cluster::iter`] does.
impl IntoIterator for &Cluster {
    type Item = Vm;
    type IntoIter = std::vec::IntoIter<Vm>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}
