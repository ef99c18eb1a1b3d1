//! Defines the evidence from which a fault test decides whether its faults really affected the guests, and the queries
//! that the rules for each kind of fault share. Nothing here does I/O.
//!
//! The test repeatedly asks the agent in each VM (`guest/cluster/observer.py`) for a *sample* of its clocks, boot ID,
//! disk flushes and server. With each sample, the agent sends a *beacon* to all its peers: a numbered UDP packet that
//! shows which VMs can reach each other. On request, the peers send it back as an *echo*. The evidence covers one
//! *phase*, which is a group of overlapping faults in a plan.
//!
//! Faults and samples are timed by the host, on the clock of the run's history. A busy guest answers late, so the host
//! only knows that a sample was taken between its request and the reply, and every rule uses only those two bounds.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::api::cluster::{PlanKind, PlanStep};

/// A running guest would have answered within this time.
pub(super) const SILENCE_MIN: Duration = Duration::from_millis(1500);

/// An agent's reply to a request for a sample. It comes from the guest, so it is untrusted.
#[derive(Clone, Default, Deserialize)]
pub(crate) struct Observation {
    /// The first 32 bits of the kernel's random boot ID.
    pub boot: u32,
    pub monotonic_s: f64,
    pub wall_s: f64,
    pub flushes: FlushTotals,
    /// The numbers of the peers' beacons that have arrived since the previous observation.
    pub heard: Vec<usize>,
    /// The echoes of this VM's own beacons that have arrived since the previous observation.
    pub echoes: Vec<BeaconEcho>,
    pub is_server_active: bool,
}

/// The number and total duration of the flushes that all of a guest's disks have completed since it booted.
#[derive(Clone, Copy, Default, Deserialize)]
pub(crate) struct FlushTotals {
    pub count: u64,
    pub ms: u64,
}

/// A beacon that a peer has sent back.
#[derive(Clone, Copy, Deserialize)]
pub(crate) struct BeaconEcho {
    pub beacon: usize,
    /// The index of the VM that replied.
    pub peer: usize,
    /// The round-trip time, on the guest's monotonic clock.
    pub seconds: f64,
}

/// An observation with its host times. The guest made it, and sent its beacon, between `asked` and `answered`.
pub(crate) struct GuestSample {
    pub asked: Duration,
    pub answered: Duration,
    /// The number of the beacon that was sent with this sample. Modulo the number of VMs, it is the sender's index.
    pub beacon: usize,
    pub seen: Observation,
}

/// The evidence from one VM.
#[derive(Default)]
pub(crate) struct ObservedVm {
    pub label: String,
    /// Oldest first.
    pub samples: Vec<GuestSample>,
    /// The VMs whose beacons have ever arrived here. A missing beacon from any other VM is no evidence of a fault.
    pub ever_heard: BTreeSet<usize>,
}

/// A step with the times at which it actually ran. Its fault was certainly active from `began` to `ending`.
pub(crate) struct ObservedFault {
    pub step: PlanStep,
    pub began: Duration,
    /// When the healing began, or `Duration::MAX` if it has not yet.
    pub ending: Duration,
    /// When the healing was complete, or `Duration::MAX` if it is not yet.
    pub healed: Duration,
}

/// The evidence of one phase.
#[derive(Default)]
pub(crate) struct PhaseEvidence {
    pub vms: Vec<ObservedVm>,
    pub faults: Vec<ObservedFault>,
    /// The labels of the members that have confirmed the deliberate corruption of a file by reading it back.
    pub damaged: Vec<String>,
    /// False on the fake backend, whose guests have no network, boot or clocks of their own.
    pub are_guests_real: bool,
    /// Whether a guest's clocks stop while its VM is paused.
    pub pause_stops_clocks: bool,
}

impl PhaseEvidence {
    /// Records a sample from the VM at `vm_index`.
    pub(crate) fn add(&mut self, vm_index: usize, sample: GuestSample) {
        let vm_count = self.vms.len();
        let vm = &mut self.vms[vm_index];
        for beacon in &sample.seen.heard {
            let sender = beacon % vm_count;
            vm.ever_heard.insert(sender);
        }
        vm.samples.push(sample);
    }
}

/// Whether the samples show that a fault worked. [`combined_effect`] depends on the order of the variants.
///
/// `Absent` prevents a pass, and so does `Unknown` if it remains after the test has waited for more samples. The run is
/// then inconclusive. `Unobservable` faults are only counted.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[cfg_attr(test, derive(Deserialize))]
#[serde(rename_all = "snake_case")]
pub(crate) enum FaultEffect {
    /// The fault is too short or too slight to detect, or another fault hides it.
    Unobservable,
    /// The samples confirm the fault.
    Seen,
    /// The samples that would decide are missing.
    Unknown,
    /// The samples contradict the fault. The text describes what they show instead.
    Absent(String),
}

/// Combines the effects of a fault on several links or VMs. Later variants take precedence, so a single part that is
/// absent or unknown outweighs all the parts that were seen. A part that cannot be observed outweighs nothing.
pub(super) fn combined_effect(parts: impl Iterator<Item = FaultEffect>) -> FaultEffect {
    parts.max().unwrap_or(FaultEffect::Unobservable)
}

/// One fault together with its phase's evidence. Each file in this directory adds the rules for its kinds of fault. The
/// methods identify a VM by its index in `evidence.vms`.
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

    /// The samples that were certainly taken while the fault was active.
    pub(super) fn samples_during(
        &self,
        vm: usize,
    ) -> impl DoubleEndedIterator<Item = &GuestSample> {
        self.samples(vm)
            .filter(|sample| sample.asked > self.fault.began && sample.answered < self.fault.ending)
    }

    pub(super) fn has_sample_during(&self, vm: usize) -> bool {
        self.samples_during(vm).next().is_some()
    }

    pub(super) fn last_sample_before(&self, vm: usize) -> Option<&GuestSample> {
        self.samples(vm).rfind(|sample| sample.answered < self.fault.began)
    }

    /// The VM's other faults that began before this one ended, including faults that were already healed by its start.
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

    /// The result for a fault that lacks samples from these VMs. If another fault stopped one of them, the samples
    /// cannot exist, so the test must not wait for them.
    pub(super) fn effect_without_samples(&self, vms: &[usize]) -> FaultEffect {
        if vms.iter().any(|vm| self.was_paused_or_off(*vm)) {
            FaultEffect::Unobservable
        } else {
            FaultEffect::Unknown
        }
    }
}
