//! Decides what a fault test must do to the server under test when a fault begins or ends, and checks that a `kill` or
//! `pause-process` fault worked.
//!
//! The fault test's agent in each VM carries out the actions. The test also keeps asking it for *samples*, which report
//! whether the server is running.

use super::evidence::{FaultEffect, FaultView};
use crate::api::cluster::PlanKind;

/// What a fault test must do about a member's server when a fault begins or ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ServerAction {
    Kill,
    Restart,
    Pause,
    Resume,
    /// The VM is about to lose power, so losing its server is not a failure.
    ExpectPowerCut,
    /// The VM has booted after a power cut, and needs its server again.
    StartAfterBoot,
}

impl ServerAction {
    /// A `damage` fault also kills the server, but through its own hooks, `before_damage` and `after_damage`.
    pub(crate) fn at_start_of(kind: PlanKind) -> Option<Self> {
        match kind {
            PlanKind::Kill => Some(Self::Kill),
            PlanKind::PauseProcess => Some(Self::Pause),
            _ if kind.cuts_power() => Some(Self::ExpectPowerCut),
            _ => None,
        }
    }

    pub(crate) fn at_end_of(kind: PlanKind) -> Option<Self> {
        match kind {
            PlanKind::Kill => Some(Self::Restart),
            PlanKind::PauseProcess => Some(Self::Resume),
            _ if kind.cuts_power() => Some(Self::StartAfterBoot),
            _ => None,
        }
    }
}

impl FaultView<'_> {
    /// A kill or pause worked if the VM was sampled during the fault, and no sample shows a running server. The agent
    /// keeps answering during these faults, so without a sample, `Unknown` makes the test wait for one.
    pub(super) fn server_effect(&self, vm: usize) -> FaultEffect {
        if self.samples_during(vm).any(|sample| sample.seen.is_server_active) {
            return FaultEffect::Absent(format!("the server on {} was running", self.label(vm)));
        }
        if self.has_sample_during(vm) { FaultEffect::Seen } else { FaultEffect::Unknown }
    }
}
