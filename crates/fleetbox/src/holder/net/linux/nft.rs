//! Sends nftables changes to the kernel in atomic batches. Also installs the input filter, which keeps guests from
//! reaching the namespace's IP stack except through the bridge. In nft(8) syntax:
//!
//! ```text
//! table inet fleetbox {
//!     chain inside { type filter hook input priority filter
//!         iifname { lo, br0, fbhost } accept
//!         drop
//!     }
//! }
//! ```
//!
//! The filter is needed because the kernel delivers a frame for a reserved multicast address to the tap interface
//! itself (`br_handle_frame`), bypassing the bridge's rules.

use std::io;

use netlink_bindings::nftables::{Chained, CmpOps, MetaKeys, Nfgenmsg, Request};
use netlink_socket2::NetlinkSocket;

use super::rule::{Chain, FAMILY_INET, RuleTable};

const TABLE: RuleTable = RuleTable { name: c"fleetbox", family: FAMILY_INET };
/// `NF_INET_LOCAL_IN`, `NF_IP_PRI_FILTER`.
const INSIDE: Chain = Chain { name: c"inside", kind: c"filter", hook: 1, priority: 0 };
/// Every batch message names this subsystem: `NFNL_SUBSYS_NFTABLES`.
const SUBSYSTEM: u16 = 10;

/// Drops packets for the namespace's IP stack unless they arrive on one of the `inside` interfaces.
pub(super) fn restrict_input(netlink: &mut NetlinkSocket, inside: &[&str]) -> io::Result<()> {
    let mut batch = begin(netlink, 8)?;
    TABLE.create(&mut batch);
    TABLE.add_chain(&mut batch, INSIDE);
    for name in inside {
        TABLE.add_rule(&mut batch, INSIDE.name, |rule| {
            rule.interface(MetaKeys::Iifname, CmpOps::Eq, name).accept()
        });
    }
    TABLE.drop_rest(&mut batch, INSIDE.name);
    commit(netlink, batch)
}

/// Begins a batch for [`commit`] to send. `messages` is an upper bound, used to reserve netlink sequence numbers.
pub(super) fn begin(netlink: &mut NetlinkSocket, messages: u32) -> io::Result<Chained<'static>> {
    let generation = generation(netlink)?;
    let mut batch = Chained::new(netlink.reserve_seq(messages));
    batch.request().op_batch_begin_do(&batch_header()).encode().push_genid(generation);
    Ok(batch)
}

/// Sends the batch, which the kernel applies atomically.
pub(super) fn commit(netlink: &mut NetlinkSocket, mut batch: Chained<'static>) -> io::Result<()> {
    batch.request().op_batch_end_do(&batch_header());
    let batch = batch.finalize();
    Ok(netlink.request_chained(&batch)?.recv_all()?)
}

/// Returns the ruleset's current generation. The kernel rejects a batch that names another one.
fn generation(netlink: &mut NetlinkSocket) -> io::Result<u32> {
    let request = Request::new().op_getgen_do(&Nfgenmsg::new());
    let mut replies = netlink.request(&request)?;
    let (_, attributes) = replies.recv_one()?;
    attributes.get_id().map_err(io::Error::other)
}

fn batch_header() -> Nfgenmsg {
    let mut header = Nfgenmsg::new();
    header.set_res_id(SUBSYSTEM);
    header
}
