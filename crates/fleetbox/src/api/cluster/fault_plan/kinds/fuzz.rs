//! The fuzz target for the rules that decide whether a fault had its effect. Guests are untrusted, so no observation
//! may cause a panic, and no fault may count as seen unless its VM was sampled after the fault began.

use std::time::Duration;

use super::evidence::{FaultEffect, GuestSample, ObservedFault, ObservedVm, PhaseEvidence};
use crate::base::erased::json;

const LABELS: [&str; 2] = ["a", "b"];
const FAULTS: [&str; 8] = [
    "isolate a",
    "link a --latency 200ms",
    "link a --loss 90%",
    "clock a --by=-1h",
    "slow-flush a --by 2s",
    "kill a",
    "pause a",
    "power-cut a",
];

/// Parses each line as a JSON observation: a guest's report of its clocks, disks and the probe packets (*beacons*) that
/// it has received. The lines are one second apart, and alternate between the VMs. An invalid line simulates a request
/// that the guest did not answer.
pub(crate) fn observations(lines: &[&[u8]]) {
    let vms = LABELS.map(|label| ObservedVm { label: label.to_owned(), ..ObservedVm::default() });
    let mut evidence = PhaseEvidence {
        vms: vms.into(),
        are_guests_real: true,
        pause_stops_clocks: true,
        ..PhaseEvidence::default()
    };
    for (beacon, line) in lines.iter().enumerate() {
        let Ok(seen) = json::from_slice(line) else { continue };
        let asked = Duration::from_secs(beacon as u64);
        evidence.add(beacon % LABELS.len(), GuestSample { asked, answered: asked, beacon, seen });
    }

    let began = Duration::from_millis(1500);
    let ending = Duration::from_millis(9500);
    let has_evidence = evidence.vms[0].samples.iter().any(|sample| sample.asked > began);
    for fault in FAULTS {
        let step = format!("0s +8s {fault}").parse().expect("a valid step");
        let effect = evidence.effect(&ObservedFault { step, began, ending, healed: ending });
        assert!(has_evidence || effect != FaultEffect::Seen, "{fault}");
    }
}
