//! Defines [`Cluster`], the handle to a group of VMs (its *members*) on one private network. This file keeps the list
//! of members. Operations on a single member belong to [`Vm`].
//!
//! A cluster is used through these files:
//!
//! 1. `builder` validates the options and asks an *engine*, the part of fleetbox that manages one host's VMs, to start
//!    the members. `fork` fills in such a builder from a snapshot that `snapshot` has saved.
//! 2. This file looks up, adds, removes and stops members. `index` provides `cluster["db"]`.
//! 3. `network`, `link`, `power` and `flush_cut` validate faults and send them to the holder, the process that runs the
//!    cluster's VMMs and network. `fault_plan` injects faults on a schedule.
//! 4. `host_command` runs a host program inside the cluster's network.

mod builder;
mod fault_plan;
mod flush_cut;
mod fork;
mod host_command;
mod index;
mod link;
mod network;
mod power;
mod snapshot;

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

pub use self::builder::ClusterBuilder;
use self::builder::Template;
pub(crate) use self::builder::start_members;
pub(crate) use self::fault_plan::kinds::evidence;
#[cfg(feature = "unstable-fuzz")]
pub(crate) use self::fault_plan::kinds::fuzz::observations as fuzz_observations;
pub(crate) use self::fault_plan::{ClockMover, MemberRole, PlanServers, ServerAction};
pub use self::fault_plan::{
    EndCondition, FaultPlan, FaultPlanBuilder, PlanEvent, PlanKind, PlanOutcome, PlanReport,
    PlanStep, PlannedFault,
};
pub use self::flush_cut::FlushCut;
pub use self::link::Link;
use crate::api::vm::Vm;
use crate::api::vm::builder::VmBuilder;
use crate::base::erased::join::join_all;
use crate::base::erased::sort::Sort;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::mutex::unpoisoned;
use crate::base::timeouts;
use crate::engine::held::WatchedHold;
use crate::engine::pool::OnHost;
use crate::engine::{Engine, HostPool, now};
use crate::model::request::ClusterPlan;
use crate::model::spec::Name;
use crate::model::spec::label_of;
use crate::model::timeline::TimelineEntry;
use crate::sys::random;

/// A group of VMs on a private network.
///
/// Members can reach each other by address or, through the cluster's DNS server, by name (`node-2` or
/// `node-2.fleetbox.internal`). A member's address is derived from its index in the cluster and is stable across
/// restarts. Clusters are isolated from each other, so several can use the same addresses at once.
///
/// Handles are cheap to clone, and clones share one member list. A handle tracks the members that it started or added;
/// use [`Cluster::find`] to get a handle to all members. Like a [`Vm`], a cluster started through the library is
/// *bound* to its handles: the members stop when all cluster and member handles are dropped, or when the process exits.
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
    /// Set by [`Cluster::on_network`], to restrict this handle's faults and captures to one network.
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
    /// Set by [`Cluster::close`], after which no member can be added.
    closed: bool,
}

impl Cluster {
    /// Returns a builder for a cluster. Nothing happens until you call [`ClusterBuilder::start`].
    pub fn builder(name: impl Into<String>) -> ClusterBuilder {
        ClusterBuilder::new(name.into())
    }

    /// Returns a builder that starts the named VMs, like `fleetbox up`. If one of them already exists, they all join
    /// its cluster. Otherwise, the cluster is named after the first VM, without any trailing `-<digits>`.
    ///
    /// # Errors
    /// - [`ErrorKind::Conflict`] if the VMs are in different clusters, which the message lists.
    /// - [`ErrorKind::InvalidName`] if a name is invalid.
    /// - [`ErrorKind::InvalidSpec`] if there are no names.
    pub fn of<I: IntoIterator<Item: Into<String>>>(members: I) -> Result<ClusterBuilder> {
        let members: Vec<String> = members.into_iter().map(Into::into).collect();
        let names = members.iter().map(|name| Name::new(name)).collect::<Result<Vec<_>>>()?;
        let hosts = HostPool::from_env()?;
        let first = names.first().ok_or_else(crate::model::request::nobody)?;
        let existing = names.iter().find_map(|name| now(hosts.locate(name, Engine::find)).ok());
        let cluster = match existing {
            Some(found) => now(found.engine.cluster_of(names.clone()))?,
            None => first.likely_cluster(),
        };
        Ok(ClusterBuilder::new(cluster.to_string()).members(members))
    }

    /// Returns a handle to all members of an existing cluster, running or not.
    ///
    /// The handle does not keep existing members alive, so they may stop at any time. It does hold members that you add
    /// through it. They use default options unless you call [`Cluster::add_with`].
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if there is no such cluster. The hint suggests the closest name.
    pub fn find(name: &str) -> Result<Self> {
        now(Self::on(&HostPool::from_env()?, name))
    }

    /// Like [`Cluster::find`], but searches the given hosts.
    pub(crate) async fn on(hosts: &HostPool, name: &str) -> Result<Self> {
        let name = Name::new(name)?;
        let OnHost { ref engine, value: records } = hosts.locate(&name, Engine::members).await?;
        let vms =
            records.into_iter().map(|record| Vm::found(engine, record)).collect::<Result<_>>()?;
        Ok(Self::from_vms(engine, name, Template::default(), vms))
    }

    pub(crate) fn engine(&self) -> &Engine {
        &self.inner.engine
    }

    fn from_vms(engine: &Engine, name: Name, template: Template, vms: Vec<Vm>) -> Self {
        let members = Mutex::new(Members { vms, closed: false });
        // The handle outlives the start, so it must not keep the start's progress listeners.
        let engine = engine.with_progress([]);
        let lent = index::LentVms::default();
        let inner = ClusterInner { engine, name, template, members, lent };
        Self { inner: Arc::new(inner), network: None }
    }

    /// The cluster's name.
    #[must_use]
    pub fn name(&self) -> &str {
        self.inner.name.as_str()
    }

    /// Returns the member with this name or label. In a forked cluster, the original names also work, and so
    /// does the name of a Compose service.
    ///
    /// # Errors
    /// - [`ErrorKind::NotFound`] if there is no such member. The hint suggests the closest name.
    /// - [`ErrorKind::NotRunning`] after [`Cluster::close`].
    pub fn vm(&self, name: &str) -> Result<Vm> {
        let members = self.lock_if_open()?;
        let vms = &members.vms;

        // Current names and labels take precedence over aliases, such as the name that a member had before a fork.
        if let Some(vm) = vms.iter().find(|vm| vm.name() == name || vm.label() == name) {
            return Ok(vm.clone());
        }
        for vm in vms {
            if vm.record().aliases.iter().any(|alias| alias.as_str() == name) {
                return Ok(vm.clone());
            }
        }
        // The Compose service `my_db` runs in the VM with the label `my-db`.
        let service_label = label_of(name);
        match vms.iter().find(|vm| vm.label() == service_label) {
            Some(vm) => Ok(vm.clone()),
            None => Err(self.unknown_member_error(name, vms)),
        }
    }

    /// The members in address order. Empty after [`Cluster::close`].
    #[must_use]
    pub fn vms(&self) -> Vec<Vm> {
        self.lock().vms.clone()
    }

    /// Iterates over the members in address order.
    pub fn iter(&self) -> std::vec::IntoIter<Vm> {
        self.vms().into_iter()
    }

    /// The number of members that this handle tracks.
    #[must_use]
    pub fn len(&self) -> usize {
        self.lock().vms.len()
    }

    /// Whether the handle has no members.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Starts another member with the cluster builder's options. This creates the VM if it does not exist, boots it if
    /// it is stopped, and attaches to it if it is already running. When this returns, all members can reach each other
    /// by name.
    ///
    /// If the future is dropped early, the new member does not keep running.
    ///
    /// # Errors
    /// - [`ErrorKind::Conflict`] if the name is already used in another cluster (checked up front).
    /// - [`ErrorKind::NotRunning`] after [`Cluster::close`].
    /// - Any error from [`VmBuilder::start`]. A newly created member that fails to start is removed.
    pub async fn add(&self, name: &str) -> Result<Vm> {
        self.add_with(name, |vm| vm).await
    }

    /// Like [`Cluster::add`], with additional options for this member.
    ///
    /// # Errors
    /// Same as [`Cluster::add`].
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
        let member = options(self.builder_for_add(name)?.on(self.engine()));
        let cluster = self.inner.name.clone();
        let requests = vec![member.request()?];
        let plan = ClusterPlan { cluster, requests, boots_at_once: None };
        let Some(vm) = builder::start(self.engine(), plan, &[member]).await?.pop() else {
            return Err(Error::new(ErrorKind::Internal, "the start returned no member"));
        };

        let mut members = self.lock();
        if members.closed {
            // `close` was called during the start. Dropping `vm` stops the new member, unless it is detached.
            return Err(self.closed_error());
        }
        // If an existing member was restarted, its new handle replaces the old one.
        members.vms.retain(|known| known.name() != vm.name());
        members.vms.push(vm.clone());
        members.vms.order_by_key(Vm::index);
        Ok(vm)
    }

    /// Kills a member and deletes it along with its disk. Its name stops resolving.
    ///
    /// # Errors
    /// Same as [`Cluster::vm`] and [`Vm::destroy`].
    pub async fn remove(&self, name: &str) -> Result<()> {
        let vm = self.vm(name)?;
        vm.destroy().await?;
        self.lock().vms.retain(|known| known.name() != vm.name());
        Ok(())
    }

    /// Stops all members concurrently with [`Vm::stop`], keeping their disks and addresses. Start the cluster again to
    /// boot them all, or use [`Cluster::add`] to boot one.
    ///
    /// # Errors
    /// Returns the error from the first member that cannot be stopped. The others are still stopped.
    pub async fn stop(&self) -> Result<()> {
        self.stop_within(timeouts::STOP_GRACE).await
    }

    /// Like [`Cluster::stop`], with a custom grace period. Zero cuts the power to all members immediately.
    ///
    /// # Errors
    /// Same as [`Cluster::stop`].
    pub async fn stop_within(&self, grace: Duration) -> Result<()> {
        let vms = self.vms();
        join_all(vms.iter().map(|vm| vm.stop_within(grace))).await.into_iter().collect()
    }

    /// Kills the members and deletes them along with their disks. Skips members that no longer exist or that this
    /// handle does not track.
    ///
    /// # Errors
    /// Returns the error from the first member whose files cannot be removed. The others are still removed.
    pub async fn destroy(&self) -> Result<()> {
        let vms = self.vms();
        join_all(vms.iter().map(Vm::destroy)).await.into_iter().collect::<Result<()>>()?;
        self.lock().vms.clear();
        Ok(())
    }

    /// Releases the hold on all members and waits until the holder has seen the release. This affects all clones of
    /// this handle and of its member handles.
    ///
    /// Bound members stop unless another handle holds them, and detached members keep running. Afterwards, this handle
    /// is empty and cannot add members. Calling this again does nothing.
    pub async fn close(&self) {
        let vms = {
            let mut members = self.lock();
            members.closed = true;
            std::mem::take(&mut members.vms)
        };
        // A hold is the connection to the holder that keeps a bound VM running. Take all of them before the first
        // await, so that they are released even if this future is dropped.
        let holds: Vec<WatchedHold> = vms.iter().filter_map(Vm::take_hold).collect();
        join_all(holds.into_iter().map(WatchedHold::let_go)).await;
    }

    /// Returns the cluster's events from all processes, oldest first.
    ///
    /// The timeline records injected and healed faults, boots, exits, stops, power cuts, resets, pauses, resumes,
    /// balloon changes and clock jumps. It omits requests that failed or had no effect. The only guest-initiated event
    /// that it records is the VM exiting.
    ///
    /// The timeline is kept until the last member is removed, even while nothing is running, and includes entries from
    /// earlier holders. It retains between 4 MiB (about 20,000 entries) and 8 MiB of the most recent events. Each entry
    /// is written before the call that caused it returns, but may be lost if the disk is full or the holder is killed
    /// with `kill -9` during the write. Faults that are active when a holder exits disappear with it, and get no heal
    /// entry.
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

    /// Returns the builder with which [`Cluster::add`] starts the member `name`, which may be new or already known.
    fn builder_for_add(&self, name: &str) -> Result<VmBuilder> {
        let requested_name = Name::new(name)?;
        let template = &self.inner.template;
        let uses_labels = self.lock_if_open()?.vms.iter().any(|vm| vm.label() != vm.name());

        if let Ok(known) = self.vm(name) {
            // A member can be destroyed through its own handle while it stays in this list. It is then created anew.
            // `now` blocks on the lookup, which only reads files.
            let still_exists = now(self.engine().find(known.id().name)).is_ok();
            let builder = template.builder(&known.record().name);
            // An existing VM keeps its own options, which differ from the template's if it came from `add_with`.
            return Ok(if still_exists { builder.without_options() } else { builder });
        }

        // VM names are unique across clusters, but concurrent tests may all add a member with the same name. In a
        // test's cluster, whose members have short *labels* besides their VM names, that name therefore becomes the
        // label, and the VM gets a random name. A name that begins with the cluster's own name is used as it is.
        if uses_labels && !name.starts_with(self.name()) {
            let unique_name = Name::new(&format!("{}-x{}", self.name(), random::hex::<2>()?))?;
            return Ok(template.builder(&unique_name).labelled(requested_name));
        }
        Ok(template.builder(&requested_name))
    }

    fn lock(&self) -> MutexGuard<'_, Members> {
        unpoisoned(&self.inner.members)
    }

    /// Locks the member list. Fails if the handle is closed.
    fn lock_if_open(&self) -> Result<MutexGuard<'_, Members>> {
        let members = self.lock();
        if members.closed { Err(self.closed_error()) } else { Ok(members) }
    }

    fn closed_error(&self) -> Error {
        let name = self.name();
        Error::new(ErrorKind::NotRunning, format!("this handle to cluster {name} was closed"))
            .hint("get a new handle with `Cluster::find`, or start the cluster again")
    }

    fn unknown_member_error(&self, name: &str, vms: &[Vm]) -> Error {
        let known: Vec<&str> = vms.iter().map(Vm::label).collect();
        let hint = match crate::base::text::nearest(name, known.iter().copied()) {
            Some(nearest) => format!("did you mean {nearest}?"),
            None => format!("its members are {}", known.join(", ")),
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
    /// Returns the VM's cluster with its current members. A standalone VM is in a cluster of one.
    ///
    /// # Errors
    /// Same as [`Cluster::find`].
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

/// Iterates over the members in address order, as [`Cluster::iter`] does.
impl IntoIterator for &Cluster {
    type Item = Vm;
    type IntoIter = std::vec::IntoIter<Vm>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}
