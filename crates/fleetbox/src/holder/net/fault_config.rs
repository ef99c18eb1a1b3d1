//! Owns the description of how the frames between guests are to be treated. It must not know about faults, or bring
//! anything about.

use std::collections::{BTreeMap, BTreeSet};

use super::impairment::{LinkStageConfig, SourceAddresses};

/// How the frames of taps are to be treated. Taps are named by their numbers.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct NetworkFaultConfig {
    /// No frame passes from the first tap to the second.
    pub cuts: BTreeSet<(u32, u32)>,
    /// No frame passes to or from these taps, whichever other taps exist now or later.
    pub isolated: BTreeSet<u32>,
    /// The impairments of the members' links.
    pub links: BTreeMap<u32, Vec<LinkStageConfig>>,
    /// The member behind each tap.
    pub senders: BTreeMap<u32, SourceAddresses>,
    /// Taps that do not exist yet.
    pub booting: BTreeSet<u32>,
}
