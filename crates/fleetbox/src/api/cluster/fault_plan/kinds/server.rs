//! Kills and pauses of a server. The member's agent carries them out, and its samples say whether the server is active.

use super::evidence::{FaultEffect, FaultView};
use crate::api::cluster::PlanKind;

/// What a fault test must do about a member's server when a fault begins or ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ServerAction {
    Kill,
    Restart,
    Pause,
    Resume,
    ExpectPowerCut,
    StartAfterBoot,
}

impl ServerAction {
    pub(crate) fn at_start_of(kind: PlanKind) -> Option<Self> {
        match kind {
            PlanKind::Kill => Some(Self::Kill),
            PlanKind::PauseProcess => Some(Self::Pause),
            _ => kind.cuts_power().then_some(Self::ExpectPowerCut),
        }
    }

    pub(crate) fn at_end_of(kind: PlanKind) -> Option<Self> {
        match kind {
            PlanKind::Kill => Some(Self::Restart),
            PlanKind::PauseProcess => Some(Self::Resume),
            _ => kind.cuts_power().then_some(Self::StartAfterBoot),
        }
    }
}

impl FaultView<'_> {
    pub(super) fn server_effect(&self, vm: usize) -> FaultEffect {
        if self.samples_during(vm).any(|sample| sample.seen.is_server_active) {
            return FaultEffect::Absent(format!("the server on {} was running", self.label(vm)));
        }
        self.samples_during(vm).next().map_or(FaultEffect::Unknown, |_| FaultEffect::Seen)
    }
}
