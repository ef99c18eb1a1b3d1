//! Owns the nftables rules for packets that the cluster's namespace routes (nft(8), family `inet`). It must only act on
//! the calling thread's network namespace.
//!
//! ```text
//! table inet fleetbox-forward {
//!     chain through { type filter hook forward priority filter
//!         iifname LINK accept
//!         oifname LINK ct direction reply accept
//!         drop
//!     }
//! }
//! ```
//!
//! Guests reach each other over the bridge only, because cuts and isolation are rules of the bridge. A new namespace
//! takes over whether the host routes packets (`devinet_init_net` in the kernel), and hosts with Docker or libvirt do.
//! Without these rules a guest could then send another guest's packets to the host's interface, which would pass them
//! on.

use std::io;

use netlink_bindings::nftables::{CmpOps, MetaKeys};
use netlink_socket2::NetlinkSocket;

use super::nft::{begin, commit};
use super::rule::{Chain, FAMILY_INET, RuleTable};
use crate::base::absent::absent_is_none;

const TABLE: RuleTable = RuleTable { name: c"fleetbox-forward", family: FAMILY_INET };
/// `NF_INET_FORWARD`, `NF_IP_PRI_FILTER`.
const THROUGH: Chain = Chain { name: c"through", kind: c"filter", hook: 2, priority: 0 };
/// `IP_CT_DIR_REPLY`.
const REPLY: u8 = 1;
/// Whether the namespace routes packets; a thread sees the settings of its own namespace.
const SETTINGS: [&str; 2] =
    ["/proc/sys/net/ipv4/ip_forward", "/proc/sys/net/ipv6/conf/all/forwarding"];

/// Lets the namespace route only connections that come in at `link`, and their answers. If the kernel lacks such rules,
/// the namespace routes nothing.
pub(super) fn restrict(netlink: &mut NetlinkSocket, link: &str) -> io::Result<()> {
    let Err(e) = create(netlink, link) else { return Ok(()) };
    log::warn!("no nftables for routed packets, so routing is turned off: {e}");
    for setting in SETTINGS {
        // In a container the settings are often read-only, which does not matter if routing is off.
        let value = absent_is_none(std::fs::read_to_string(setting))?;
        if value.is_some_and(|value| value.trim() != "0") {
            std::fs::write(setting, "0")?;
        }
    }
    Ok(())
}

/// Turns routing on for the connections that [`restrict`] allows. Fails if the kernel cannot limit it to them.
pub(super) fn allow(netlink: &mut NetlinkSocket, link: &str) -> io::Result<()> {
    // The rules may be there already. Then the chain has them twice, which changes nothing.
    create(netlink, link)?;
    turn_on()
}

/// Turns routing of IPv4 packets on.
pub(super) fn turn_on() -> io::Result<()> {
    std::fs::write(SETTINGS[0], "1")
}

fn create(netlink: &mut NetlinkSocket, link: &str) -> io::Result<()> {
    let mut batch = begin(netlink, 8)?;
    TABLE.create(&mut batch);
    TABLE.add_chain(&mut batch, THROUGH);
    TABLE.add_rule(&mut batch, THROUGH.name, |rule| {
        rule.interface(MetaKeys::Iifname, CmpOps::Eq, link).accept()
    });
    TABLE.add_rule(&mut batch, THROUGH.name, |rule| {
        rule.interface(MetaKeys::Oifname, CmpOps::Eq, link).ct_direction().equal(&[REPLY]).accept()
    });
    TABLE.drop_rest(&mut batch, THROUGH.name);
    commit(netlink, batch)
}
