//! Owns [`VmInfo`] and [`State`]. It must not change anything.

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
        /// The VM runs; its guest may still be booting.
        Running = "running",
        /// The VM runs, but its CPUs are stopped until [`Vm::resume`](crate::Vm::resume).
        Paused = "paused",
        /// The VM does not run; its disk exists.
        Stopped = "stopped",
    }

    /// `running`, `paused` or `stopped`.
    pub fn as_str;
}

/// A VM's fixed properties and its state. `fleetbox ls --output json` prints its serialized form.
#[derive(Debug, Clone, Serialize)]
#[non_exhaustive]
pub struct VmInfo {
    /// The VM's name.
    pub name: String,
    /// The VM's cluster. A VM that was started alone has a cluster with its own name, without a trailing `-<digits>`.
    pub cluster: String,
    /// The VM's state when it was asked for.
    pub state: State,
    /// The VM's address in the cluster's network. It is the same at every start.
    pub address: Ipv4Addr,
    /// The address at which the host reaches the VM while it runs, if
    /// [`VmBuilder::host_routable`](crate::VmBuilder::host_routable) was set.
    pub host_address: Option<Ipv4Addr>,
    /// The image that the VM was created from, as the caller named it, without the credentials of a URL.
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
    /// The directories of the host that the guest sees.
    pub fixtures: Vec<Fixture>,
    /// The ports of the host's loopback that the guest reaches, in ascending order.
    pub host_ports: Vec<u16>,
    /// Whether the guest may send with addresses that are not its own
    /// ([`VmBuilder::allow_foreign_senders`](crate::VmBuilder::allow_foreign_senders)).
    pub allow_foreign_senders: bool,
    /// The destinations outside the cluster that the guest reaches ([`VmBuilder::egress`](crate::VmBuilder::egress)). A
    /// policy of [`Cluster::egress`](crate::Cluster::egress) that replaces it for a time is in
    /// [`Cluster::faults`](crate::Cluster::faults).
    pub egress: Egress,
    /// The network cards on further networks of the cluster ([`VmBuilder::nic`](crate::VmBuilder::nic)).
    pub nics: Vec<NicInfo>,
    /// The disks besides the root disk.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub disks: Vec<DiskInfo>,
    /// The live mounts.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub mounts: Vec<LiveMount>,
    /// The host's file with the kernel, unless the VM boots that of its image.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kernel: Option<PathBuf>,
    /// The firmware that was asked for.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub firmware: Option<Firmware>,
    /// Where the [stub for gdb](crate::VmBuilder::gdb) listens while the VM runs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gdb: Option<SocketAddr>,
    /// The backend that runs the VM, or ran it last.
    #[serde(skip)]
    pub backend: Backend,
    /// The guest's user that runs commands.
    #[serde(skip)]
    pub user: String,
    /// The time of the VM's creation in UTC, in the format of RFC 3339.
    pub created_at: String,
    /// The id of the holder's process while the VM runs, if that is a process of this host.
    #[serde(skip)]
    pub holder_pid: Option<u32>,
    /// The remote host or pod that has the VM; `None` for a local VM.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
}

impl VmInfo {
    /// Drops what only has a meaning on a remote host. A program would otherwise use it as a local address or process.
    pub(crate) fn on_host(self, host: Option<String>) -> Self {
        if host.is_none() {
            return self;
        }
        Self { host, host_address: None, gdb: None, holder_pid: None, ..self }
    }
}

/// A network card of a VM on a further network.
#[derive(Debug, Clone, Serialize)]
#[non_exhaustive]
pub struct NicInfo {
    /// The network's name.
    pub network: String,
    /// The VM's address there, unless the card has none.
    pub address: Option<Ipv4Addr>,
    /// The card's MAC address, by which the guest finds its interface.
    pub mac: String,
}

/// A disk that a VM has besides its root disk.
#[derive(Debug, Clone, Serialize)]
#[non_exhaustive]
pub struct DiskInfo {
    /// The disk's name.
    pub name: String,
    /// Its size as the guest sees it.
    pub size_bytes: u64,
    /// How it is connected.
    pub bus: Bus,
    /// Its path in the guest; `None` while it is detached.
    pub path: Option<String>,
}

impl DiskInfo {
    fn of(placed: &PlacedDisk) -> Self {
        let PlacedDisk { name, disk, size_bytes, .. } = placed;
        let path = placed.is_attached().then(|| disk.guest_path());
        Self { name: name.to_string(), size_bytes: *size_bytes, bus: disk.bus, path }
    }
}

impl NicInfo {
    pub(super) fn of(PlacedNic { network, mac, address, .. }: PlacedNic) -> Self {
        Self { network, address, mac }
    }
}

/// Joins the facts from a VM's record with its holder's status.
pub(crate) fn info(record: &VmRecord, status: Option<&HolderStatus>) -> VmInfo {
    let running = status.and_then(|status| status.running(&record.name));
    let state = match running {
        Some(member) if member.paused => State::Paused,
        Some(_) => State::Running,
        None => State::Stopped,
    };
    let holder_pid = running.and(status).and_then(|status| status.pid);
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
        fixtures: record.spec.fixtures.iter().filter_map(FixtureSpec::asked).collect(),
        nics: record.nics().into_iter().map(NicInfo::of).collect(),
        disks: record.placed_disks.iter().map(DiskInfo::of).collect(),
        mounts: record.spec.mounts.clone(),
        kernel: record.spec.kernel.file.clone(),
        firmware: record.spec.hardware.firmware,
        gdb: running.and_then(|member| member.gdb),
        user: record.user.clone(),
        created_at: record.created_at.clone(),
        holder_pid,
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
        assert_eq!(info(&record, None).image, "https://***@h/x.img?token=***");
    }
}
