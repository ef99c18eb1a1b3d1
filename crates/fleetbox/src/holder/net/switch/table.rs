//! Owns where a frame may go: the port behind each address, cuts, and impaired links. It must not do any I/O.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::time::Duration;

use crate::holder::net::fault_config::NetworkFaultConfig;
use crate::holder::net::impairment::{DelayQueue, FrameDirection, SourceAddresses, take_request};
use crate::holder::net::port::Port;
use crate::model::address::{self, GATEWAY_MAC, HOST_MAC, Mac, network_of};

/// How many addresses of others are remembered behind members that may send for others.
const LEARNED_MAX: usize = 4096;

/// Where frames go now.
#[derive(Debug, Default)]
pub(super) struct ForwardingTable {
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
    /// The ports whose members may send for others: the address may be behind one of them.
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
        self.members.values().rev().find(is_at)
    }

    /// Changes how frames are treated. Frames that a fault delays arrive when they are due, also after its end.
    pub(super) fn set(&mut self, faults: NetworkFaultConfig) {
        for (port, stages) in &faults.links {
            let link = self.links.entry(*port).or_insert_with(|| DelayQueue::new(Vec::new()));
            link.set(stages.clone());
        }
        for (port, link) in &mut self.links {
            if !faults.links.contains_key(port) {
                link.set(Vec::new());
            }
        }
        self.links
            .retain(|port, link| faults.links.contains_key(port) || link.next_due().is_some());
        self.faults = faults;
    }

    /// Whether the guest at that port may send the frame. A request for an address of the host becomes one to the host
    /// alone.
    pub(super) fn admit(&mut self, port: u32, frame: &mut [u8]) -> bool {
        let Some(member) = self.members.get(&port) else { return false };
        let sender = SourceAddresses { mac: member.mac, address: member.address };
        if member.open {
            let Some(from) = frame.get(6..12).and_then(|from| Mac::try_from(from).ok()) else {
                return false;
            };
            // Nobody may pass for the host, or for a member that only sends as itself. The address of another open port
            // moves to this one, as it does when a bond changes its NIC.
            let is_taken = |other: &u32| {
                *other != port && self.members.get(other).is_some_and(|member| !member.open)
            };
            if [GATEWAY_MAC, HOST_MAC].contains(&from)
                || self.ports.get(&(network_of(port), from)).is_some_and(is_taken)
            {
                return false;
            }
            let key = (network_of(port), from);
            if self.ports.len() < LEARNED_MAX || self.ports.contains_key(&key) {
                self.ports.insert(key, port);
            }
        } else if !sender.may_send(frame) {
            return false;
        }
        take_request(frame);
        true
    }

    /// Only the first network has a gateway.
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
        if to[0] & 1 == 1 {
            return FrameTarget::All;
        }
        self.ports.get(&(network, *to)).map_or(FrameTarget::Open, |port| FrameTarget::Port(*port))
    }

    /// The members that may send for others.
    pub(super) fn open_ports(&self) -> Vec<u32> {
        self.members.values().filter(|member| member.open).map(|member| member.tap).collect()
    }

    /// Whether frames pass from one guest to the other.
    pub(super) fn can_reach(&self, from: u32, to: u32) -> bool {
        let isolated = &self.faults.isolated;
        from != to
            && network_of(from) == network_of(to)
            && !self.faults.cuts.contains(&(from, to))
            && !isolated.contains(&from)
            && !isolated.contains(&to)
    }

    /// Whether the port's link has a fault, or still holds frames from one.
    pub(super) fn is_impaired(&self, port: u32) -> bool {
        self.links.contains_key(&port)
    }

    /// Whether the port's link keeps the frame for now. It leaves by [`ForwardingTable::leave`].
    pub(super) fn try_delay(
        &mut self,
        now: Duration,
        port: u32,
        direction: FrameDirection,
        frame: &[u8],
    ) -> bool {
        self.links.get_mut(&port).is_some_and(|link| link.take(now, direction, frame))
    }

    pub(super) fn next_due(&self) -> Option<Duration> {
        self.links.values().filter_map(DelayQueue::next_due).min()
    }

    /// The next frame that has passed its port's link.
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
    }
}
