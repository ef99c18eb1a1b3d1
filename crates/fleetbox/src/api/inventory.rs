//! Finds and lists the VMs, clusters, snapshots and images of a [`Host`], and cleans up its state directory. The free
//! functions do the same on the default host.
//!
//! A `Host` can be a pool of several hosts. `HostPool::locate` finds the host that stores a name, and
//! `HostPool::gather` collects the items of all hosts. Each result keeps its host's *engine*, the object that manages
//! that host's state directory, for later calls. `gather` prints a notice for each host that does not answer, and only
//! fails if none does. `now` blocks on a future, for the synchronous functions.

use std::path::PathBuf;

use super::cluster::Cluster;
use super::host::Host;
use super::snapshot::Snapshot;
use super::unusable::Unusable;
use super::vm::Vm;
use super::vm::info::{VmInfo, vm_info};
use crate::base::error::Result;
use crate::engine::pool::{Gathered, OnHost};
use crate::engine::{Engine, HostPool, now};
use crate::model::check::Requirement;
use crate::model::image::ImageInfo;
use crate::model::spec::Name;

#[cfg(doc)]
use crate::ErrorKind;

impl Host {
    /// [`Vm::find`] on this host.
    pub async fn find(&self, name: &str) -> Result<Vm> {
        Vm::find_on(&self.0, &Name::new(name)?).await
    }

    /// [`Cluster::find`] on this host.
    pub async fn find_cluster(&self, name: &str) -> Result<Cluster> {
        Cluster::on(&self.0, name).await
    }

    /// [`Snapshot::find`] on this host.
    pub async fn find_snapshot(&self, name: &str) -> Result<Snapshot> {
        Snapshot::on(&self.0, name).await
    }

    /// [`resolve`] on this host.
    pub async fn resolve(&self, name: &str) -> Result<Vec<Vm>> {
        let OnHost { engine, value: records } =
            self.0.locate(&Name::new(name)?, Engine::resolve).await?;
        records.into_iter().map(|record| Vm::found(&engine, record)).collect()
    }

    /// [`list`] on this host.
    pub async fn list(&self) -> Result<Vec<Result<VmInfo>>> {
        let Gathered { items, failures } = self.0.gather(Engine::list).await?;
        let vms = items.into_iter().map(|listed| {
            let (record, status) = listed.value?;
            Ok(vm_info(&record, status.as_ref()).on_host(listed.engine.host_name()))
        });
        // A host that did not respond becomes an entry, so that a partial list cannot pass for a complete one.
        let host_errors = failures.into_iter().map(Err);
        Ok(vms.chain(host_errors).collect())
    }

    /// [`snapshots`] on this host.
    pub async fn snapshots(&self) -> Result<Vec<Result<Snapshot>>> {
        let Gathered { items, failures } = self.0.gather(Engine::snapshots).await?;
        let snapshots = items.into_iter().map(|listed| {
            let (id, record) = listed.value?;
            Ok(Snapshot::from_record(&listed.engine, id, record))
        });
        let host_errors = failures.into_iter().map(Err);
        Ok(snapshots.chain(host_errors).collect())
    }

    /// [`images::list`](crate::images::list) on this host.
    pub async fn images(&self) -> Result<Vec<ImageInfo>> {
        self.0.images().await
    }

    /// [`unusable`] on this host.
    pub async fn unusable(&self) -> Result<Vec<Unusable>> {
        let found = self.0.gather(Engine::unusable).await?.items;
        Ok(found.into_iter().map(|entry| Unusable::from_entry(entry.engine, entry.value)).collect())
    }

    /// [`prune`] on this host.
    pub async fn prune(&self) -> Result<Vec<PathBuf>> {
        let removed = self.0.gather(Engine::prune).await?.items;
        Ok(removed.into_iter().map(|path| path.value).collect())
    }
}

/// Lists the items in the state directory that cannot be used.
///
/// # Errors
/// Fails if the state directory cannot be read.
///
/// ```no_run
/// # async fn example() -> fleetbox::Result<()> {
/// for found in fleetbox::unusable()? {
///     println!("{}: {}", found.name, found.error);
///     if found.kind == fleetbox::UnusableKind::Golden {
///         found.remove().await?;
///     }
/// }
/// # Ok(())
/// # }
/// ```
pub fn unusable() -> Result<Vec<Unusable>> {
    now(Host::from_env()?.unusable())
}

/// Cleans up after killed processes, and returns the paths that it removed from the state directory.
///
/// This removes stale sockets, partly created or partly removed VMs, ephemeral VMs whose holder is gone, members left
/// over from abandoned cluster starts, empty clusters, stale memory reservations, incomplete images, and
/// [unusable](crate::unusable) golden snapshots that have not been used for a week.
///
/// There is usually nothing to remove. The *holder* is the process that runs a cluster's VMs, and its *warden* is its
/// parent process. The kernel kills a dead holder's VMs and removes its interfaces. The holder cleans up when it exits,
/// its warden cleans up if it is killed, and the `fleetbox` command cleans up before it inspects VMs. Leftovers only
/// remain if both the holder and the warden were killed. Stopped VMs and files in use by a running process are left
/// alone.
///
/// # Errors
/// Fails if the state directory cannot be read, or something in it cannot be removed.
///
/// ```no_run
/// # async fn example() -> fleetbox::Result<()> {
/// for path in fleetbox::prune().await? {
///     println!("removed {}", path.display());
/// }
/// # Ok(())
/// # }
/// ```
pub async fn prune() -> Result<Vec<PathBuf>> {
    Host::from_env()?.prune().await
}

/// Returns whether native-architecture guests can use KVM, that is, whether
/// [`VmBuilder::nested_virt`](crate::VmBuilder::nested_virt) can succeed on this host.
///
/// x86-64 guests can use KVM even if the host cannot, because QEMU emulates the virtualization extension, but nested
/// guests are then very slow. If the host does use KVM, its module must allow nesting. That has always been the default
/// on AMD, and is the default on Intel since Linux 4.20. aarch64 guests can only use KVM on a Mac with an M3 or later
/// and macOS 15 or later.
///
/// ```
/// if !fleetbox::nested_virt_supported() {
///     println!("nested virtualization is not available");
/// }
/// ```
#[must_use]
pub fn nested_virt_supported() -> bool {
    any_default_host_meets(&[Requirement::Nested])
}

/// Like [`nested_virt_supported`], but false if the guests would be emulated. In a test, use `requires(kvm, nested)`.
#[must_use]
pub fn hardware_nested_virt_supported() -> bool {
    any_default_host_meets(&[Requirement::Kvm, Requirement::Nested])
}

fn any_default_host_meets(requirements: &[Requirement]) -> bool {
    let Ok(pool) = HostPool::from_env() else { return false };
    now(pool.any_meets(requirements))
}

/// Lists all VMs in the state directory, sorted by cluster and name.
///
/// A VM's entry is an error if its record is unreadable or its holder does not respond. Use
/// [`unusable`](crate::unusable) to remove VMs with unreadable records. With several hosts, the list ends with an error
/// for each host that did not respond.
///
/// # Errors
/// Fails if the state directory cannot be read.
///
/// ```no_run
/// # async fn example() -> fleetbox::Result<()> {
/// for vm in fleetbox::list().await? {
///     let vm = vm?;
///     println!("{} {}", vm.name, vm.state);
/// }
/// # Ok(())
/// # }
/// ```
pub async fn list() -> Result<Vec<Result<VmInfo>>> {
    Host::from_env()?.list().await
}

/// Resolves a name to the VM with that exact name or, failing that, to all members of the cluster with that name.
///
/// # Errors
/// [`ErrorKind::NotFound`](crate::ErrorKind::NotFound) if there is neither. The hint suggests the closest names.
pub fn resolve(name: &str) -> Result<Vec<Vm>> {
    now(Host::from_env()?.resolve(name))
}

/// Lists all snapshots in the state directory: named snapshots first, then golden snapshots.
///
/// A named snapshot's entry is an error if its record is unreadable. Unusable golden snapshots are omitted.
/// [`unusable`](crate::unusable) lists both.
///
/// # Errors
/// Fails if the state directory itself cannot be read.
///
/// ```no_run
/// # fn example() -> fleetbox::Result<()> {
/// for snapshot in fleetbox::snapshots()? {
///     let snapshot = snapshot?;
///     println!("{} {} bytes", snapshot.name(), snapshot.disk_bytes()?);
/// }
/// # Ok(())
/// # }
/// ```
pub fn snapshots() -> Result<Vec<Result<Snapshot>>> {
    now(Host::from_env()?.snapshots())
}
