//! The local engine's operations for the host itself.
//!
//! Callers on other hosts run the same operations through `fleetbox serve`. A `Leased` result comes with a *lease*,
//! which keeps a resource reserved until the caller drops it.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use super::LocalEngine;
use crate::base::error::Result;
use crate::engine::answer::{HostOffer, Leased, UnusableEntry};
use crate::engine::launch::{admission, check, host_suitability};
use crate::engine::{doctor, keys, prune, unusable};
use crate::model::check::{Check, Requirement};
use crate::model::machine::{Backend, Capability};
use crate::model::request::StartRequest;
use crate::model::spec::{Arch, Name};
use crate::ssh::keys::{KeyKind, KeyPair};

impl LocalEngine {
    /// Does nothing. A remote caller uses it to connect.
    pub(in crate::engine) async fn greet(&self) -> Result<()> {
        Ok(())
    }

    /// Checks everything that VMs need on this host.
    pub(in crate::engine) async fn doctor(&self) -> Result<Vec<Check>> {
        Ok(doctor::check(&self.paths).await)
    }

    /// Why this host does not meet the requirement, or `None` if it does.
    pub(in crate::engine) async fn unmet(
        &self,
        requirement: Requirement,
    ) -> Result<Option<String>> {
        Ok(doctor::unmet(requirement))
    }

    /// Fails if no backend on this host has these capabilities.
    pub(in crate::engine) async fn check_needs(
        &self,
        backend: Option<Backend>,
        arch: Arch,
        needs: BTreeSet<Capability>,
    ) -> Result<()> {
        check::needs(backend, arch, &needs)
    }

    /// Removes what killed processes left behind, and returns the removed paths.
    pub(in crate::engine) async fn prune(&self) -> Result<Vec<PathBuf>> {
        prune::sweep_all(&self.paths.open()?)
    }

    /// Lists what is stored but cannot be used.
    pub(in crate::engine) async fn unusable(&self) -> Result<Vec<UnusableEntry>> {
        unusable::all(&self.paths.open()?)
    }

    /// The SSH key that logs in to this host's guests.
    pub(in crate::engine) async fn client_key(&self, kind: KeyKind) -> Result<KeyPair> {
        keys::installation_key(&self.paths.open()?, kind).map(Arc::unwrap_or_clone)
    }

    /// Tells a pool how well this host suits the VMs.
    pub(in crate::engine) async fn offer(
        &self,
        names: Vec<Name>,
        requests: Vec<StartRequest>,
    ) -> Result<HostOffer> {
        host_suitability::of(&self.paths.open()?, &names, &requests)
    }

    /// Reserves memory for an upcoming start, so that concurrent callers with several hosts do not all choose this one.
    /// Returns false if not enough is free.
    ///
    /// The reservation lasts until the lease is dropped, or until a start whose request carries this `name` takes it
    /// over.
    pub(in crate::engine) async fn claim_memory(
        &self,
        mib: u64,
        name: Option<Name>,
    ) -> Result<Leased<bool>> {
        let name = name.map_or_else(admission::new_claim_name, Ok)?;
        let claim = admission::claim(&self.paths.open()?, &name, mib)?;
        Ok(Leased::new(claim.is_some(), claim))
    }

    /// The cores that this process may use, less the load of the last minute. Without `/proc`, all of them count as idle.
    pub(in crate::engine) async fn idle_cores(&self) -> Result<usize> {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let averages = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
        let load = averages.split('.').next().and_then(|whole| whole.parse().ok());
        Ok(cores.saturating_sub(load.unwrap_or(0)))
    }
}
