//! Appends events to the cluster's *timeline*, the log of everything that was done to its VMs, such as boots and
//! faults.
//!
//! Write errors are only logged, because the action on a VM matters more than its record.
//!
//! Only the holder (this process) writes the timeline, because it sees everything that is done to the cluster. Callers
//! report to it the faults that they inject inside a guest.

use super::HolderState;
use crate::base::mutex::unpoisoned;
use crate::model::fault::{FaultInfo, FaultKind};
use crate::model::spec::Name;
use crate::model::timeline::TimelineEvent;

impl HolderState {
    /// Records what was just done.
    pub(in crate::holder) fn note(&self, vm: Option<&Name>, event: TimelineEvent) {
        let mut timeline = unpoisoned(&self.timeline);
        if let Err(e) = timeline.append(vm, event) {
            log::warn!("cannot write the timeline: {e}");
        }
    }

    pub(super) fn note_fault(&self, fault: &FaultInfo) {
        let event = TimelineEvent::Fault { id: fault.id, what: fault.to_string() };
        self.note(sole_member(&fault.what).as_ref(), event);
    }

    pub(super) fn note_heal(&self, fault: &FaultInfo) {
        let event =
            TimelineEvent::Heal { id: fault.id, what: fault.to_string(), lasted: fault.age };
        self.note(sole_member(&fault.what).as_ref(), event);
    }
}

/// The member that a fault names, if it names exactly one. An entry has room for only one VM, so other faults are
/// recorded for the cluster as a whole.
fn sole_member(fault: &FaultKind) -> Option<Name> {
    match super::combined_faults::named_members(fault)[..] {
        [vm] => Name::new(vm).ok(),
        _ => None,
    }
}
