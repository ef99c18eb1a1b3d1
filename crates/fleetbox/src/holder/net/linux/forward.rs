//! Restricts IP forwarding in the cluster's namespace to connections from the host's veth (`LINK`). In nft(8) syntax:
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
//! Partitions are bridge rules, so guests must only reach each other over the bridge. However, a new namespace
//! inherits the host's forwarding setting (`devinet_init_net` in the kernel), which Docker and libvirt enable. Without
//! these rules, a guest could bypass a partition by using the host's interface as a router.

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
/// The forwarding sysctls. Each thread sees the values of its own network namespace.
const SETTINGS: [&str; 2] =
    ["/proc/sys/net/ipv4/ip_forward", "/proc/sys/net/ipv6/conf/all/forwarding"];

/// Restricts forwarding to connections that arrive on `link`, and their replies. If the rules cannot be
/// installed, this disables forwarding altogether.
pub(super) fn restrict(netlink: &mut NetlinkSocket, link: &str) -> io::Result<()> {
    let Err(e) = create(netlink, link) else { return Ok(()) };
    log::warn!("no nftables for routed packets, so routing is turned off: {e}");
    for setting in SETTINGS {
        // Sysctls are often read-only in a container, so only write one if it has to change. A kernel without IPv6
        // lacks the second one.
        let value = absent_is_none(std::fs::read_to_string(setting))?;
        if value.is_some_and(|value| value.trim() != "0") {
            std::fs::write(setting, "0")?;
        }
    }
    Ok(())
}

/// Enables forwarding for the connections that [`restrict`] allows. Unlike that function it has no fallback, and fails
/// without the rules, because unrestricted forwarding would let guests bypass partitions.
pub(super) fn allow(netlink: &mut NetlinkSocket, link: &str) -> io::Result<()> {
    // `restrict` succeeds even if it cannot install the rules, so install them again. Duplicates are harmless.
    create(netlink, link)?;
    turn_on()
}

/// Enables IPv4 forwarding. The route from the host has no IPv6.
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
