//! Fuzzes the judgement of faults with observations that a guest may have made up.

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

/// The VMs take turns, a line each second. A line that is no observation stands for a missing answer.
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
    let [began, ending] = [1500, 9500].map(Duration::from_millis);
    let has_evidence = evidence.vms[0].samples.iter().any(|sample| sample.asked > began);
    for fault in FAULTS {
        let step = format!("0s +8s {fault}").parse().expect("a valid step");
        let effect = evidence.effect(&ObservedFault { step, began, ending, healed: ending });
        assert!(has_evidence || effect != FaultEffect::Seen, "{fault}");
    }
}
