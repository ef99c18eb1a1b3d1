//! Implements cuts and isolation as nftables rules that drop frames between bridge ports. A *cut* blocks one direction
//! between two members, and *isolation* separates a member from all others.
//!
//! The rules never change: a fault only adds or removes set elements. The forward hook runs for each receiving port, so
//! the rules also cover broadcasts. The host's own traffic passes other hooks and is unaffected. In nft(8) syntax:
//!
//! ```text
//! table bridge fleetbox {
//!     set cut { type ifname . ifname; }
//!     set isolated { type ifname; }
//!     chain forward {
//!         type filter hook forward priority filter;
//!         iifname "fbin*" accept           # the bridge between a guest and its relay
//!         oifname "fbin*" accept
//!         iifname . oifname @cut drop
//!         iifname @isolated oifname != GATEWAY drop
//!         oifname @isolated iifname != GATEWAY drop
//!     }
//! }
//! ```

use std::io;

use netlink_bindings::nftables::{CmpOps, MetaKeys};
use netlink_socket2::NetlinkSocket;

use super::GATEWAY_TAP;
use super::nft::{begin, commit};
use super::rule::{
    Chain, Element, FAMILY_BRIDGE, FIRST, RuleTable, SECOND, Set, TYPE_IFNAME, padded,
};
use crate::holder::net::port::PortChange;

const TABLE: RuleTable = RuleTable { name: c"fleetbox", family: FAMILY_BRIDGE };
/// `NF_BR_FORWARD`, `NF_BR_PRI_FILTER_BRIDGED`.
const FORWARD: Chain = Chain { name: c"forward", kind: c"filter", hook: 2, priority: -200 };
const CUT: Set = Set { name: c"cut", id: 1, key: &[TYPE_IFNAME, TYPE_IFNAME], value: None };
const ISOLATED: Set = Set { name: c"isolated", id: 2, key: &[TYPE_IFNAME], value: None };
/// The name prefix of a relay's guest-side tap.
const RELAY_PREFIX: &[u8] = b"fbin";
/// The element list is one netlink attribute, which is limited to 64 KiB. An element takes less than 64 bytes.
const ELEMENTS_PER_BATCH: usize = 1000;

/// An element of one of the sets.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Cut {
    /// Drops frames from the first port to the second.
    Pair(String, String),
    /// Drops frames between this port and every other port except the gateway's.
    Isolated(String),
}

/// Creates the table with empty sets.
pub(super) fn create(netlink: &mut NetlinkSocket) -> io::Result<()> {
    // The number is an upper bound on the messages in the batch.
    let mut batch = begin(netlink, 16)?;
    TABLE.create(&mut batch);
    for set in [CUT, ISOLATED] {
        TABLE.add_set(&mut batch, set);
    }
    TABLE.add_chain(&mut batch, FORWARD);
    // A member with an impaired link is connected through a relay thread, and the chain also sees the private bridge
    // between the two. Isolating the tap there would cut it off from the host and the gateway, so a relayed member is
    // cut at the relay's port on the cluster's bridge instead.
    for key in [MetaKeys::Iifname, MetaKeys::Oifname] {
        TABLE.add_rule(&mut batch, FORWARD.name, |rule| {
            rule.meta(key, FIRST).equal(RELAY_PREFIX).accept()
        });
    }
    TABLE.add_rule(&mut batch, FORWARD.name, |rule| {
        rule.meta(MetaKeys::Iifname, FIRST).meta(MetaKeys::Oifname, SECOND).in_set(CUT).drop()
    });
    // One rule drops what an isolated port sends, and the other what it would receive. The gateway is exempt, because
    // it enforces isolation through the member's egress rules.
    for (key, other) in
        [(MetaKeys::Iifname, MetaKeys::Oifname), (MetaKeys::Oifname, MetaKeys::Iifname)]
    {
        TABLE.add_rule(&mut batch, FORWARD.name, |rule| {
            let rule = rule.meta(key, FIRST).in_set(ISOLATED);
            rule.interface(other, CmpOps::Neq, GATEWAY_TAP).drop()
        });
    }
    commit(netlink, batch)
}

/// Adds or removes set elements. Each batch is atomic, but a change that needs several batches is not.
pub(super) fn change(
    netlink: &mut NetlinkSocket,
    change: PortChange,
    cuts: &[Cut],
) -> io::Result<()> {
    for cuts in cuts.chunks(ELEMENTS_PER_BATCH) {
        let mut batch = begin(netlink, 8)?;
        for set in [CUT, ISOLATED] {
            let keys = cuts.iter().filter(|cut| cut.set().name == set.name);
            let keys: Vec<Element> = keys.map(|cut| (cut.key(), Vec::new())).collect();
            if !keys.is_empty() {
                TABLE.change_elements(&mut batch, change, set.name, &keys);
            }
        }
        commit(netlink, batch)?;
    }
    Ok(())
}

impl Cut {
    fn set(&self) -> Set {
        match self {
            Cut::Pair(..) => CUT,
            Cut::Isolated(_) => ISOLATED,
        }
    }

    fn key(&self) -> Vec<u8> {
        match self {
            Cut::Pair(from, to) => [padded(from), padded(to)].concat(),
            Cut::Isolated(port) => padded(port).to_vec(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_has_each_name_in_a_register_of_its_own() {
        let key = Cut::Pair("fbtap1".into(), "fbout22".into()).key();
        assert_eq!(key.len(), 32);
        assert_eq!(&key[..7], b"fbtap1\0");
        assert_eq!(&key[16..24], b"fbout22\0");
    }
}
