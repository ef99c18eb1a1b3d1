//! The switch's forwarding decisions: source checks, the MAC table, cuts, and the queues of impaired links. It does no
//! I/O.
//!
//! Members' addresses are known in advance, and a normal port may only send from its own. An *open* port
//! (`allow_foreign_senders`) may use others too. So addresses are only learned on open ports, and unknown unicast is
//! only flooded to them.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::time::Duration;

use crate::holder::net::fault_config::NetworkFaultConfig;
use crate::holder::net::impairment::{
    DelayQueue, FrameDirection, SourceAddresses, unicast_host_request,
};
use crate::holder::net::port::Port;
use crate::model::address::{self, GATEWAY_MAC, HOST_MAC, Mac, network_of};

/// The size at which the MAC table stops learning, because a guest on an open port can invent any number of addresses.
const LEARNED_MAX: usize = 4096;

/// The members, their MAC addresses and the active faults.
#[derive(Debug, Default)]
pub(super) struct ForwardingTable {
    /// The addresses of the guest at each port, by port number (`tap`).
    members: BTreeMap<u32, Port>,
    /// The port behind each MAC address of each network.
    ports: HashMap<(u8, Mac), u32>,
    faults: NetworkFaultConfig,
    links: BTreeMap<u32, DelayQueue>,
}

/// The recipients of a frame.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum FrameTarget {
    Gateway,
    Port(u32),
    /// All other ports and the gateway.
    All,
    /// All open ports, because the destination is unknown and may be behind one of them.
    Open,
}

impl ForwardingTable {
    pub(super) fn add(&mut self, member: Port) {
        self.ports.insert((network_of(member.tap), member.mac), member.tap);
        self.members.insert(member.tap, member);
    }

    pub(super) fn remove(&mut self, port: u32) {
        self.members.remove(&port);
        self.ports.retain(|_, other| *other != port);
        self.links.remove(&port);
    }

    pub(super) fn member(&self, port: u32) -> Option<&Port> {
        self.members.get(&port)
    }

    /// The member with that IPv4 or IPv6 address.
    pub(super) fn member_at(&self, address: IpAddr) -> Option<&Port> {
        let is_at = |member: &&Port| {
            address == member.address || address == address::in_ipv6(member.address)
        };
        // Port numbers only grow. If a member has booted again before its old port was removed, the new port wins.
        self.members.values().rev().find(is_at)
    }

    /// Replaces the active faults. Frames that are already delayed still arrive when due, even if their fault has
    /// ended.
    pub(super) fn set(&mut self, faults: NetworkFaultConfig) {
        for (port, stages) in &faults.links {
            let link = self.links.entry(*port).or_insert_with(|| DelayQueue::new(Vec::new()));
            link.set(stages.clone());
        }
        // A healed link accepts no new frames, but its queue is kept if it still holds some.
        for (port, link) in &mut self.links {
            if !faults.links.contains_key(port) {
                link.set(Vec::new());
            }
        }
        self.links
            .retain(|port, link| faults.links.contains_key(port) || link.next_due().is_some());
        self.faults = faults;
    }

    /// Checks that the guest at `port` may send the frame, and learns its source address if the port is open.
    ///
    /// An ARP request or neighbour solicitation for the host or gateway is rewritten to unicast. Such requests are
    /// exempt from faults, so as broadcasts they could carry data to members that the guest is cut off from.
    pub(super) fn admit(&mut self, port: u32, frame: &mut [u8]) -> bool {
        let Some(member) = self.members.get(&port) else { return false };
        let sender = SourceAddresses { mac: member.mac, address: member.address };
        if member.open {
            let Some(from) = frame.get(6..12).and_then(|from| Mac::try_from(from).ok()) else {
                return false;
            };
            // Even an open port may not impersonate the host, the gateway or a member on a normal port. It may take
            // over an address from another open port, which happens when a bond fails over.
            let is_taken = |other: &u32| {
                *other != port && self.members.get(other).is_some_and(|member| !member.open)
            };
            if address::is_reserved_mac(from)
                || self.ports.get(&(network_of(port), from)).is_some_and(is_taken)
            {
                return false;
            }
            let key = (network_of(port), from);
            // A known address can still move when the table is full.
            if self.ports.len() < LEARNED_MAX || self.ports.contains_key(&key) {
                self.ports.insert(key, port);
            }
        } else if !sender.may_send(frame) {
            return false;
        }
        unicast_host_request(frame);
        true
    }

    /// Whether the frame is addressed to the gateway or the host, which exist only on the first network.
    pub(super) fn is_for_gateway(from: u32, frame: &[u8]) -> bool {
        network_of(from) == 0 && (frame.starts_with(&GATEWAY_MAC) || frame.starts_with(&HOST_MAC))
    }

    /// The recipients of a frame from that port.
    pub(super) fn target(&self, from: u32, frame: &[u8]) -> FrameTarget {
        let Some(to) = frame.first_chunk::<6>() else { return FrameTarget::Open };
        let network = network_of(from);
        if Self::is_for_gateway(from, frame) {
            return FrameTarget::Gateway;
        }
        let is_multicast = to[0] & 1 == 1;
        if is_multicast {
            return FrameTarget::All;
        }
        self.ports.get(&(network, *to)).map_or(FrameTarget::Open, |port| FrameTarget::Port(*port))
    }

    /// The ports that may send from addresses other than their own.
    pub(super) fn open_ports(&self) -> Vec<u32> {
        self.members.values().filter(|member| member.open).map(|member| member.tap).collect()
    }

    /// Whether frames may pass from one port to another. A *cut* blocks only one direction between two ports.
    pub(super) fn can_reach(&self, from: u32, to: u32) -> bool {
        let isolated = &self.faults.isolated;
        from != to
            && network_of(from) == network_of(to)
            && !self.faults.cuts.contains(&(from, to))
            && !isolated.contains(&from)
            && !isolated.contains(&to)
    }

    /// Whether the port's link has a fault, or still held delayed frames when the faults last changed.
    pub(super) fn is_impaired(&self, port: u32) -> bool {
        self.links.contains_key(&port)
    }

    /// Offers the frame to the port's link faults, and returns whether they took it. Unless they drop it, it comes back
    /// from [`ForwardingTable::pop_due`].
    pub(super) fn try_delay(
        &mut self,
        now: Duration,
        port: u32,
        direction: FrameDirection,
        frame: &[u8],
    ) -> bool {
        self.links.get_mut(&port).is_some_and(|link| link.offer(now, direction, frame))
    }

    pub(super) fn next_due(&self) -> Option<Duration> {
        self.links.values().filter_map(DelayQueue::next_due).min()
    }

    /// Removes a frame whose delay has elapsed, and returns it with its port and direction.
    pub(super) fn pop_due(&mut self, now: Duration) -> Option<(u32, FrameDirection, Vec<u8>)> {
        let mut links = self.links.iter_mut();
        links.find_map(|(port, link)| {
            link.leave(now).map(|(direction, frame)| (*port, direction, frame))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::address::UNADDRESSED;

    #[test]
    fn an_address_moves_between_the_nics_of_a_bond_and_is_nobody_elses() {
        let mut table = ForwardingTable::default();
        let mac = |port: u32| [2, 0, 0, 0, 0, port as u8];
        for port in 1..=3 {
            table.add(Port { tap: port, mac: mac(port), address: UNADDRESSED, open: port < 3 });
        }
        let frame = |from: Mac| [&mac(3)[..], &from, &[0x81, 0, 0, 7, 8, 0]].concat();
        let to_first = [&mac(1)[..], &mac(3), &[8, 0]].concat();
        assert_eq!(table.target(3, &to_first), FrameTarget::Port(1));
        for [high, low] in (0..u16::MAX).map(u16::to_be_bytes) {
            assert!(table.admit(1, &mut frame([6, 0, 0, 0, high, low])));
        }
        assert_eq!(table.ports.len(), LEARNED_MAX);
        assert!(table.admit(2, &mut frame(mac(1))));
        assert_eq!(table.target(3, &to_first), FrameTarget::Port(2));
        assert!(!table.admit(2, &mut frame(mac(3))) && !table.admit(2, &mut frame(GATEWAY_MAC)));
        assert!(!table.admit(2, &mut frame(address::door(UNADDRESSED))));
    }
}
