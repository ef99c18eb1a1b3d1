//! [`VmInfo`] and [`State`], the read-only description of a VM that `Vm::info` and `fleetbox ls` return.
//!
//! The configuration comes from the VM's stored record, and the state from its holder (the process that runs the
//! cluster's VMs). The serialized field names are the CLI's JSON output, so they must not change. Nothing here does
//! I/O.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use serde::Serialize;

use crate::base::untrusted::credentials::without_credentials;
use crate::base::words::words;
use crate::control::message::HolderStatus;
use crate::model::disk::{Bus, PlacedDisk};
use crate::model::egress::Egress;
use crate::model::fixture::{Fixture, FixtureSpec};
use crate::model::hardware::Firmware;
use crate::model::machine::Backend;
use crate::model::mount::LiveMount;
use crate::model::nic::PlacedNic;
use crate::model::record::VmRecord;
use crate::model::spec::Arch;

words! {
    /// The state of a VM.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize)]
    #[serde(rename_all = "lowercase")]
    #[non_exhaustive]
    pub enum State {
        /// The VM is running. The guest may still be booting.
        Running = "running",
        /// The VM's CPUs are paused until [`Vm::resume`](crate::Vm::resume).
        Paused = "paused",
        /// The VM is not running, but its disk still exists.
        Stopped = "stopped",
    }

    /// `running`, `paused` or `stopped`.
    pub fn as_str;
}

/// A VM's configuration and state. `fleetbox ls --output json` prints this type in serialized form.
///
/// ```no_run
/// # async fn example(vm: fleetbox::Vm) -> fleetbox::Result<()> {
/// let info = vm.info().await?;
/// println!("{} is {} at {}", info.name, info.state, info.address);
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone, Serialize)]
#[non_exhaustive]
pub struct VmInfo {
    /// The VM's name.
    pub name: String,
    /// The VM's cluster. For a standalone VM, this is the VM's name without any trailing `-<digits>`.
    pub cluster: String,
    /// The VM's state at the time of the query.
    pub state: State,
    /// The VM's address in the cluster's network. It is the same at every start.
    pub address: Ipv4Addr,
    /// The address at which the host can reach the VM while it runs, if
    /// [`VmBuilder::host_routable`](crate::VmBuilder::host_routable) was set.
    pub host_address: Option<Ipv4Addr>,
    /// The image that the VM was created from, as originally specified but with URL credentials removed.
    pub image: String,
    /// The guest's architecture.
    #[serde(skip)]
    pub arch: Arch,
    /// The number of virtual CPUs.
    pub cpus: u32,
    /// Memory in MiB.
    pub memory_mib: u32,
    /// Disk size in GiB.
    pub disk_gib: u32,
    /// Whether KVM is enabled inside the guest ([`VmBuilder::nested_virt`](crate::VmBuilder::nested_virt)).
    pub nested_virt: bool,
    /// Whether a power cut loses the writes that the guest did not flush
    /// ([`VmBuilder::durable`](crate::VmBuilder::durable)).
    pub durable: bool,
    /// The host directories provided to the guest as fixtures.
    pub fixtures: Vec<Fixture>,
    /// The host loopback ports exposed to the guest, in ascending order.
    pub host_ports: Vec<u16>,
    /// Whether the guest may send with addresses that are not its own
    /// ([`VmBuilder::allow_foreign_senders`](crate::VmBuilder::allow_foreign_senders)).
    pub allow_foreign_senders: bool,
    /// The policy for outbound traffic ([`VmBuilder::egress`](crate::VmBuilder::egress)). Temporary overrides from
    /// [`Cluster::egress`](crate::Cluster::egress) are listed by [`Cluster::faults`](crate::Cluster::faults) instead.
    pub egress: Egress,
    /// The NICs on extra networks of the cluster ([`VmBuilder::nic`](crate::VmBuilder::nic)).
    pub nics: Vec<NicInfo>,
    /// The extra disks.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub disks: Vec<DiskInfo>,
    /// The live mounts.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub mounts: Vec<LiveMount>,
    /// The host path of the custom kernel, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kernel: Option<PathBuf>,
    /// The requested firmware.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub firmware: Option<Firmware>,
    /// The address of the [gdb stub](crate::VmBuilder::gdb) while the VM is running.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gdb: Option<SocketAddr>,
    /// The backend that runs the VM, or ran it last.
    #[serde(skip)]
    pub backend: Backend,
    /// The guest user that commands run as.
    #[serde(skip)]
    pub user: String,
    /// When the VM was created, as an RFC 3339 timestamp in UTC.
    pub created_at: String,
    /// The holder's process ID, if the VM is running on the local host.
    #[serde(skip)]
    pub holder_pid: Option<u32>,
    /// The remote host or pod that the VM is on, or `None` for a local VM.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
}

impl VmInfo {
    /// Sets the host. For a remote host, this also clears the addresses and the process ID that are only valid there,
    /// because a program would use them as if they were local.
    pub(crate) fn on_host(self, host: Option<String>) -> Self {
        if host.is_none() {
            return self;
        }
        Self { host, host_address: None, gdb: None, holder_pid: None, ..self }
    }
}

/// A VM's NIC on an extra network.
#[derive(Debug, Clone, Serialize)]
#[non_exhaustive]
pub struct NicInfo {
    /// The network's name.
    pub network: String,
    /// The NIC's IP address, if it has one.
    pub address: Option<Ipv4Addr>,
    /// The NIC's MAC address, which identifies the interface in the guest.
    pub mac: String,
}

/// An extra disk that belongs to a VM.
#[derive(Debug, Clone, Serialize)]
#[non_exhaustive]
pub struct DiskInfo {
    /// The disk's name.
    pub name: String,
    /// Its size as the guest sees it.
    pub size_bytes: u64,
    /// The bus that the disk is attached to.
    pub bus: Bus,
    /// Its path in the guest; `None` while it is detached.
    pub path: Option<String>,
}

impl DiskInfo {
    fn from_placed(placed: &PlacedDisk) -> Self {
        let PlacedDisk { name, disk, size_bytes, .. } = placed;
        let path = placed.is_attached().then(|| disk.guest_path());
        Self { name: name.to_string(), size_bytes: *size_bytes, bus: disk.bus, path }
    }
}

impl NicInfo {
    pub(super) fn from_placed(PlacedNic { network, mac, address, .. }: PlacedNic) -> Self {
        Self { network, address, mac }
    }
}

/// Combines a VM's record with its holder's status, which is `None` if the cluster has no holder.
pub(crate) fn vm_info(record: &VmRecord, status: Option<&HolderStatus>) -> VmInfo {
    let running = status.and_then(|status| status.running(&record.name));
    let state = match running {
        Some(member) if member.paused => State::Paused,
        Some(_) => State::Running,
        None => State::Stopped,
    };
    // A stopped VM has no holder of its own, even if one is running for other members of its cluster.
    let holder_pid = if running.is_some() { status.and_then(|status| status.pid) } else { None };

    VmInfo {
        name: record.name.to_string(),
        cluster: record.cluster.to_string(),
        state,
        address: record.address,
        host_address: running.and_then(|member| member.host_address),
        image: without_credentials(&record.spec.image).into_owned(),
        arch: record.spec.arch,
        backend: record.backend,
        cpus: record.spec.cpus,
        memory_mib: record.spec.memory_mib,
        disk_gib: record.spec.disk_gib,
        nested_virt: record.spec.nested_virt,
        durable: record.spec.durable,
        host_ports: record.spec.host_ports.clone(),
        allow_foreign_senders: record.spec.allow_foreign_senders,
        egress: record.spec.egress.clone(),
        // `asked` leaves out the empty placeholder drives, which the user did not ask for.
        fixtures: record.spec.fixtures.iter().filter_map(FixtureSpec::asked).collect(),
        nics: record.nics().into_iter().map(NicInfo::from_placed).collect(),
        disks: record.placed_disks.iter().map(DiskInfo::from_placed).collect(),
        mounts: record.spec.mounts.clone(),
        kernel: record.spec.kernel.file.clone(),
        firmware: record.spec.hardware.firmware,
        gdb: running.and_then(|member| member.gdb),
        user: record.user.clone(),
        created_at: record.created_at.clone(),
        holder_pid,
        // The record does not know its host. The caller adds it with `on_host`.
        host: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::machine::Backend;
    use crate::model::spec::VmSpec;

    #[test]
    fn a_listing_shows_no_credentials() {
        let image = "https://me:word@h/x.img?token=1".to_owned();
        let spec = VmSpec { image, ..VmSpec::default() };
        let record = VmRecord::described(&spec, Backend::Qemu).unwrap();
        assert_eq!(vm_info(&record, None).image, "https://***@h/x.img?token=***");
    }
}
