//! Owns [`Host`], and the functions that stand for its methods on the default host.

use std::path::{Path, PathBuf};

use super::cluster::Cluster;
use super::snapshot::Snapshot;
use super::unusable::Unusable;
use super::vm::Vm;
use super::vm::info::{VmInfo, info};
use crate::base::error::Result;
use crate::engine::pool::{Gathered, OnHost};
use crate::engine::{Engine, HostPool, now};
use crate::model::check::{Check, Requirement, Verdict};
use crate::model::image::ImageInfo;
use crate::model::spec::Name;

#[cfg(doc)]
use crate::ErrorKind;

/// A state root, with the machines, snapshots and images in it. Calls that name no host, such as [`Vm::find`], use
/// [`Host::from_env`]. A handle is cheap to clone.
///
/// ```no_run
/// # async fn example() -> fleetbox::Result<()> {
/// let host = fleetbox::Host::at("/scratch/fleetbox")?;
/// let vm = fleetbox::Vm::builder("web").host(&host).start().await?;
/// assert_eq!(host.find("web").await?.address(), vm.address());
/// # Ok(()) }
/// ```
#[derive(Debug, Clone)]
pub struct Host(pub(crate) HostPool);

impl Host {
    /// The host that `FLEETBOX_HOST` names, or else this one with the state root `FLEETBOX_HOME` or `~/.fleetbox`.
    pub fn from_env() -> Result<Self> {
        HostPool::from_env().map(Self)
    }

    /// This host with another state root. The first start makes the directory.
    pub fn at(state_root: impl AsRef<Path>) -> Result<Self> {
        Ok(Self(HostPool::of(&Engine::at(state_root.as_ref())?)))
    }

    /// Connects to the engine at an address as in `FLEETBOX_HOST`: `ssh://[user@]host[:port]`, `k8s://[context/]namespace`, or `exec:` and a
    /// line of shell that runs `fleetbox serve --stdio`. For a list with commas, at least one host must answer.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidSetting`]; [`ErrorKind::HostUnreachable`]; [`ErrorKind::ProtocolMismatch`].
    pub async fn connect(address: &str) -> Result<Self> {
        let pool = HostPool::parse(address)?;
        pool.connect().await?;
        Ok(Self(pool))
    }

    /// [`Vm::find`] on this host.
    pub async fn find(&self, name: &str) -> Result<Vm> {
        let OnHost { engine, value: record } =
            self.0.locate(&Name::new(name)?, Engine::find).await?;
        Vm::found(&engine, record)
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
            Ok(info(&record, status.as_ref()).on_host(listed.engine.host_name()))
        });
        Ok(vms.chain(failures.into_iter().map(Err)).collect())
    }

    /// [`snapshots`] on this host.
    pub async fn snapshots(&self) -> Result<Vec<Result<Snapshot>>> {
        let Gathered { items, failures } = self.0.gather(Engine::snapshots).await?;
        let snapshots =
            items.into_iter().map(|listed| Ok(Snapshot::of(&listed.engine, listed.value?)));
        Ok(snapshots.chain(failures.into_iter().map(Err)).collect())
    }

    /// [`images::list`](crate::images::list) on this host.
    pub async fn images(&self) -> Result<Vec<ImageInfo>> {
        self.0.images().await
    }

    /// [`unusable`] on this host.
    pub async fn unusable(&self) -> Result<Vec<Unusable>> {
        let found = self.0.gather(Engine::unusable).await?.items;
        Ok(found.into_iter().map(|entry| Unusable::of(entry.engine, entry.value)).collect())
    }

    /// [`prune`] on this host.
    pub async fn prune(&self) -> Result<Vec<PathBuf>> {
        let removed = self.0.gather(Engine::prune).await?.items;
        Ok(removed.into_iter().map(|path| path.value).collect())
    }

    /// [`check`] on this host. In a list of hosts, the checks of each begin with one that is named `host`.
    pub async fn check(&self) -> Vec<Check> {
        self.0.doctor().await
    }
}

/// Lists what is stored in the state root but cannot be used.
///
/// # Errors
/// If the state root cannot be read.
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

/// Removes leftovers of killed processes from the state root: sockets without a listener, half-made or half-removed
/// VMs, ephemeral VMs whose holder is gone, members of clusters whose start was given up, clusters without members,
/// memory reserved for machines that are gone, half-made images, [unusable](crate::unusable) golden machines
/// that nothing has used for a week. Returns the paths it removed.
///
/// Usually there is nothing to remove: the kernel kills a dead holder's machines and removes its interfaces, the
/// holder cleans up when it ends, its warden does if the holder was killed, and the command `fleetbox` does before it
/// looks at machines. Leftovers remain only if holder and warden were killed. Files that a living process works on, and
/// VMs that are merely stopped, stay.
///
/// # Errors
/// If the state root cannot be read, or something in it cannot be removed.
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

/// Whether KVM can work inside guests of this host's architecture, that is, whether
/// [`VmBuilder::nested_virt`](crate::VmBuilder::nested_virt) can succeed on this host.
///
/// If the host has no KVM, x86-64 guests still can have it: QEMU emulates the processor's extension, and guests inside
/// the guest are slow twice over. If the host has KVM, its module must allow nesting, which is the default
/// since Linux 4.20 on Intel and always was on AMD. Guests for aarch64 have KVM only on a Mac with an M3 and macOS 15, or
/// later ones.
///
/// ```
/// if !fleetbox::nested_virt_supported() {
///     println!("no virtual machines inside virtual machines here");
/// }
/// ```
#[must_use]
pub fn nested_virt_supported() -> bool {
    HostPool::from_env().is_ok_and(|pool| now(pool.any_meets(&[Requirement::Nested])))
}

/// Like [`nested_virt_supported`], but false if the guests would be emulated. In a test, use `requires(kvm, nested)`.
#[must_use]
pub fn hardware_nested_virt_supported() -> bool {
    HostPool::from_env()
        .is_ok_and(|pool| now(pool.any_meets(&[Requirement::Kvm, Requirement::Nested])))
}

/// Lists all VMs of the state root, sorted by cluster and name.
///
/// If a VM's record cannot be read, or its holder does not answer, the list has an error in that VM's place.
/// [`unusable`](crate::unusable) can remove the former. With several hosts, the list ends with an error for each host that
/// did not answer.
///
/// # Errors
/// If the state root cannot be read.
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

/// Returns the VMs that a name stands for: the VM with exactly this name or, if there is none, all members of the
/// cluster with this name.
///
/// # Errors
/// [`ErrorKind::NotFound`](crate::ErrorKind::NotFound) if there is neither; the hint has the nearest names.
pub fn resolve(name: &str) -> Result<Vec<Vm>> {
    now(Host::from_env()?.resolve(name))
}

/// Lists all snapshots of this state root: those with a name, then the golden machines. If the record of a snapshot
/// with a name cannot be read, the list has the error in its place. Golden machines that cannot be used are left
/// out. [`unusable`](crate::unusable) has both.
///
/// # Errors
/// The state root itself cannot be read.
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

/// Checks everything that VMs need on this host, by using it: namespaces by creating them, KVM by running a few
/// instructions, each monitor by starting it in its sandbox. Takes about a second.
///
/// ```no_run
/// # async fn example() {
/// for check in fleetbox::host::check().await {
///     println!("{:<12} {:<8} {}", check.name, check.verdict.as_str(), check.detail);
/// }
/// # }
/// ```
pub async fn check() -> Vec<Check> {
    match Host::from_env() {
        Ok(host) => host.check().await,
        Err(e) => vec![Check::of("state", Verdict::Missing, Err(e))],
    }
}
