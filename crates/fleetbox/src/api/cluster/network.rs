//! Owns the methods of [`Cluster`] that impair its network. They check the request and send it to the holder. It must
//! not know how a fault is caused.

use std::os::fd::AsFd;
use std::path::Path;

use super::Cluster;
use super::link::Link;
use crate::api::capture::Capture;
use crate::api::fault::FaultGuard;
use crate::base::error::{Error, ErrorKind, Result};
use crate::control::client::Client;
use crate::model::address::MAIN_NETWORK;
use crate::model::egress::Egress;
use crate::model::fault::{FaultFilter, FaultInfo, FaultKind};
use crate::model::nic::NicTraffic;
use crate::model::policy::CheckedEgress;
use crate::model::spec::Name;

/// Faults of the network. Each lasts until its [`FaultGuard`] is healed or dropped. None of them affects the host's own
/// traffic with the guests (SSH, connections, copies) or the resolution of members' names.
///
/// All calls fail before any work with [`ErrorKind::NotFound`] for an unknown member, with the nearest name in the
/// hint, and with [`ErrorKind::NotRunning`] for a member that does not run. A cut takes effect at once, also for open
/// connections; only frames that are already on their way over a slow link still arrive. If the kernel cannot cut with
/// nftables, a relay in the holder does it.
impl Cluster {
    /// Returns a handle whose network faults and captures concern one network of the cluster only: a further one, which
    /// [`VmBuilder::nic`](crate::VmBuilder::nic) made, or `main`, which every member is on. Everything else is the same as
    /// on the cluster itself. The faults fail with [`ErrorKind::NotFound`] if a member that they name is not on a network with that
    /// name. [`Cluster::egress`] fails with [`ErrorKind::InvalidSpec`], because the way to the outside belongs to no further
    /// network.
    ///
    /// ```no_run
    /// # async fn example() -> fleetbox::Result<()> {
    /// use fleetbox::Cluster;
    ///
    /// let store = Cluster::builder("store").size(3).nic("replication").start().await?;
    /// // Clients still reach all three.
    /// let split = store.on_network("replication").isolate("store-1").await?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn on_network(&self, network: impl Into<String>) -> Self {
        Self { inner: self.inner.clone(), network: Some(network.into()) }
    }

    /// Blocks all traffic between groups of members. Traffic within a group is not affected, nor is traffic with
    /// members that are in no group.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidSpec`] if there are fewer than two groups, a group is empty, or a member is in two groups.
    ///
    /// ```no_run
    /// # async fn example(cluster: fleetbox::Cluster) -> fleetbox::Result<()> {
    /// let split = cluster.partition([vec!["node-1", "node-2"], vec!["node-3"]]).await?;
    /// // … the majority goes on …
    /// split.heal().await
    /// # }
    /// ```
    pub async fn partition<G, M>(&self, groups: G) -> Result<FaultGuard>
    where
        G: IntoIterator<Item = M>,
        M: IntoIterator<Item: AsRef<str>>,
    {
        let refused = |what: String| {
            Error::refused(what, "name two groups or more, each with members of its own")
        };
        let mut named: Vec<Vec<String>> = Vec::new();
        for group in groups {
            let mut members = Vec::new();
            for vm in group {
                let vm = String::from(self.member(vm)?);
                if named.iter().flatten().chain(&members).any(|known| *known == vm) {
                    return Err(refused(format!("{vm} is in the partition twice")));
                }
                members.push(vm);
            }
            if members.is_empty() {
                return Err(refused("a group of the partition is empty".to_owned()));
            }
            named.push(members);
        }
        if named.len() < 2 {
            return Err(refused("a partition needs at least two groups".to_owned()));
        }
        self.cause(FaultKind::Partition { groups: named }).await
    }

    /// Blocks all traffic from one member to another; the opposite direction still works. Most protocols then fail in
    /// both directions, but `from` still receives what `to` sends.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidSpec`] if both are the same member.
    ///
    /// ```no_run
    /// # async fn example(cluster: fleetbox::Cluster) -> fleetbox::Result<()> {
    /// let deaf = cluster.cut("node-1", "node-2").await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn cut(&self, from: impl AsRef<str>, to: impl AsRef<str>) -> Result<FaultGuard> {
        let (from, to) = (self.member(from)?, self.member(to)?);
        if from == to {
            return Err(with_itself(&from));
        }
        self.cause(FaultKind::Cut { from: from.into(), to: to.into() }).await
    }

    /// Cuts a member off from all other members, including those that are added later, and from everything outside the
    /// cluster. Its connections to the outside are reset, and names outside the cluster do not resolve for it.
    ///
    /// # Errors
    /// The errors of every fault, as above.
    ///
    /// ```no_run
    /// # async fn example(cluster: fleetbox::Cluster) -> fleetbox::Result<()> {
    /// let alone = cluster.isolate("node-1").await?;
    /// // The host still reaches it.
    /// cluster.vm("node-1")?.ssh("uptime").await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn isolate(&self, vm: impl AsRef<str>) -> Result<FaultGuard> {
        let vm = self.member(vm)?.into();
        self.cause(FaultKind::Isolate { vm }).await
    }

    /// Describes an impairment of a member's link to everything except the host: the other members and the world
    /// outside. Traffic between two members whose links are impaired suffers both impairments.
    pub fn link(&self, vm: impl AsRef<str>) -> Link {
        Link::new(self.clone(), vm.as_ref(), None)
    }

    /// Describes an impairment of the link between two members. Their traffic with others is not affected.
    pub fn link_between(&self, one: impl AsRef<str>, other: impl AsRef<str>) -> Link {
        Link::new(self.clone(), one.as_ref(), Some(other.as_ref()))
    }

    /// Sets what all members may reach outside the cluster. If several policies apply to a member, the newest counts,
    /// but a policy [for one member](Cluster::egress_of) has priority over those for all. Open connections that the
    /// policy forbids are reset, and names that it forbids do not resolve. When it is healed, each member has the
    /// policy of its [`VmBuilder::egress`](crate::VmBuilder::egress) again.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidSpec`] if a destination is invalid.
    ///
    /// ```no_run
    /// # async fn example(cluster: fleetbox::Cluster) -> fleetbox::Result<()> {
    /// use fleetbox::Egress;
    ///
    /// let offline = cluster.egress(Egress::Deny).await?;
    /// let mirror = cluster.egress(Egress::only(["deb.debian.org"])).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn egress(&self, policy: Egress) -> Result<FaultGuard> {
        CheckedEgress::try_from(&policy)?;
        self.cause(FaultKind::Egress { vm: None, policy }).await
    }

    /// [`Cluster::egress`] for one member.
    ///
    /// # Errors
    /// The errors of [`Cluster::egress`].
    pub async fn egress_of(&self, vm: impl AsRef<str>, policy: Egress) -> Result<FaultGuard> {
        CheckedEgress::try_from(&policy)?;
        let vm = Some(self.member(vm)?.into());
        self.cause(FaultKind::Egress { vm, policy }).await
    }

    /// Heals all faults of the network, whichever process caused them, [kept](FaultGuard::keep) ones included. Faults
    /// of disks stay: [`Vm::heal_disk`](crate::Vm::heal_disk) heals those. Does nothing if there is no fault.
    ///
    /// # Errors
    /// If the holder does not answer or cannot restore the network.
    pub async fn heal(&self) -> Result<()> {
        match self.client().heal(FaultFilter::Network).await {
            Err(e) if e.kind() == ErrorKind::NotRunning => Ok(()),
            healed => healed,
        }
    }

    /// Returns all active faults, whichever process caused them, the oldest first.
    ///
    /// # Errors
    /// If the holder does not answer.
    ///
    /// ```no_run
    /// # async fn example(cluster: fleetbox::Cluster) -> fleetbox::Result<()> {
    /// for fault in cluster.faults().await? {
    ///     println!("{}: {}", fault.id, fault.what);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn faults(&self) -> Result<Vec<FaultInfo>> {
        match self.client().faults().await {
            Err(e) if e.kind() == ErrorKind::NotRunning => Ok(Vec::new()),
            faults => faults,
        }
    }

    /// Returns how many frames passed the network cards of the running members, how many were lost there, and how many
    /// the gateway dropped. Frames that a fault loses count as neither.
    ///
    /// # Errors
    /// If the holder does not answer.
    ///
    /// ```no_run
    /// # async fn example(cluster: fleetbox::Cluster) -> fleetbox::Result<()> {
    /// for card in cluster.traffic().await? {
    ///     println!("{} sent {} frames on {}", card.vm, card.sent, card.network);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn traffic(&self) -> Result<Vec<NicTraffic>> {
        match self.client().traffic().await {
            Err(e) if e.kind() == ErrorKind::NotRunning => Ok(Vec::new()),
            traffic => traffic,
        }
    }

    /// Writes every frame on the cluster's main network to a file in the pcapng format: the traffic of the members with one
    /// another and with the host. For another network, see [`Cluster::on_network`]. A frame is recorded when it reaches the
    /// network. A frame that a cut then drops is
    /// therefore in the file, and a frame that the sender's impaired link lost is not. Everything else is as in
    /// [`Vm::capture`](crate::Vm::capture).
    ///
    /// # Errors
    /// The errors of [`Vm::capture`](crate::Vm::capture); [`ErrorKind::NotRunning`] if no member runs.
    ///
    /// ```no_run
    /// # async fn example(cluster: fleetbox::Cluster) -> fleetbox::Result<()> {
    /// let capture = cluster.capture("cluster.pcap").await?;
    /// // …
    /// capture.stop().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn capture(&self, path: impl AsRef<Path>) -> Result<Capture> {
        if let Some(vm) = self.vms().first() {
            vm.session().note_capture(path.as_ref());
        }
        Capture::to_path(&self.client(), (None, self.network()?.as_ref()), path.as_ref()).await
    }

    /// [`Cluster::capture`] to an open file or pipe.
    ///
    /// # Errors
    /// The errors of [`Cluster::capture`].
    pub async fn capture_to(&self, file: impl AsFd) -> Result<Capture> {
        Capture::to_file(&self.client(), (None, self.network()?.as_ref()), file.as_fd()).await
    }

    pub(super) async fn cause(&self, fault: FaultKind) -> Result<FaultGuard> {
        let mut network = self.network()?;
        if let FaultKind::Egress { .. } = fault {
            // The way to the outside is on the main network.
            network.take_if(|network| network.as_str() == MAIN_NETWORK);
        }
        if let (FaultKind::Egress { .. }, Some(network)) = (&fault, &network) {
            let message = format!("the network {network} has no policy for the outside");
            return Err(Error::refused(message, "set the policy on the cluster itself"));
        }
        FaultGuard::cause(self.client(), fault, network.as_ref()).await
    }

    /// The checked name of the only network that this handle concerns.
    fn network(&self) -> Result<Option<Name>> {
        self.network.as_deref().map(Name::new).transpose()
    }

    /// The checked name of a member; an error if there is no such member.
    pub(super) fn member(&self, vm: impl AsRef<str>) -> Result<Name> {
        Name::new(self.vm(vm.as_ref())?.name())
    }

    pub(super) fn client(&self) -> Client {
        self.engine().client(&self.inner.name)
    }
}

pub(super) fn with_itself(vm: &Name) -> Error {
    Error::new(ErrorKind::InvalidSpec, "there is no network between a machine and itself")
        .vm(vm.as_str())
        .hint("name two members")
}
