//! Plain data about ports, shared by the kernel network and the switch. A port is where a guest's NIC attaches.

use std::net::Ipv4Addr;

use crate::model::address::Mac;

/// A port, and the addresses of the NIC that is attached to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Port {
    /// The port's number. On the kernel network, it also identifies the tap.
    pub tap: u32,
    pub mac: Mac,
    pub address: Ipv4Addr,
    /// Whether the guest may also send from other source addresses (`allow_foreign_senders`).
    pub open: bool,
}

/// A port's traffic counters.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct PortCounts {
    /// The frames that the guest sent.
    pub sent: u64,
    /// The frames sent to the guest.
    pub received: u64,
    /// The frames that were lost because the guest did not read them.
    pub lost: u64,
    /// The guest's packets that the gateway had no room for.
    pub dropped: u64,
}

/// Where a capture takes its frames from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CapturePoint {
    /// The port with this number.
    Port(u32),
    /// The network with this number.
    Network(u8),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PortChange {
    Add,
    Remove,
}
