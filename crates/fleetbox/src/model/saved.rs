//! Defines the plans that tell a backend how to save a running VM in a snapshot, and how to restore one.
//!
//! A restored guest wakes up with the host name, keys and addresses that it was saved with. A *snapshot helper*
//! therefore waits inside the guest while it is saved. After a restore, the holder (the process that runs a cluster's
//! VMs) sends the helper a new [`Identity`] to apply.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::model::address;
use crate::model::nic::PlacedNic;
use crate::model::spec::Name;

/// Where to save one running VM.
///
/// QEMU saves a VM by migrating it to a second VMM, which needs disks of its own but never runs the guest. The *spare*
/// files are for that VMM.
///
/// The directory for all files must already exist. So must `disk` and `spare`, as empty overlays on the same backing
/// file as the VM's own disk.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct SavePlan {
    pub vm: Name,
    /// The file for a byte-for-byte copy of the guest's memory.
    pub memory: PathBuf,
    /// The file for the rest of the VM's state.
    pub device: PathBuf,
    /// The disk that receives a copy of the VM's own overlay.
    pub disk: PathBuf,
    /// A scratch disk of the same size for the backend. The caller removes it.
    pub spare: PathBuf,
    /// The log of the VMMs that the backend starts in order to save.
    pub vmm_log: PathBuf,
    /// The token for the message that tells the snapshot helper to keep the guest's current identity.
    pub token: String,
    /// The destination and scratch disk for each attached extra disk.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub disks: Vec<DiskSave>,
    /// A scratch directory for the backend, if the VM has a TPM. The caller removes it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub spare_tpm: Option<PathBuf>,
}

/// The extension of a scratch file beside [`SavePlan::spare`], which the backend may use for firmware variables.
pub(crate) const SPARE_VARIABLES: &str = "fd";

/// Where to save one extra disk.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct DiskSave {
    pub name: Name,
    pub copy: PathBuf,
    pub spare: PathBuf,
}

/// The snapshot from which a VM is restored instead of booting.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Restore {
    /// The guest's memory. It is mapped privately, so the file is not written to.
    pub memory: PathBuf,
    pub device: PathBuf,
    pub identity: Identity,
    /// The drives that the guest has not read yet, in the order in which it must mount them.
    pub mounts: Vec<Mount>,
    /// Whether the guest's wall clock continues from the time of the snapshot, instead of being set to the present.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stays_in_past: bool,
}

/// A drive to mount in a guest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Mount {
    /// The drive's serial number, or the tag of a live mount.
    pub serial: String,
    /// The absolute path in the guest.
    pub path: String,
}

/// The identity that a restored guest gets instead of the one it was saved with.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Identity {
    /// The secret by which the snapshot helper in the guest recognizes valid messages.
    pub token: String,
    pub hostname: String,
    pub fqdn: String,
    /// The address that the guest's own names resolve to, if that is not a loopback address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub named_address: Option<Ipv4Addr>,
    /// 32 hexadecimal digits (machine-id(5)); with `None` the guest keeps its own.
    pub machine_id: Option<String>,
    #[serde(rename = "host_key_private")]
    pub host_key_private_openssh: String,
    pub host_key_public: String,
    pub nics: Vec<NicIdentity>,
    /// The IPv4 addresses of the members that were saved at the same instant and are restored together with this one.
    /// Connections to them stay open, including IPv6 connections.
    pub fellows: Vec<Ipv4Addr>,
    /// Whether the guest runs the snapshot helper of release 1d7dc80, which supports only one NIC and IPv4, and sends
    /// no final report.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_first_helper: bool,
}

/// The new addresses of one of a guest's interfaces, which is found by the MAC address that it was saved with.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct NicIdentity {
    pub mac: String,
    pub saved_mac: String,
    pub addresses: Vec<AddressIdentity>,
}

/// An IP address that replaces the `saved` address of an interface.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct AddressIdentity {
    pub address: IpAddr,
    pub saved: IpAddr,
    pub prefix_length: u8,
    /// The gateway of the interface's default route, if it has one.
    pub gateway: Option<IpAddr>,
}

impl NicIdentity {
    /// Creates the identity of the main NIC, which has the default routes. The arguments are its new and its saved
    /// addresses.
    pub(crate) fn primary(
        (mac, ipv4): (&str, Ipv4Addr),
        (saved_mac, saved_ipv4): (&str, Ipv4Addr),
    ) -> Self {
        let addresses = vec![
            AddressIdentity::ipv4(ipv4, saved_ipv4, Some(address::GATEWAY.into())),
            AddressIdentity::ipv6(ipv4, saved_ipv4, Some(address::GATEWAY6.into())),
        ];
        Self::new(mac, saved_mac, addresses)
    }

    /// Creates the identity of an extra NIC, which has no gateway and may have no IP addresses.
    pub(crate) fn further(nic: &PlacedNic, saved: &PlacedNic) -> Self {
        let mut addresses = Vec::new();
        if let Some(ipv4) = nic.address
            && let Some(saved_ipv4) = saved.address
        {
            addresses.push(AddressIdentity::ipv4(ipv4, saved_ipv4, None));
            addresses.push(AddressIdentity::ipv6(ipv4, saved_ipv4, None));
        }
        Self::new(&nic.mac, &saved.mac, addresses)
    }

    fn new(mac: &str, saved_mac: &str, addresses: Vec<AddressIdentity>) -> Self {
        // The snapshot helper compares these as text with the guest's MAC addresses, in lowercase.
        Self { mac: mac.to_ascii_lowercase(), saved_mac: saved_mac.to_ascii_lowercase(), addresses }
    }
}

impl AddressIdentity {
    fn ipv4(new: Ipv4Addr, saved: Ipv4Addr, gateway: Option<IpAddr>) -> Self {
        Self {
            address: new.into(),
            saved: saved.into(),
            prefix_length: address::PREFIX_LENGTH,
            gateway,
        }
    }

    /// Uses the IPv6 counterparts of the two IPv4 addresses.
    fn ipv6(new: Ipv4Addr, saved: Ipv4Addr, gateway: Option<IpAddr>) -> Self {
        Self {
            address: address::in_ipv6(new).into(),
            saved: address::in_ipv6(saved).into(),
            prefix_length: address::PREFIX_LENGTH6,
            gateway,
        }
    }
}

/// Omits the secrets: the token and the private host key.
impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { hostname, nics, .. } = self;
        f.debug_struct("Identity")
            .field("hostname", hostname)
            .field("nics", nics)
            .finish_non_exhaustive()
    }
}

#[cfg(any(test, feature = "unstable-fuzz"))]
impl Identity {
    /// An identity for tests that do not use it.
    pub(crate) fn sample() -> Self {
        Self {
            token: "token".into(),
            hostname: "web".into(),
            named_address: None,
            fqdn: "web.fleetbox.internal".into(),
            machine_id: None,
            host_key_private_openssh: String::new(),
            host_key_public: String::new(),
            nics: Vec::new(),
            fellows: Vec::new(),
            has_first_helper: false,
        }
    }
}
