//! Chooses a host for a test's VMs and starts them, either as new VMs or as forks of a snapshot.
//!
//! A fork is a VM restored from a snapshot, with a name of its own. A *setup* is a function that prepares VMs once, and
//! whose snapshot many tests share.

use super::machines::{Fleet, destroy};
use super::name::vm_name;
use crate::api::cluster::Cluster;
use crate::api::snapshot::Snapshot;
use crate::api::vm::builder::VmBuilder;
use crate::base::error::{Error, Result};
use crate::engine::{Engine, HostPool, now};
use crate::model::check::Requirement;
use crate::model::spec::Name;

/// The VMs to start.
#[derive(Clone)]
pub(super) struct TestStart {
    /// The options that all members of the cluster share, including any that the test adds later; `None` for one VM
    /// without a cluster.
    pub every: Option<VmBuilder>,
    pub members: Vec<VmBuilder>,
    /// The snapshot to fork. It contains one VM for each of `members`, in the same order.
    pub from: Option<Snapshot>,
}

impl TestStart {
    fn hosts(&self) -> Result<HostPool> {
        self.members.first().map_or_else(HostPool::from_env, VmBuilder::hosts)
    }

    /// The host that the test was placed on.
    pub(super) fn engine(&self) -> Result<Engine> {
        self.hosts()?.single().ok_or_else(|| {
            Error::refused(
                "the test's VMs are assigned to different hosts",
                "set one host for the whole test",
            )
        })
    }

    /// Chooses one host for the test's requirements, its setup and its VMs.
    pub(super) fn choose_host(self, requirements: &[Requirement]) -> Result<Self> {
        let requests: Result<Vec<_>> = self.members.iter().map(VmBuilder::request).collect();
        // If the test's options are invalid, or its VMs disagree on their hosts, no host is chosen, and starting the
        // VMs reports the error.
        let Ok(hosts) = self.hosts() else { return Ok(self) };
        if !self.members.iter().all(|member| member.hosts().is_ok_and(|own| own == hosts)) {
            return Ok(self);
        }
        let host = match (&self.from, requests) {
            // A snapshot can only be forked on the host that stores it.
            (Some(snapshot), _) => snapshot.engine.clone(),
            // `now` blocks until the host is chosen. The empty list is for the names of existing VMs, and a test has
            // none yet.
            (None, Ok(requests)) => now(hosts.place(&[], &requests, requirements))?,
            (None, Err(_)) => return Ok(self),
        };
        Ok(self.on(&host))
    }

    /// Assigns all VMs to this host.
    pub(super) fn on(self, host: &Engine) -> Self {
        Self {
            every: self.every.map(|it| it.on(host)),
            members: self.members.into_iter().map(|it| it.on(host)).collect(),
            from: self.from,
        }
    }

    /// Describes forks of a snapshot of these same VMs. Their options are dropped, since the saved VMs were made with
    /// them.
    pub(super) fn forked(&self, from: Snapshot) -> Self {
        let members = self.members.iter().cloned().map(VmBuilder::without_options).collect();
        Self { every: self.every.clone(), members, from: Some(from) }
    }

    /// Like `forked`, for the snapshot of a setup. Its guests had to accept an SSH login before they were saved, so the
    /// forks skip that check when they start.
    pub(super) fn forked_from_setup(&self, from: Snapshot) -> Self {
        let mut forks = self.forked(from);
        forks.members = forks.members.into_iter().map(VmBuilder::trusting_login).collect();
        forks
    }

    /// Fills the caches that later starts use. Forks of a snapshot need no preparation.
    pub(super) async fn make_ready(&self) -> Result<()> {
        if self.from.is_none()
            && self.members.iter().any(|member| member.container_spec().is_some())
        {
            // A container's snapshots are only cached as part of a real start, so start the VMs and destroy them again.
            return destroy(Box::pin(self.fleet("warm")).await?.vms()).await;
        }
        for member in self.members.iter().filter(|_| self.from.is_none()) {
            member.make_ready(None).await?;
        }
        Ok(())
    }

    /// Starts the VMs under unique names derived from the test's name.
    pub(super) async fn fleet(&self, test: &str) -> Result<Fleet> {
        let name = vm_name(test)?;
        let Some(every) = &self.every else {
            return self.member(0, &name)?.start().await.map(Fleet::Vm);
        };
        let mut cluster = Cluster::builder(&name).size(self.members.len()).every(|_| every.clone());
        for index in 0..self.members.len() {
            let name = format!("{name}-{}", index + 1);
            let member = self.member(index, &name)?;
            cluster = cluster.member(name, move |_| member.clone());
        }
        cluster.start().await.map(Fleet::Cluster)
    }

    /// The builder for one VM. A fork keeps the saved VM's index in the cluster, which determines its address.
    fn member(&self, index: usize, name: &str) -> Result<VmBuilder> {
        let builder = self.members[index].named(&Name::new(name)?);
        let Some(snapshot) = &self.from else { return Ok(builder) };
        let saved = &snapshot.record().members[index].record;
        // `via` says whether commands reach the guest over SSH or through the guest agent.
        let builder = builder.default_via(snapshot.via);
        Ok(builder.restored(&saved.spec, snapshot.origin(&saved.name)?).at_index(saved.index))
    }
}
