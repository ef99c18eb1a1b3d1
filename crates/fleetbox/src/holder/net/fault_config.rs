//! The state that the network should have under all active faults.
//!
//! `holder/state/combined_faults.rs` computes it, and the kernel network or the switch applies it. Neither of those
//! sees individual faults.

use std::collections::{BTreeMap, BTreeSet};

use super::impairment::{LinkStageConfig, SourceAddresses};

/// Which frames to drop or impair. Each tap, or switch port, is identified by its port number.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct NetworkFaultConfig {
    /// No frame passes from the first tap to the second.
    pub cuts: BTreeSet<(u32, u32)>,
    /// No frame passes to or from these taps, whichever other taps exist now or later.
    pub isolated: BTreeSet<u32>,
    /// For each tap, the link faults, such as delay or loss, that its frames pass through.
    pub links: BTreeMap<u32, Vec<LinkStageConfig>>,
    /// The source addresses of the member behind each tap. Where frames are filtered in userspace, they identify the
    /// sender in a cut, and reveal spoofed frames.
    pub senders: BTreeMap<u32, SourceAddresses>,
    /// The taps of members that are still booting. They may not exist yet, so nothing can be attached to them.
    pub booting: BTreeSet<u32>,
}
