//! Describes the network and disk faults that are active in a cluster. The holder (the process that runs a cluster's
//! VMs) injects them, and *heals* (ends) them.
//!
//! Users see these types, but they are also sent to and from the holder, which may be from another release. So their
//! serialized form must stay compatible, by the rules in `control::message`.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::egress::Egress;
use super::impairment::{DiskImpairment, Impairment};
use super::spec::Name;

/// A currently active fault.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct FaultInfo {
    /// The fault's ID within its cluster. IDs are not reused while any member is running.
    pub id: u64,
    /// The fault.
    #[serde(rename = "fault")]
    pub what: FaultKind,
    /// The network that the fault is restricted to (see [`Cluster::on_network`](crate::Cluster::on_network)), or `None`
    /// for all networks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<String>,
    /// Whether the fault was [kept](crate::FaultGuard::keep), so that it outlives the process that injected it.
    pub kept: bool,
    /// The time since the fault began.
    pub age: Duration,
}

/// Formats the fault on one line, using CLI syntax.
impl fmt::Display for FaultInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.what)?;
        if let Some(network) = &self.network {
            write!(f, " --network {network}")?;
        }
        Ok(())
    }
}

/// A network or disk fault and its parameters. `Display` formats it on one line, using CLI syntax.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "what", rename_all = "snake_case")]
#[non_exhaustive]
pub enum FaultKind {
    /// A one-way cut, injected by [`Cluster::cut`](crate::Cluster::cut).
    #[non_exhaustive]
    Cut {
        /// The sender whose frames are dropped.
        from: String,
        /// The VM that no longer receives the frames.
        to: String,
    },
    /// A network partition, injected by [`Cluster::partition`](crate::Cluster::partition).
    #[non_exhaustive]
    Partition {
        /// The groups of VMs. VMs in the same group can still reach each other.
        groups: Vec<Vec<String>>,
    },
    /// A VM cut off from the others by [`Cluster::isolate`](crate::Cluster::isolate).
    #[non_exhaustive]
    Isolate {
        /// The isolated VM.
        vm: String,
    },
    /// A link impaired by [`Cluster::link`](crate::Cluster::link) or
    /// [`Cluster::link_between`](crate::Cluster::link_between).
    #[non_exhaustive]
    Link {
        /// The affected VM.
        vm: String,
        /// The VM at the other end, or `None` for every destination except the host.
        peer: Option<String>,
        /// The link's impairment.
        impairment: Impairment,
        /// The seed for the impairment's random decisions.
        seed: u64,
    },
    /// A network cable disconnected by [`Vm::unplug`](crate::Vm::unplug).
    #[non_exhaustive]
    Unplug {
        /// The affected VM.
        vm: String,
        /// The network whose NICs are unplugged, or the MAC address of a single NIC.
        nic: String,
    },
    /// A slow or failing disk, injected through [`Vm::disk`](crate::Vm::disk).
    #[non_exhaustive]
    Disk {
        /// The affected VM.
        vm: String,
        /// The disk's impairment.
        disk: DiskImpairment,
        /// The name of an extra disk, or `None` for the root disk.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        name: Option<String>,
        /// The zero-based index of the affected controller, or `None` for all controllers.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        controller: Option<usize>,
    },
    /// An egress policy set by [`Cluster::egress`](crate::Cluster::egress).
    #[non_exhaustive]
    Egress {
        /// The VM that the policy applies to, or `None` for all members.
        vm: Option<String>,
        /// The allowed destinations.
        policy: Egress,
    },
}

impl FaultKind {
    /// The name of this kind: `cut`, `partition`, `isolate`, `link`, `unplug`, `egress` or `disk`.
    #[must_use]
    pub fn word(&self) -> &'static str {
        match self {
            Self::Cut { .. } => "cut",
            Self::Partition { .. } => "partition",
            Self::Isolate { .. } => "isolate",
            Self::Link { .. } => "link",
            Self::Unplug { .. } => "unplug",
            Self::Egress { .. } => "egress",
            Self::Disk { .. } => "disk",
        }
    }
}

impl fmt::Display for FaultKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cut { from, to } => write!(f, "cut {from} {to}"),
            Self::Partition { groups } => {
                let groups: Vec<String> = groups.iter().map(|group| group.join(",")).collect();
                write!(f, "partition {}", groups.join(" / "))
            }
            Self::Isolate { vm } => write!(f, "isolate {vm}"),
            Self::Link { vm, peer, impairment, seed } => {
                write!(f, "link {vm}")?;
                if let Some(peer) = peer {
                    write!(f, " {peer}")?;
                }
                write!(f, " {impairment} --seed {seed}")
            }
            Self::Unplug { vm, nic } => write!(f, "unplug {vm} {nic}"),
            Self::Disk { vm, disk, name, controller } => {
                write!(f, "disk {vm} {disk}")?;
                if let Some(name) = name {
                    write!(f, " --disk {name}")?;
                }
                if let Some(number) = controller {
                    write!(f, " --controller {number}")?;
                }
                Ok(())
            }
            Self::Egress { vm, policy } => {
                write!(f, "egress ")?;
                if let Some(vm) = vm {
                    write!(f, "{vm} ")?;
                }
                write!(f, "{policy}")
            }
        }
    }
}

/// Selects some of a cluster's active faults.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum FaultFilter {
    /// All faults except disk faults, as `Cluster::heal` needs. `Vm::heal_disk` heals those, one member at a time.
    Network,
    /// The disk faults of one member.
    Disk { vm: Name },
    /// The fault with this ID.
    One { id: u64 },
}

impl FaultFilter {
    /// Whether this filter selects `fault`, whose ID is `fault_id`.
    pub(crate) fn has(&self, fault_id: u64, fault: &FaultKind) -> bool {
        match self {
            Self::Network => !matches!(fault, FaultKind::Disk { .. }),
            Self::Disk { vm } => {
                matches!(fault, FaultKind::Disk { vm: affected, .. } if vm.as_str() == affected)
            }
            Self::One { id } => *id == fault_id,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fault_is_said_in_a_line() {
        let groups = vec![vec!["a".to_owned(), "b".to_owned()], vec!["c".to_owned()]];
        let impairment = Impairment {
            latency: Duration::from_millis(50),
            loss: 0.1,
            bandwidth_kbit_per_s: Some(10_000),
            ..Default::default()
        };
        for (fault, line) in [
            (FaultKind::Cut { from: "a".into(), to: "b".into() }, "cut a b"),
            (FaultKind::Partition { groups }, "partition a,b / c"),
            (
                FaultKind::Link { vm: "a".into(), peer: None, impairment, seed: 3 },
                "link a --latency 50ms --loss 10% --bandwidth 10mbit --seed 3",
            ),
        ] {
            assert_eq!(fault.to_string(), line);
        }
    }
}
