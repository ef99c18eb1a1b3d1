//! Defines the records that describe VMs and snapshots in the state directory. `store` reads and writes them as JSON.
//!
//! A VM's record contains its spec and everything that was decided when it was created, such as its addresses, image
//! and backend. A snapshot's record contains a copy of each saved VM's record, and what is needed to verify that the
//! snapshot can be restored.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::agent::AgentState;
use super::disk::PlacedDisk;
use super::file_name;
use super::machine::Backend;
use super::nic::{self, PlacedNic};
use super::spec::{Name, VmSpec, is_default};

/// The stored description of a VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VmRecord {
    pub format: u32,
    pub name: Name,
    pub cluster: Name,
    /// The member's index in its cluster, which determines its IP and MAC addresses.
    pub index: usize,
    pub address: Ipv4Addr,
    pub mac: String,
    /// The network number of each extra NIC, in the order of [`VmSpec::nics`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub networks: Vec<u8>,
    /// The MAC address of the NIC by which a Mac reaches it directly, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_mac: Option<String>,
    pub user: String,
    #[serde(flatten)]
    pub spec: VmSpec,
    pub backend: Backend,
    #[serde(default, skip_serializing_if = "is_default")]
    pub agent: AgentState,
    /// The raw image that the disk is based on.
    pub image_path: PathBuf,
    /// Shows, without reading the file, whether the image at `image_path` has changed.
    pub image_stamp: ImageStamp,
    #[serde(deserialize_with = "file_name::read")]
    /// Identifies the image's content. Caches, such as the one for its extracted kernel, use this as their key.
    pub image_digest: String,
    /// The guest's public host key, which is set before its first boot.
    pub host_key: String,
    /// The layers between the disk and the image, as files in the member's directory. Each is based on the next, and
    /// the last one on the image. Empty if the disk is based on the image directly.
    #[serde(deserialize_with = "file_name::read")]
    pub layers: Vec<String>,
    /// The current extra disks, including detached ones.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub placed_disks: Vec<PlacedDisk>,
    /// Additional names by which the other members can resolve this VM.
    pub aliases: Vec<Name>,
    /// The VM's short name within its test, such as `web`. Unlike `name`, it need not be unique on the host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub label: Option<Name>,
    /// The snapshot that the VM was last saved in or forked from.
    pub snapshot: Option<SnapshotMemberId>,
    /// The machine-id(5) that the guest was given, if it did not choose one itself.
    pub machine_id: Option<String>,
    /// Whether the disk is removed when the VM is.
    pub ephemeral: bool,
    /// Whether the VM only runs in order to be saved as a *golden snapshot*, from which VMs with the same configuration
    /// are restored instead of booting.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub golden: bool,
    /// The time in UTC, in the format of RFC 3339.
    pub created_at: String,
}

/// Identifies one VM in a named snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SnapshotMemberId {
    pub snapshot: Name,
    /// The VM's name in the snapshot.
    pub vm: Name,
}

/// A file's size and modification time. They reveal whether an image has changed since overlays were based on it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ImageStamp {
    pub size_bytes: u64,
    pub modified_ns: u64,
}

impl VmRecord {
    /// Whether the guest uses a lean boot, with fleetbox's own init in place of systemd and cloud-init. A VM of the
    /// fake backend, which fleetbox's own tests use, has no guest, so it never does.
    pub(crate) fn is_lean(&self) -> bool {
        self.spec.kernel.lean && self.backend.capabilities().guest
    }

    pub(crate) fn id(&self) -> VmId {
        VmId { cluster: self.cluster.clone(), name: self.name.clone() }
    }

    /// Returns the extra NICs with their addresses.
    pub(crate) fn nics(&self) -> Vec<PlacedNic> {
        nic::placed(self.address, &self.spec.nics, &self.networks)
    }

    /// The guest's host name, and the VM's name in messages.
    pub(crate) fn label(&self) -> &Name {
        self.label.as_ref().unwrap_or(&self.name)
    }

    /// Returns a phrase for error hints that tells the user where to find the console output of a failed boot.
    pub(crate) fn console_log_hint(&self) -> String {
        if self.ephemeral {
            return "the console above (the log is deleted with the VM, but a test's failure bundle keeps a \
                copy)".to_owned();
        }
        format!("`fleetbox logs {}`", self.name)
    }

    pub(crate) fn attached_disks(&self) -> impl Iterator<Item = &PlacedDisk> {
        self.placed_disks.iter().filter(|placed| placed.is_attached())
    }
}

/// The stored description of a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SnapshotRecord {
    pub format: u32,
    /// The cluster, if all of its members were saved together.
    pub cluster: Option<Name>,
    /// The time in UTC, in the format of RFC 3339.
    pub created_at: String,
    /// The VMs, sorted by their index.
    pub members: Vec<SavedMember>,
}

/// One VM of a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SavedMember {
    /// The VM's record when it was saved.
    pub record: VmRecord,
    /// The VM's disk and the layers below it, without the image, as files in the member's directory.
    #[serde(deserialize_with = "file_name::read")]
    pub layers: Vec<String>,
    /// The token that the snapshot helper is waiting for. That program in the guest gives a restored VM its new
    /// identity.
    pub token: String,
    /// The VMM and host that can restore it.
    pub maker: Maker,
    /// The stamp of the file that contains the guest's memory.
    pub memory: ImageStamp,
    /// The sha256 of the device state, in hexadecimal.
    pub device_digest: String,
    /// The sizes of its files, to detect truncation. Empty before format 3.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub file_sizes: BTreeMap<String, u64>,
    /// The public key that the guest accepts for logins. Unknown before format 3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub login_key: Option<String>,
}

/// The VMM, VM configuration and host with which a snapshot was created. Restoring it requires the same ones.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Maker {
    pub backend: Backend,
    /// The VMM's program: its path, size and modification time.
    pub program: String,
    /// The sha256 of the VM configuration that the VMM is given.
    pub machine: String,
    /// The host's processor and kernel, if guests depend on them.
    pub host: String,
}

impl Maker {
    /// Explains why this VMM and host cannot restore a snapshot that `saved` created. Returns `None` if they can.
    ///
    /// `machine` is compared last, because a digest cannot tell the user what has changed.
    pub(crate) fn differs(&self, saved: &Maker) -> Option<String> {
        if self.backend != saved.backend {
            Some(format!(
                "it was created with {}, but this host uses {}",
                saved.backend, self.backend
            ))
        } else if self.program != saved.program {
            Some(format!("the VMM is {}, but was {}", self.program, saved.program))
        } else if self.host != saved.host {
            Some(format!("the processor or kernel is {}, but was {}", self.host, saved.host))
        } else if self.machine != saved.machine {
            Some("the VMM would configure the VM differently".to_owned())
        } else {
            None
        }
    }
}

/// Identifies a VM on one host.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct VmId {
    pub cluster: Name,
    pub name: Name,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::machine::Backend;

    fn maker() -> Maker {
        Maker {
            backend: Backend::Qemu,
            program: "/qemu".into(),
            machine: "m".into(),
            host: String::new(),
        }
    }

    #[test]
    fn what_made_it_differs_in_words() {
        assert_eq!(maker().differs(&maker()), None);
        for (other, word) in [
            (Maker { backend: Backend::CloudHypervisor, ..maker() }, "cloud-hypervisor"),
            (Maker { program: "/other".into(), ..maker() }, "/other"),
            (Maker { machine: "n".into(), ..maker() }, "different"),
            (Maker { host: "cpu".into(), ..maker() }, "cpu"),
        ] {
            let why = maker().differs(&other).unwrap();
            assert!(why.contains(word), "{why}");
        }
    }
}
