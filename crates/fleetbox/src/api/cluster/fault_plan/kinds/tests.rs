//! Tests the rules that detect each fault's effect, on simulated samples from the VMs `a`, `b` and `c`. The cases cover
//! faults that work, faults that do nothing, and missing samples.

use std::time::Duration;

use super::evidence::*;

/// Changes what a VM observes at a second. Returns whether the VM answers.
type Disturbance = fn(vm: usize, second: u32, &mut Observation) -> bool;

const DURING: std::ops::Range<u32> = 3..13;
const NOTHING: Disturbance = |_, _, _| true;

/// A fault that is in force for ten seconds.
fn observed(fault: &str, began_ms: u64) -> ObservedFault {
    ObservedFault {
        step: format!("0s +10s {fault}").parse().unwrap(),
        began: Duration::from_millis(began_ms),
        ending: Duration::from_millis(began_ms + 10_000),
        healed: Duration::from_millis(began_ms + 10_100),
    }
}

fn effect(fault: &str, disturb: Disturbance) -> FaultEffect {
    effect_beside(fault, Vec::new(), disturb)
}

fn effect_beside(fault: &str, others: Vec<ObservedFault>, disturb: Disturbance) -> FaultEffect {
    let vms = ["a", "b", "c"]
        .map(|label| ObservedVm { label: label.to_owned(), ..ObservedVm::default() });
    let mut evidence = PhaseEvidence {
        vms: vms.into(),
        faults: others,
        are_guests_real: true,
        pause_stops_clocks: true,
        ..PhaseEvidence::default()
    };
    for second in 1..20_u32 {
        for vm in 0..3 {
            let beacon = second as usize * 3 + vm;
            let peers = (0..3).filter(|peer| *peer != vm);
            let mut seen = Observation {
                boot: 1,
                monotonic_s: second.into(),
                wall_s: second.into(),
                flushes: FlushTotals { count: second.into(), ms: second.into() },
                heard: peers.clone().map(|peer| beacon - vm - 3 + peer).collect(),
                echoes: peers
                    .map(|peer| BeaconEcho { beacon: beacon - 3, peer, seconds: 0.001 })
                    .collect(),
                is_server_active: true,
            };
            let asked = Duration::from_secs(second.into());
            if disturb(vm, second, &mut seen) {
                evidence.add(
                    vm,
                    GuestSample {
                        asked,
                        answered: asked + Duration::from_millis(10),
                        beacon,
                        seen,
                    },
                );
            }
        }
    }
    evidence.effect(&observed(fault, 2500))
}

fn working(vm: usize, second: u32, seen: &mut Observation) -> bool {
    if DURING.contains(&second) {
        seen.heard.retain(|beacon| vm != 0 && beacon % 3 != 0);
        seen.echoes.retain(|echo| echo.beacon % 2 == 0);
        seen.echoes.iter_mut().for_each(|echo| echo.seconds = 0.3);
        seen.wall_s -= 3600.0;
        seen.flushes.ms *= 200;
        seen.is_server_active = false;
    }
    seen.boot += u32::from(second >= DURING.end);
    true
}

#[test]
fn each_fault_is_seen_if_it_works_and_missed_if_it_does_nothing() {
    for fault in [
        "cut a b",
        "isolate a",
        "partition a / b,c",
        "link a --latency 200ms",
        "link a --loss 90%",
        "clock a --by=-1h",
        "slow-flush a --by 200ms",
        "kill a",
        "pause-process a",
        "power-cut a",
        "blackout a b",
        "cut-after-ack a b",
    ] {
        assert_eq!(effect(fault, working), FaultEffect::Seen, "{fault}");
        assert!(matches!(effect(fault, NOTHING), FaultEffect::Absent(_)), "{fault}");
        assert_ne!(
            effect(fault, |_, second, _| second < DURING.start),
            FaultEffect::Seen,
            "{fault}"
        );
    }
}

#[test]
fn a_fault_that_only_works_in_part_is_missed() {
    assert!(matches!(effect("partition a / b / c", working), FaultEffect::Absent(_)));
    for fault in ["isolate a", "kill a", "clock a --by=-1h"] {
        let is_undone = effect(fault, |vm, second, seen| second > 9 || working(vm, second, seen));
        assert!(matches!(is_undone, FaultEffect::Absent(_)), "{fault}");
    }
}

#[test]
fn silence_proves_no_cut_if_no_beacon_ever_arrives() {
    let deaf: Disturbance = |_, _, seen| {
        seen.heard.clear();
        true
    };
    assert_eq!(effect("isolate a", deaf), FaultEffect::Unknown);
}

#[test]
fn a_pause_needs_silence_and_a_clock_that_stood_still() {
    let stopped: Disturbance = |_, second, seen| {
        seen.monotonic_s -= if second >= DURING.end { 10.0 } else { 0.0 };
        !DURING.contains(&second)
    };
    assert_eq!(effect("pause a", stopped), FaultEffect::Seen);
    assert_eq!(effect("pause a", NOTHING), FaultEffect::Absent("a still answered".to_owned()));
    let only_silent = effect("pause a", |_, second, _| !DURING.contains(&second));
    assert_eq!(only_silent, FaultEffect::Absent("the clock of a kept running".to_owned()));
}

#[test]
fn a_slight_fault_is_neither_seen_nor_missed() {
    for fault in ["link a --loss 1%", "clock a --by=100ms"] {
        assert_eq!(effect(fault, NOTHING), FaultEffect::Unobservable, "{fault}");
    }
}

#[test]
fn the_effect_of_another_fault_is_no_evidence() {
    for other in ["isolate a", "cut b a", "pause b", "power-cut b"] {
        let effect = effect_beside("link a b --loss 90%", vec![observed(other, 2500)], working);
        assert_eq!(effect, FaultEffect::Unobservable, "{other}");
    }
    let stalls_later: Disturbance = |_, second, seen| {
        seen.flushes.count = u64::from(second >= 18);
        seen.flushes.ms = seen.flushes.count * 3000;
        true
    };
    let later = vec![observed("slow-flush a --by 3s", 14_000)];
    assert_eq!(
        effect_beside("slow-flush a --by 3s", later, stalls_later),
        FaultEffect::Unobservable
    );
}
