//! The NAT rules behind host-routable addresses (see the `host` module).
//!
//! All clusters use the same subnet, so the host routes to each through a different one, 198.19.N.0/24. DNAT maps each
//! address in it to the member with the same last byte. SNAT then replaces the source, 198.19.N.1, with the host's
//! usual address in the cluster, so members need no extra route. In nft(8) syntax:
//!
//! ```text
//! table ip fleetbox-host {
//!     chain in { type nat hook prerouting priority dstnat; iifname LINK dnat ip prefix to CLUSTER/24 }
//!     chain out { type nat hook postrouting priority 100; ip saddr HOST oifname BRIDGE snat to HOST }
//! }
//! ```

use std::io;

use netlink_bindings::nftables::{CmpOps, MetaKeys, PayloadBase};
use netlink_socket2::NetlinkSocket;

use super::nft::{begin, commit};
use super::rule::{Chain, FAMILY_IPV4, FIRST, NAT_DESTINATION, NAT_SOURCE, Nat, RuleTable, SECOND};
use crate::model::address;
use crate::model::address::HostSubnet;

const TABLE: RuleTable = RuleTable { name: c"fleetbox-host", family: FAMILY_IPV4 };
/// `NF_INET_PRE_ROUTING`, `NF_IP_PRI_NAT_DST`.
const IN: Chain = Chain { name: c"in", kind: c"nat", hook: 0, priority: -100 };
/// `NF_INET_POST_ROUTING`, `NF_IP_PRI_NAT_SRC`.
const OUT: Chain = Chain { name: c"out", kind: c"nat", hook: 4, priority: 100 };
/// `NF_NAT_RANGE_NETMAP` (`linux/netfilter/nf_nat.h`, Linux 5.8): the address keeps its position within the range.
const NETMAP: u32 = 1 << 6;
/// The offset of the source in an IPv4 header.
const SOURCE_OFFSET: u32 = 12;

/// Creates the table. The host's packets arrive on `link`, and leave for the members on `bridge`.
pub(super) fn create(
    netlink: &mut NetlinkSocket,
    link: &str,
    bridge: &str,
    subnet: HostSubnet,
) -> io::Result<()> {
    // 16 is an upper bound on the number of messages in the batch.
    let mut batch = begin(netlink, 16)?;
    TABLE.create(&mut batch);
    for chain in [IN, OUT] {
        TABLE.add_chain(&mut batch, chain);
    }
    TABLE.add_rule(&mut batch, IN.name, |rule| {
        let [first, last] = address::cluster_subnet().map(|address| address.octets());
        rule.interface(MetaKeys::Iifname, CmpOps::Eq, link)
            .immediate(FIRST, &first)
            .immediate(SECOND, &last)
            .nat(NAT_DESTINATION, Nat::Range(NETMAP))
    });
    TABLE.add_rule(&mut batch, OUT.name, |rule| {
        rule.payload(PayloadBase::NetworkHeader, SOURCE_OFFSET, 4, FIRST)
            .equal(&subnet.host().octets())
            .interface(MetaKeys::Oifname, CmpOps::Eq, bridge)
            .immediate(FIRST, &address::HOST.octets())
            .nat(NAT_SOURCE, Nat::Address)
    });
    commit(netlink, batch)
}
