//! Defines [`ClusterBuilder`], which collects a cluster's options and starts its members.
//!
//! A start first turns the options into a `ClusterPlan`, with one request for each member. That validates everything
//! that needs no disk access or running cluster. It then chooses a host, and sends the plan to that host's *engine*,
//! the part of fleetbox that manages its VMs. The options stay with the cluster as a `Template`, so that members added
//! later get them too.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use super::Cluster;
use crate::api::host::Host;
use crate::api::vm::Vm;
use crate::api::vm::builder::VmBuilder;
use crate::api::vm::builder::payload::StartGroup;
use crate::base::erased::join::try_join_all;
use crate::base::error::{Error, Result};
use crate::base::progress::Progress;
use crate::engine::Engine;
use crate::model::address::MEMBERS_MAX;
use crate::model::agent::Via;
use crate::model::egress::Egress;
use crate::model::fixture::Fixture;
use crate::model::machine::{Backend, NetworkKind};
use crate::model::nic::Nic;
use crate::model::request::{ClusterPlan, nobody, too_many_members};
use crate::model::spec::{Arch, Name};

type BuilderChange = Arc<dyn Fn(VmBuilder) -> VmBuilder + Send + Sync>;
type ProgressCallback = Arc<dyn Fn(&str, Progress) + Send + Sync>;

/// Configures and starts a cluster. Created by [`Cluster::builder`].
///
/// Options apply to each member when it is created. An existing member keeps its original options, and a [progress
/// event](ClusterBuilder::on_progress) reports any differences.
///
/// ```no_run
/// # async fn example() -> fleetbox::Result<()> {
/// use fleetbox::Cluster;
///
/// let shop = Cluster::builder("shop")
///     .members(["db", "web"])
///     .memory_mib(1024)
///     .member("db", |vm| vm.memory_mib(4096).disk_gib(100))
///     .start()
///     .await?;
/// assert_eq!(shop.vm("web")?.ssh("getent hosts db | wc -l").await?, "1");
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
#[must_use = "nothing happens until `start`"]
pub struct ClusterBuilder {
    name: String,
    size: Option<usize>,
    members: Option<Vec<String>>,
    template: Template,
    boots_at_once: Option<usize>,
}

/// The options for members, including those that are added later.
#[derive(Clone)]
pub(super) struct Template {
    /// The options that all members share. Its name is empty.
    shared: VmBuilder,
    /// Changes for single members by name, in the order in which they were given.
    overrides: Vec<(String, BuilderChange)>,
    on_progress: Option<ProgressCallback>,
}

impl Default for Template {
    fn default() -> Self {
        Self { shared: VmBuilder::new(String::new()), overrides: Vec::new(), on_progress: None }
    }
}

impl Template {
    /// Returns one member's builder: the shared options, followed by that member's overrides.
    pub(super) fn builder(&self, member: &Name) -> VmBuilder {
        let mut builder = self.shared.named(member);
        if let Some(on_progress) = self.on_progress.clone() {
            let name = member.to_string();
            builder = builder.on_progress(move |event| on_progress(&name, event));
        }
        for (name, change) in &self.overrides {
            if name == member.as_str() {
                builder = change(builder);
            }
        }
        builder
    }
}

impl ClusterBuilder {
    pub(super) fn new(name: String) -> Self {
        let template = Template::default();
        Self { name, size: None, members: None, template, boots_at_once: None }
    }

    /// Sets the number of members. They are named after the cluster: `NAME-1`, `NAME-2` and so on.
    pub fn size(mut self, size: usize) -> Self {
        self.size = Some(size);
        self
    }

    /// Sets the member names, in address order. Names must be unique across all VMs, not just within the cluster.
    pub fn members<I: IntoIterator<Item: Into<String>>>(mut self, members: I) -> Self {
        self.members = Some(members.into_iter().map(Into::into).collect());
        self
    }

    /// Configures every member through a [`VmBuilder`].
    pub fn every(mut self, options: impl FnOnce(VmBuilder) -> VmBuilder) -> Self {
        self.template.shared = options(self.template.shared);
        self
    }

    /// Configures one member, on top of the options shared by all members. This also applies if the member is added
    /// later.
    pub fn member(
        mut self,
        name: impl Into<String>,
        options: impl Fn(VmBuilder) -> VmBuilder + Send + Sync + 'static,
    ) -> Self {
        self.template.overrides.push((name.into(), Arc::new(options)));
        self
    }

    /// Adds several fixtures for each member. See [`VmBuilder::fixtures`].
    pub fn fixtures<I: IntoIterator<Item: Into<Fixture>>>(self, fixtures: I) -> Self {
        self.every(|vm| vm.fixtures(fixtures))
    }

    /// Sets how many members may boot concurrently. Default: the number of host cores, but at least two. A member that
    /// has to wait emits a progress event.
    pub fn boots_at_once(mut self, boots: usize) -> Self {
        self.boots_at_once = Some(boots);
        self
    }

    /// Calls `f` with the member name and each progress event while the cluster starts. `f` runs on the runtime's
    /// threads, concurrently for different members, and must return quickly.
    pub fn on_progress(mut self, f: impl Fn(&str, Progress) + Send + Sync + 'static) -> Self {
        self.template.on_progress = Some(Arc::new(f));
        self
    }

    /// Starts all members and waits until they respond over SSH. This creates missing members, boots stopped ones, and
    /// attaches to running ones.
    ///
    /// If any member fails, the start is rolled back. Members that this call created are destroyed, members that it
    /// booted are stopped, and members that were already running are left alone.
    ///
    /// Like [`VmBuilder::start`], this waits for available memory. It reserves memory for all members at once, so two
    /// half-started clusters cannot deadlock. If nothing is running except this cluster and others that are also
    /// waiting for memory, the members start anyway and a progress event reports this.
    ///
    /// If the future is dropped early, only members that were already running stay up. Members that this call created
    /// are deleted along with their disks.
    ///
    /// # Errors
    /// - Any error from [`VmBuilder::start`], with the name of the member that failed.
    /// - [`ErrorKind::InvalidSpec`](crate::ErrorKind::InvalidSpec) if there are no members or more than 240, a name is
    ///   repeated, or both a size and names are set (checked up front).
    /// - [`ErrorKind::Conflict`](crate::ErrorKind::Conflict) if a member's name is already used in another cluster
    ///   (checked up front).
    pub async fn start(self) -> Result<Cluster> {
        let (plan, members) = self.plan()?;
        let cluster = plan.cluster.clone();

        // All members share one network, so they must run on one host. It is chosen from the first member's *pool*, its
        // list of possible hosts. A host that already has one of these names is preferred, because this start must
        // reuse the existing VMs. `&[]` means that no particular host features are required.
        let hosts = members[0].hosts()?;
        let mut names = vec![cluster.clone()];
        names.extend(plan.requests.iter().map(|request| request.name.clone()));
        let engine = hosts.place(&names, &plan.requests, &[]).await?;

        let mut placed_members = Vec::new();
        for member in members {
            // A member with its own host setting keeps it. `start_members` rejects it if that is a different host.
            let uses_cluster_pool = member.hosts()? == hosts;
            placed_members.push(if uses_cluster_pool { member.on(&engine) } else { member });
        }

        let vms = start(&engine, plan, &placed_members).await?;
        Ok(Cluster::from_vms(&engine, cluster, self.template, vms))
    }

    /// Returns an empty cluster that you can populate with [`Cluster::add`]. New members use this builder's options.
    /// Nothing is created until you add the first one.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidSpec`](crate::ErrorKind) if an option is invalid, or if a size or members are set.
    pub async fn start_empty(self) -> Result<Cluster> {
        let name = Name::new(&self.name)?;
        if self.size.is_some() || self.members.is_some() {
            return Err(Error::refused(
                format!("the cluster {name} has members, so it cannot start empty"),
                "use `start`",
            ));
        }

        // There is no member yet, so a request for a typical one validates the options and chooses the host.
        let member = self.template.builder(&name);
        let request = member.request()?;
        request.spec.check()?;
        let engine = member.hosts()?.place(std::slice::from_ref(&name), &[request], &[]).await?;
        Ok(Cluster::from_vms(&engine, name, self.template, Vec::new()))
    }

    /// Returns the plan and each member's builder, after all checks that do not need the host.
    fn plan(&self) -> Result<(ClusterPlan, Vec<VmBuilder>)> {
        let cluster = Name::new(&self.name)?;
        let names = self.names(&cluster)?;
        // Options for any other name are probably misspelled, and would silently have no effect.
        for (name, _) in &self.template.overrides {
            if !names.iter().any(|member| member.as_str() == name) {
                return Err(not_a_member_error(name, &names));
            }
        }
        if self.boots_at_once == Some(0) {
            return Err(Error::refused(
                "boots_at_once = 0 would prevent any member from booting",
                "set boots_at_once to 1 or more, or omit it",
            ));
        }
        let members: Vec<_> = names.iter().map(|name| self.template.builder(name)).collect();
        let requests = members.iter().map(VmBuilder::request).collect::<Result<Vec<_>>>()?;
        for request in &requests {
            request.spec.check().map_err(|e| e.vm(request.name.as_str()))?;
        }
        Ok((ClusterPlan { cluster, requests, boots_at_once: self.boots_at_once }, members))
    }

    /// Returns the validated member names, which are either given or numbered after the cluster.
    fn names(&self, cluster: &Name) -> Result<Vec<Name>> {
        let count = match (self.size, &self.members) {
            (Some(_), Some(_)) => {
                return Err(Error::refused(
                    format!("the cluster {cluster} has both a size and member names"),
                    "set one or the other",
                ));
            }
            (Some(size), None) => size,
            (None, Some(members)) => members.len(),
            (None, None) => 0,
        };
        if count == 0 {
            return Err(nobody());
        }
        if count > MEMBERS_MAX {
            return Err(too_many_members(cluster, count));
        }
        let names = match &self.members {
            Some(members) => members.iter().map(|name| Name::new(name)).collect::<Result<_>>()?,
            None => (1..=count)
                .map(|number| Name::new(&format!("{cluster}-{number}")))
                .collect::<Result<Vec<_>>>()?,
        };
        for (index, name) in names.iter().enumerate() {
            if names[..index].contains(name) {
                return Err(Error::refused(
                    format!("the cluster {cluster} lists {name} twice"),
                    "name each member once",
                ));
            }
        }
        Ok(names)
    }
}

/// Generates [`ClusterBuilder`] methods that call the [`VmBuilder`] method of the same name for every member.
macro_rules! options_of_every_member {
    ($($(#[$doc:meta])* fn $option:ident($($value:ident: $kind:ty),+);)+) => {
        impl ClusterBuilder {
            $(
                $(#[$doc])*
                pub fn $option(self, $($value: $kind),+) -> Self {
                    self.every(|vm| vm.$option($($value),+))
                }
            )+
        }
    };
}

options_of_every_member! {
    /// The host of all members. See [`VmBuilder::host`].
    fn host(host: &Host);
    /// The members' image. See [`VmBuilder::image`].
    fn image(image: impl Into<String>);

    /// The members' architecture. See [`VmBuilder::arch`].
    fn arch(arch: Arch);

    /// The number of virtual CPUs of each member. See [`VmBuilder::cpus`].
    fn cpus(cpus: u32);

    /// The memory of each member in MiB. See [`VmBuilder::memory_mib`].
    fn memory_mib(memory_mib: u32);

    /// The disk size of each member in GiB. See [`VmBuilder::disk_gib`].
    fn disk_gib(disk_gib: u32);

    /// Provides a host directory to each member. Members that start together get the same contents. See
    /// [`VmBuilder::fixture`].
    fn fixture(host: impl Into<PathBuf>, guest: impl Into<String>);

    /// Creates the members from a golden snapshot instead of booting them. See [`VmBuilder::warm`].
    fn warm(warm: bool);

    /// Enables KVM inside the members. See [`VmBuilder::nested_virt`].
    fn nested_virt(nested_virt: bool);

    /// Exposes a host loopback port to the members. See [`VmBuilder::host_port`].
    fn host_port(port: u16);

    /// Gives each member a NIC on an extra network. See [`VmBuilder::nic`].
    fn nic(nic: impl Into<Nic>);

    /// Gives the members slots for NICs. See [`VmBuilder::nic_slots`].
    fn nic_slots(slots: u8);

    /// Sets the MTU of the members' first NIC. See [`VmBuilder::mtu`].
    fn mtu(bytes: u32);

    /// Sets the policy for outbound traffic, effective from the first frame. See [`VmBuilder::egress`].
    fn egress(policy: Egress);

    /// Makes the members trust the certificates in a file. See [`VmBuilder::ca_certificate`].
    fn ca_certificate(path: impl Into<PathBuf>);

    /// Makes the members' programs use an HTTP proxy. See [`VmBuilder::proxy`].
    fn proxy(url: impl Into<String>);

    /// Lets the members send with addresses that are not their own. See [`VmBuilder::allow_foreign_senders`].
    fn allow_foreign_senders(allow: bool);

    /// Chooses how commands and copies reach the members. See [`VmBuilder::via`].
    fn via(via: Via);

    /// Leaves the guest agent out of the members. See [`VmBuilder::no_agent`].
    fn no_agent(no_agent: bool);

    /// The members' backend. See [`VmBuilder::backend`].
    fn backend(backend: Backend);

    /// Selects the implementation of the cluster network. See [`VmBuilder::network_kind`].
    fn network_kind(kind: NetworkKind);

    /// Keeps the members running after their last handle is gone. See [`VmBuilder::detached`].
    fn detached(detached: bool);

    /// Makes the members' disks treat flushes as real disks do. See [`VmBuilder::durable`].
    fn durable(durable: bool);

    /// Deletes the members and their disks when their last handle is gone. See [`VmBuilder::ephemeral`].
    fn ephemeral(ephemeral: bool);

    /// Gives the members addresses that the host can reach directly. See [`VmBuilder::host_routable`].
    fn host_routable(host_routable: bool);

    /// Sets the boot timeout for each guest, which excludes time spent waiting for other members. See
    /// [`VmBuilder::timeout`].
    fn timeout(timeout: Duration);
}

impl fmt::Debug for ClusterBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClusterBuilder")
            .field("name", &self.name)
            .field("size", &self.size)
            .field("members", &self.members)
            .field("every", &self.template.shared)
            .finish_non_exhaustive()
    }
}

/// The error for options of a member that is not part of this start.
fn not_a_member_error(name: &str, members: &[Name]) -> Error {
    let nearest = crate::base::text::nearest(name, members.iter().map(Name::as_str));
    let hint = match nearest {
        Some(nearest) => format!("did you mean {nearest}?"),
        None => "only set options for members that this call starts".to_owned(),
    };
    let shown = name.escape_debug();
    Error::refused(format!("\"{shown}\" has options but is not a member"), hint)
}

/// Starts the members and their containers. `members` are the builders of the plan's requests, in the same order.
pub(super) async fn start(
    engine: &Engine,
    plan: ClusterPlan,
    members: &[VmBuilder],
) -> Result<Vec<Vm>> {
    // A member's *payload* is a container that it is to run. If any member has one, the container code starts the whole
    // group, because containers may depend on each other.
    let Some(payload) = members.iter().find_map(VmBuilder::payload) else {
        return start_members(engine, plan, members).await;
    };
    let group = StartGroup::Cluster { name: plan.cluster, boots_at_once: plan.boots_at_once };
    payload.start(engine, &group, members).await
}

/// Like [`start`], but only starts the VMs, and ignores their containers.
pub(crate) async fn start_members(
    engine: &Engine,
    mut plan: ClusterPlan,
    members: &[VmBuilder],
) -> Result<Vec<Vm>> {
    for (member, request) in members.iter().zip(std::mem::take(&mut plan.requests)) {
        // The caller has restricted the members to the cluster's host. One that names another host, or still has a
        // choice of several, has a setting of its own that cannot be honoured.
        let member_engine = member.hosts()?.single();
        let Some(member_engine) = member_engine.filter(|candidate| candidate == engine) else {
            let message = format!("{} is on a different host from its cluster", request.name);
            return Err(Error::refused(
                message,
                "set the host on the cluster instead of the member",
            ));
        };
        // A remote host needs copies of the local files that the request names.
        plan.requests.push(member_engine.send_files(request).await?);
    }

    let reporting_engine =
        engine.with_progress(members.iter().map(|member| member.progress.clone()));
    let launched = reporting_engine.start_cluster(plan).await?;
    let launched = launched.value.into_iter().zip(members);
    try_join_all(launched.map(|(vm, member)| Vm::launched(engine, vm, member))).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::error::ErrorKind;

    fn names(builder: &ClusterBuilder) -> Vec<String> {
        builder.plan().unwrap().0.requests.iter().map(|r| r.name.to_string()).collect()
    }

    fn refused(builder: &ClusterBuilder, word: &str) {
        let error = builder.plan().expect_err("it is refused");
        assert_eq!(error.kind(), ErrorKind::InvalidSpec, "{error:?}");
        assert!(error.hint_text().is_some(), "{error:?}");
        assert!(error.report().contains(word), "no {word} in {}", error.report());
    }

    #[test]
    fn a_size_numbers_the_members_and_names_are_kept() {
        assert_eq!(names(&Cluster::builder("node").size(3)), ["node-1", "node-2", "node-3"]);
        assert_eq!(names(&Cluster::builder("shop").members(["web", "db-7"])), ["web", "db-7"]);
        assert_eq!(names(&Cluster::builder("node").size(MEMBERS_MAX)).len(), MEMBERS_MAX);
    }

    #[test]
    fn what_cannot_be_is_refused() {
        let builder = || Cluster::builder("node");
        refused(&builder(), "at least one member");
        refused(&builder().size(0), "at least one member");
        refused(&builder().members(Vec::<String>::new()), "at least one member");
        refused(&builder().size(300), "the maximum is 240");
        refused(&builder().size(usize::MAX), "the maximum is 240");
        refused(&builder().size(2).members(["a"]), "both");
        refused(&builder().members(["a", "b", "a"]), "a twice");
        refused(&builder().size(2).member("node-3", |vm| vm), "node-2?");
        refused(&builder().size(2).boots_at_once(0), "boots_at_once");
        refused(&builder().size(2).cpus(0), "node-1: cpus = 0");
        refused(&builder().size(2).member("node-2", |vm| vm.memory_mib(1)), "node-2: memory_mib");
        for bad in ["", "UPPER", "a.b", &"x".repeat(62)] {
            let error = Cluster::builder(bad).size(1).plan().err().unwrap();
            assert_eq!(error.kind(), ErrorKind::InvalidName, "{bad:?}");
        }
    }

    #[test]
    fn a_members_own_options_come_last() {
        let plan = Cluster::builder("node")
            .size(2)
            .member("node-2", |vm| vm.memory_mib(2048))
            .memory_mib(512)
            .cpus(1)
            .plan()
            .unwrap();
        let specs: Vec<_> =
            plan.0.requests.iter().map(|r| (r.spec.memory_mib, r.spec.cpus)).collect();
        assert_eq!(specs, [(512, 1), (2048, 1)]);
    }
}
