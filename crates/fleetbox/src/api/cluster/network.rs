//! The methods of [`Cluster`] that inject and heal network faults, and that count or capture traffic.
//!
//! Each method validates its arguments, resolves labels to VM names, and sends a request to the holder, the process
//! that runs the cluster's network. The holder implements the faults. It only exists while a member is running, so
//! the methods that list or heal faults treat a missing holder as a network without faults.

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

/// Network fault injection. Each fault lasts until its [`FaultGuard`] is healed or dropped. Faults do not affect
/// traffic between the host and the guests (SSH, connections, copies) or the resolution of member names.
///
/// These methods fail up front with [`ErrorKind::NotFound`] if a member is unknown (the hint suggests the closest
/// name), and with [`ErrorKind::NotRunning`] if a member is not running. A cut takes effect immediately, even on open
/// connections, although frames already in flight on a slow link still arrive. If the kernel cannot apply a cut with
/// nftables, a relay in the holder applies it instead.
impl Cluster {
    /// Returns a handle whose network faults and captures apply to only one network. In all other respects, it behaves
    /// like the original handle.
    ///
    /// `network` is an extra network created with [`VmBuilder::nic`](crate::VmBuilder::nic), or `main`, which connects
    /// all members. Injecting a fault fails with [`ErrorKind::NotFound`] if a member involved is not on that network.
    /// On an extra network, [`Cluster::egress`] fails with [`ErrorKind::InvalidSpec`], because extra networks carry no
    /// outbound traffic.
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
    /// // … the majority keeps working …
    /// split.heal().await
    /// # }
    /// ```
    pub async fn partition<G, M>(&self, groups: G) -> Result<FaultGuard>
    where
        G: IntoIterator<Item = M>,
        M: IntoIterator<Item: AsRef<str>>,
    {
        let refused = |message: String| {
            Error::refused(message, "list two or more non-empty groups with no members in common")
        };
        let mut checked_groups: Vec<Vec<String>> = Vec::new();
        for group in groups {
            let mut members: Vec<String> = Vec::new();
            for vm in group {
                // Compare VM names, because the caller may refer to one member by both its name and its label.
                let vm = String::from(self.member_name(vm)?);
                let is_in_earlier_group =
                    checked_groups.iter().any(|earlier| earlier.contains(&vm));
                if is_in_earlier_group || members.contains(&vm) {
                    return Err(refused(format!("{vm} is in the partition twice")));
                }
                members.push(vm);
            }
            if members.is_empty() {
                return Err(refused("a partition group is empty".to_owned()));
            }
            checked_groups.push(members);
        }
        if checked_groups.len() < 2 {
            return Err(refused("a partition needs at least two groups".to_owned()));
        }
        self.inject_fault(FaultKind::Partition { groups: checked_groups }).await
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
        let from = self.member_name(from)?;
        let to = self.member_name(to)?;
        if from == to {
            return Err(same_member_error(&from));
        }
        self.inject_fault(FaultKind::Cut { from: from.into(), to: to.into() }).await
    }

    /// Cuts a member off from all other members, including those that are added later, and from everything outside the
    /// cluster. Its connections to the outside are reset, and names outside the cluster do not resolve for it.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if the member is unknown, or [`ErrorKind::NotRunning`] if it is not running.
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
        let vm = self.member_name(vm)?.into();
        self.inject_fault(FaultKind::Isolate { vm }).await
    }

    /// Returns a builder for impairing a member's traffic with other members and the outside world, but not with the
    /// host. If two members both have impaired links, both impairments apply to the traffic between them.
    pub fn link(&self, vm: impl AsRef<str>) -> Link {
        Link::new(self.clone(), vm.as_ref(), None)
    }

    /// Returns a builder for impairing the link between two members. Their other traffic is not affected.
    pub fn link_between(&self, one: impl AsRef<str>, other: impl AsRef<str>) -> Link {
        Link::new(self.clone(), one.as_ref(), Some(other.as_ref()))
    }

    /// Sets the policy for outbound traffic from all members.
    ///
    /// If several policies apply to a member, the newest wins, except that a [per-member policy](Cluster::egress_of)
    /// takes precedence over cluster-wide ones. Open connections to blocked destinations are reset, and blocked names
    /// stop resolving. Once the fault is healed, each member returns to its
    /// [`VmBuilder::egress`](crate::VmBuilder::egress) policy.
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
        // This only validates the destinations. The holder gets the policy as it was written.
        CheckedEgress::try_from(&policy)?;
        self.inject_fault(FaultKind::Egress { vm: None, policy }).await
    }

    /// [`Cluster::egress`] for one member.
    ///
    /// # Errors
    /// Same as [`Cluster::egress`].
    pub async fn egress_of(&self, vm: impl AsRef<str>, policy: Egress) -> Result<FaultGuard> {
        CheckedEgress::try_from(&policy)?;
        let vm = Some(self.member_name(vm)?.into());
        self.inject_fault(FaultKind::Egress { vm, policy }).await
    }

    /// Heals all network faults injected by any process, including [kept](FaultGuard::keep) faults. Does nothing if
    /// there are none. To heal disk faults, use [`Vm::heal_disk`](crate::Vm::heal_disk).
    ///
    /// # Errors
    /// Fails if the holder does not respond or cannot restore the network.
    pub async fn heal(&self) -> Result<()> {
        match self.client().heal(FaultFilter::Network).await {
            Err(e) if e.kind() == ErrorKind::NotRunning => Ok(()),
            healed => healed,
        }
    }

    /// Returns the active faults injected by any process, oldest first.
    ///
    /// # Errors
    /// Fails if the holder does not respond.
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

    /// Returns frame counters for the NICs of running members: frames transferred, lost at the NIC, and dropped by the
    /// gateway. Frames discarded by an injected fault do not count as lost or dropped.
    ///
    /// # Errors
    /// Fails if the holder does not respond.
    ///
    /// ```no_run
    /// # async fn example(cluster: fleetbox::Cluster) -> fleetbox::Result<()> {
    /// for nic in cluster.traffic().await? {
    ///     println!("{} sent {} frames on {}", nic.vm, nic.sent, nic.network);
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

    /// Captures every frame on the cluster's main network to a pcapng file, including traffic with the host. Use
    /// [`Cluster::on_network`] to capture a different network.
    ///
    /// Frames are recorded as they enter the network. The file therefore includes frames that a cut drops later, but
    /// not frames lost on the sender's impaired link. Otherwise, this behaves like [`Vm::capture`](crate::Vm::capture).
    ///
    /// # Errors
    /// [`ErrorKind::NotRunning`] if no member is running, or any error from [`Vm::capture`](crate::Vm::capture).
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
        // A test lists its capture files in its *transcript*, the record of its commands. All members share that
        // record, and only they refer to it, so go through the first one.
        if let Some(vm) = self.vms().first() {
            vm.session().note_capture(path.as_ref());
        }
        // `None` captures all members instead of one.
        Capture::to_path(&self.client(), (None, self.network()?.as_ref()), path.as_ref()).await
    }

    /// Like [`Cluster::capture`], but writes to an open file or pipe.
    ///
    /// # Errors
    /// Same as [`Cluster::capture`].
    pub async fn capture_to(&self, file: impl AsFd) -> Result<Capture> {
        Capture::to_file(&self.client(), (None, self.network()?.as_ref()), file.as_fd()).await
    }

    /// Asks the holder to inject a validated fault, on this handle's network if it is restricted to one.
    pub(super) async fn inject_fault(&self, fault: FaultKind) -> Result<FaultGuard> {
        let mut network = self.network()?;
        if let FaultKind::Egress { .. } = fault
            && let Some(name) = &network
        {
            // Only the main network carries outbound traffic. A policy for that network is the same as one for the
            // whole cluster, and a policy for any other would have no effect.
            if name.as_str() != MAIN_NETWORK {
                let message = format!("the network {name} cannot have an egress policy");
                return Err(Error::refused(message, "set the policy on the cluster itself"));
            }
            network = None;
        }
        FaultGuard::cause(self.client(), fault, network.as_ref()).await
    }

    /// Validates and returns the network name that was passed to [`Cluster::on_network`], if any.
    fn network(&self) -> Result<Option<Name>> {
        self.network.as_deref().map(Name::new).transpose()
    }

    /// Resolves a member's name, label or alias to its VM name. Fails if there is no such member.
    pub(super) fn member_name(&self, vm: impl AsRef<str>) -> Result<Name> {
        Name::new(self.vm(vm.as_ref())?.name())
    }

    /// Returns a client for the cluster's holder.
    pub(crate) fn client(&self) -> Client {
        self.engine().client(&self.inner.name)
    }
}

pub(super) fn same_member_error(vm: &Name) -> Error {
    Error::new(ErrorKind::InvalidSpec, "there is no network between a VM and itself")
        .vm(vm.as_str())
        .hint("name two different members")
}
