//! Owns the description of a member's port, whatever carries its frames. It must not make one.

use std::net::Ipv4Addr;

use crate::model::address::Mac;

/// A port of the network, and its member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Port {
    /// The port's number. A network of the kernel has a tap with this number.
    pub tap: u32,
    pub mac: Mac,
    pub address: Ipv4Addr,
    /// Whether frames of other senders may come in at the port, too.
    pub open: bool,
}

/// How many frames passed a port.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct PortCounts {
    /// The frames that the guest sent.
    pub sent: u64,
    /// The frames for the guest.
    pub received: u64,
    /// The frames that the guest did not take.
    pub lost: u64,
    /// The guest's packets that the gateway had no room for.
    pub dropped: u64,
}

/// The place whose frames a capture gets.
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
