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
    /// The impairments of the members' links.
    pub links: BTreeMap<u32, Vec<LinkStageConfig>>,
    /// The source addresses of the member behind each tap.
    pub senders: BTreeMap<u32, SourceAddresses>,
    /// Taps that do not exist yet.
    pub booting: BTreeSet<u32>,
}
