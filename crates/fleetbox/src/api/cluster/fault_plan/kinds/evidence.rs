//! The samples that a fault test's agents take of their VMs (`guest/cluster/observer.py`), and one fault's view of them.
//!
//! With each sample, an agent sends a *beacon* to its peers: a packet whose number, modulo the number of VMs, is the index of
//! its sender.
//!
//! All times are the host's, on the clock of the run's history. A busy guest answers late, so every rule uses only the bounds
//! of a sample's time.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::api::cluster::{PlanKind, PlanStep};

/// A running guest would have answered within this time.
pub(super) const SILENCE_MIN: Duration = Duration::from_millis(1500);

#[derive(Clone, Default, Deserialize)]
pub(crate) struct Observation {
    pub boot: u32,
    pub monotonic_s: f64,
    pub wall_s: f64,
    pub flushes: FlushTotals,
    /// The beacons that have arrived since the previous observation.
    pub heard: Vec<usize>,
    pub echoes: Vec<BeaconEcho>,
    pub is_server_active: bool,
}

#[derive(Clone, Copy, Default, Deserialize)]
pub(crate) struct FlushTotals {
    pub count: u64,
    pub ms: u64,
}

#[derive(Clone, Copy, Deserialize)]
pub(crate) struct BeaconEcho {
    pub beacon: usize,
    pub peer: usize,
    pub seconds: f64,
}

/// The guest made the observation, and sent the beacon, at some time between `asked` and `answered`.
pub(crate) struct GuestSample {
    pub asked: Duration,
    pub answered: Duration,
    pub beacon: usize,
    pub seen: Observation,
}

#[derive(Default)]
pub(crate) struct ObservedVm {
    pub label: String,
    pub samples: Vec<GuestSample>,
    /// The VMs whose beacons have ever arrived here. Silence from any other proves nothing.
    pub ever_heard: BTreeSet<usize>,
}

/// The fault was certainly in force from `began` to `ending`.
pub(crate) struct ObservedFault {
    pub step: PlanStep,
    pub began: Duration,
    /// When the healing began, and when it was complete. Each is `Duration::MAX` until then.
    pub ending: Duration,
    pub healed: Duration,
}

/// The evidence of one phase.
#[derive(Default)]
pub(crate) struct PhaseEvidence {
    pub vms: Vec<ObservedVm>,
    pub faults: Vec<ObservedFault>,
    /// A member's label for each damage that its guest has read back.
    pub damaged: Vec<String>,
    /// Only real guests have a network, a boot and clocks of their own.
    pub are_guests_real: bool,
    pub pause_stops_clocks: bool,
}

impl PhaseEvidence {
    pub(crate) fn add(&mut self, place: usize, sample: GuestSample) {
        let vm_count = self.vms.len();
        self.vms[place].ever_heard.extend(sample.seen.heard.iter().map(|beacon| beacon % vm_count));
        self.vms[place].samples.push(sample);
    }
}

/// The variants are in the order of precedence: a fault of several links or VMs gets the greatest of their effects.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[cfg_attr(test, derive(Deserialize))]
#[serde(rename_all = "snake_case")]
pub(crate) enum FaultEffect {
    /// It is too short or too slight to tell, or another fault hides it.
    Unobservable,
    Seen,
    /// The samples that would tell are missing.
    Unknown,
    /// The text says what was seen instead.
    Absent(String),
}

pub(super) fn combined_effect(parts: impl Iterator<Item = FaultEffect>) -> FaultEffect {
    parts.max().unwrap_or(FaultEffect::Unobservable)
}

/// The methods name a VM by its index in the evidence.
pub(super) struct FaultView<'a> {
    pub evidence: &'a PhaseEvidence,
    pub fault: &'a ObservedFault,
}

impl FaultView<'_> {
    pub(super) fn label(&self, vm: usize) -> &str {
        &self.evidence.vms[vm].label
    }

    pub(super) fn samples(&self, vm: usize) -> std::slice::Iter<'_, GuestSample> {
        self.evidence.vms[vm].samples.iter()
    }

    /// The samples that were certainly taken while the fault was in force.
    pub(super) fn samples_during(
        &self,
        vm: usize,
    ) -> impl DoubleEndedIterator<Item = &GuestSample> {
        self.samples(vm).filter(|it| it.asked > self.fault.began && it.answered < self.fault.ending)
    }

    pub(super) fn last_sample_before(&self, vm: usize) -> Option<&GuestSample> {
        self.samples(vm).rfind(|it| it.answered < self.fault.began)
    }

    /// The other faults of this VM that began before this one's end.
    pub(super) fn other_faults(&self, vm: usize) -> impl Iterator<Item = &ObservedFault> {
        self.evidence.faults.iter().filter(move |other| {
            !std::ptr::eq(*other, self.fault)
                && other.began < self.fault.ending
                && other.step.fault.members().contains(&self.label(vm))
        })
    }

    /// Whether another fault has paused or switched off the VM during this one.
    pub(super) fn was_paused_or_off(&self, vm: usize) -> bool {
        self.other_faults(vm).any(|other| {
            let kind = other.step.fault.kind();
            other.healed > self.fault.began && (kind == PlanKind::Pause || kind.cuts_power())
        })
    }

    pub(super) fn effect_without_samples(&self, vms: &[usize]) -> FaultEffect {
        if vms.iter().any(|vm| self.was_paused_or_off(*vm)) {
            FaultEffect::Unobservable
        } else {
            FaultEffect::Unknown
        }
    }
}
